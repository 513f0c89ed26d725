"""Leases on the log's clock: which instance must renew by when, and which lease ends.

Committed entries move the clock and nothing else does, so every node ends the same lease at the same entry. The cost of
``grant``, ``renew`` and ``drop`` does not depend on the number of leases. ``take_due`` pays for the leases whose queued
time has come, each at most once per TTL. A lease that is due ends, or protection holds it (``artemis.protection``).
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from heapq import heappop, heappush
from typing import NamedTuple
from zlib import crc32

from artemis.model import Record, canonical

LEASE_STAMP_ERROR_MS = 200
"""Added to every deadline, because the lease time of an entry may be older than the moment it was ordered.

While a clock step is in flight, the leader gives later entries the same lease time and catches up with the next step.
Without the addition, that shortens a lease (TTL 1000)::

    true lease time 10000   step to 10000 sent to the followers
    true lease time 10150   a renewal arrives, is stamped 10000: deadline 11000
    true lease time 11000   the next step stamps 11000: evicted 850 ms after the renewal began

The leader discards any lag beyond 200 ms, so no entry's lease time is older than that.
"""

DEADLINE_MS_MAX = 2**63 - 1
"""Latest deadline. An entry may carry any 64-bit TTL, and msgpack cannot write a sum beyond 64 bits."""


_ID_BITS = 64
_ID_MASK = 2**_ID_BITS - 1

_SLACK = 1024
"""Unwanted times that the queue may hold in addition to one for each lease."""

_AT_ONCE = 4
"""Times examined by each ``tidy``. More than one, because another lease may add one in between."""


class LeaseQueue:
    """Lease ids by time, the earliest first. Ids are 0 to 2**64 - 1, times are any integers.

    A time and its id are one integer, which orders as the pair does. Tuples would take three times as long to compare,
    and the garbage collector would visit each of them.

    Times that are not wanted any more are cleared a few at a time (``tidy``), because one pass over 100,000 leases is a
    pause of 80 ms. Clearing takes the heap from its end and puts what is still wanted into a second heap. A heap
    without its last item is a heap, so both stay in order, and the earliest time is the smaller of two.
    """

    __slots__ = ("_heap", "_rest")

    def __init__(self) -> None:
        self._heap: list[int] = []
        self._rest: list[int] = []
        """Times that the present clearing has not examined yet. Also a heap."""

    def __len__(self) -> int:
        """Number of queued times, including unwanted ones."""
        return len(self._heap) + len(self._rest)

    def push(self, time_ms: int, lease_id: int) -> None:
        heappush(self._heap, time_ms << _ID_BITS | lease_id)

    def first(self, clock_ms: int) -> tuple[int, int] | None:
        """The earliest time as (milliseconds, lease id), or None if it is after ``clock_ms``."""
        heap = self._earlier()
        if not heap:
            return None
        first = heap[0]
        time_ms = first >> _ID_BITS
        return None if time_ms > clock_ms else (time_ms, first & _ID_MASK)

    def pop(self) -> None:
        """Remove the earliest time."""
        heappop(self._earlier())

    def tidy(self, wanted: Callable[[int, int], bool], leases: int) -> None:
        """Clear a few unwanted times if the queue is much longer than the number of ``leases``. To be called whenever
        a time becomes unwanted. ``wanted`` gets the time in milliseconds and the lease id."""
        rest = self._rest
        if rest:
            for _ in range(min(_AT_ONCE, len(rest))):
                queued = rest.pop()
                if wanted(queued >> _ID_BITS, queued & _ID_MASK):
                    heappush(self._heap, queued)
        elif len(self._heap) > 2 * leases + _SLACK:
            self._rest, self._heap = self._heap, rest

    def _earlier(self) -> list[int]:
        """The heap that holds the earliest time, or an empty one."""
        heap, rest = self._heap, self._rest
        return rest if rest and not (heap and heap[0] < rest[0]) else heap


NONE_HELD: frozenset[int] = frozenset()


class HeldLeases:
    """Leases past their deadline that protection keeps from ending, by lease id and by service.

    Only the cost of ``let_go`` depends on the number of held leases.
    """

    __slots__ = ("_ids", "_of_service", "_queue", "until_ms_by_id")

    def __init__(self) -> None:
        self.until_ms_by_id: dict[int, int] = {}
        """Read only, and always the same dict: each renewal looks into it."""
        self._of_service: dict[str, dict[int, None]] = {}
        self._ids: dict[str, frozenset[int]] = {}
        """Results of ``ids`` that are still right."""
        self._queue = LeaseQueue()

    def __len__(self) -> int:
        return len(self.until_ms_by_id)

    @property
    def services(self) -> Iterable[str]:
        """Services with a held lease. The order depends on this node's past, so nothing may depend on it."""
        return self._of_service.keys()

    def may_be_due(self, clock_ms: int) -> bool:
        """Whether the hold of a lease may end at ``clock_ms``. False is certain, True is not."""
        return self._queue.first(clock_ms) is not None

    def of_service(self, service_id: str) -> int:
        """Number of held leases of this service."""
        return len(self._of_service.get(service_id, ()))

    def ids(self, service_id: str) -> frozenset[int]:
        """Ids of the held leases of this service. The same object until they change, so it is cheap to compare."""
        ids = self._ids.get(service_id)
        if ids is None:
            if service_id not in self._of_service:
                return NONE_HELD
            ids = self._ids[service_id] = frozenset(self._of_service[service_id])
        return ids

    def add(self, lease_id: int, service_id: str, until_ms: int) -> None:
        self.until_ms_by_id[lease_id] = until_ms
        self._ids.pop(service_id, None)
        self._of_service.setdefault(service_id, {})[lease_id] = None
        self._queue.push(until_ms, lease_id)

    def discard(self, lease_id: int, service_id: str) -> None:
        """Hold this lease no longer, if it is held."""
        if self.until_ms_by_id.pop(lease_id, None) is None:
            return
        self._ids.pop(service_id, None)
        of_service = self._of_service[service_id]
        del of_service[lease_id]
        if not of_service:
            del self._of_service[service_id]
        self._queue.tidy(self._is_current, len(self.until_ms_by_id))

    def let_go(self, service_id: str, clock_ms: int) -> None:
        """Let every held lease of this service end from ``clock_ms`` on."""
        for lease_id in self._of_service.get(service_id, {}):
            if self.until_ms_by_id[lease_id] > clock_ms:
                self.until_ms_by_id[lease_id] = clock_ms
                self._queue.push(clock_ms, lease_id)

    def due(self, clock_ms: int, most: int) -> list[int]:
        """Ids of up to ``most`` leases that are held until ``clock_ms`` or earlier, by (time, id). They stay held until
        the caller ends them."""
        found: list[int] = []
        while len(found) < most and (first := self._queue.first(clock_ms)) is not None:
            self._queue.pop()
            if self._is_current(*first):
                found.append(first[1])
        return found

    def copy(self) -> dict[int, int]:
        """The time until which each lease is held, by lease id."""
        return self.until_ms_by_id.copy()

    def _is_current(self, until_ms: int, lease_id: int) -> bool:
        return self.until_ms_by_id.get(lease_id) == until_ms


class LeaseTerm(NamedTuple):
    """TTL and last renewal of one lease. Times are in milliseconds on the lease clock."""

    ttl_ms: int
    granted_ms: int
    renewed_ms: int
    """Time of the last renewal, or of the registration if there was none."""


def term_of(record: Record) -> LeaseTerm:
    """TTL and last renewal of the lease of ``record``."""
    return LeaseTerm(record.ttl_ms, record.granted_ms, record.deadline_ms - record.ttl_ms - LEASE_STAMP_ERROR_MS)


class LeaseLists:
    """Lease ids in numbered lists, 8 bytes for each.

    Ids of dropped leases are cleared later, a few at a time: one pass over 100,000 leases is a long pause.
    """

    __slots__ = ("_length", "_lists", "_to_clear")

    def __init__(self) -> None:
        self._lists: dict[int, array[int]] = {}
        self._length = 0
        self._to_clear: list[tuple[int, int]] = []
        """Lists, and how many of their first ids are still to be checked."""

    def __len__(self) -> int:
        """Number of ids, those of dropped leases included."""
        return self._length

    def __iter__(self) -> Iterator[int]:
        """The numbers of the lists that are not empty, in any order."""
        return iter(self._lists)

    def add(self, number: int, lease_id: int) -> None:
        ids = self._lists.get(number)
        if ids is None:
            ids = self._lists[number] = array("Q")
        ids.append(lease_id)
        self._length += 1

    def get(self, number: int) -> Iterable[int]:
        """The ids in a list, and maybe those of dropped leases."""
        return self._lists.get(number, ())

    def pop(self, number: int) -> Iterable[int]:
        """The same, and remove the list, which exists."""
        ids = self._lists.pop(number)
        self._length -= len(ids)
        return ids

    def tidy(self, leases: Collection[int]) -> None:
        """Clear some ids if there are many more than ``leases``. To be called whenever a lease was dropped."""
        if self._to_clear:
            number, end = self._to_clear.pop()
            if number in self._lists:
                self._clear(number, end, leases)
        elif self._length > 2 * len(leases) + _SLACK:
            self._to_clear = [(number, len(ids)) for number, ids in self._lists.items()]

    def _clear(self, number: int, end: int, leases: Collection[int]) -> None:
        ids = self._lists[number]
        end = min(end, len(ids))
        start = max(0, end - _CLEARED_AT_ONCE)
        for position in reversed(range(start, end)):
            if ids[position] not in leases:
                ids[position] = ids[-1]
                ids.pop()
                self._length -= 1
        if start:
            self._to_clear.append((number, start))
        elif not ids:
            del self._lists[number]


_CLEARED_AT_ONCE = 16
"""Ids checked for each dropped lease. One list may have all leases, and one entry may drop thousands."""

_STEP_BITS = 10
"""A lease is queued exactly from about a second before its time: 2**10 ms. Until then it costs one place in a list."""

_NEVER = 2**64

_MACHINES = 4096
"""Number of lists for leases by address. Addresses share them, because a string for each would take megabytes.
Part of the log format."""


def list_of_machine(ip: str | None) -> int:
    """The number of the list with the leases of instances at this address."""
    return crc32(canonical(ip).encode()) % _MACHINES


class LeaseTable:
    """Leases by id. The caller chooses the ids and never uses one twice.

    Each lease that is not held is queued once, in a list for the second of its deadline. When that second begins, those
    that were not renewed move into a ``LeaseQueue``, and the others into the list of their present deadline. So a
    renewal does not touch the queue, and a lease costs one place in a list.
    """

    __slots__ = ("_begun", "_held_until_ms", "_last", "_later", "_machines", "_next", "_records", "_soon", "held")

    def __init__(
        self,
        records: Iterable[Record] = (),
        held_until_ms: Mapping[int, int] | None = None,
        machines: LeaseLists | None = None,
    ) -> None:
        """``held_until_ms``: which of them are held, by lease id. ``machines``: their ids by ``list_of_machine``."""
        self._records = {record.lease_id: record for record in records}
        self._machines = LeaseLists() if machines is None else machines
        self.held = HeldLeases()
        self._held_until_ms = self.held.until_ms_by_id
        self._last = (0, 0, LEASE_STAMP_ERROR_MS)
        """The last result of ``times``."""
        self._soon = LeaseQueue()
        self._begun = 0
        """The step whose leases are in ``_soon``, as are those of earlier steps."""
        self._later = LeaseLists()
        """Lease ids by step."""
        self._next = _NEVER
        """No step in ``_later`` is earlier."""
        for lease_id, until_ms in ({} if held_until_ms is None else held_until_ms).items():
            self.held.add(lease_id, self._records[lease_id].place.service_id, until_ms)
        for record in self._records.values():
            if record.lease_id not in self._held_until_ms:
                self._queue(record)

    def __len__(self) -> int:
        return len(self._records)

    def find(self, lease_id: int) -> Record | None:
        return self._records.get(lease_id)

    def at_machine(self, ip: str) -> Iterator[Record]:
        """The instances at an address (canonical), in any order. To search 100,000 records would take 100 ms."""
        return (record for record in self.near_machine(ip) if canonical(record.instance.ip) == ip)

    def near_machine(self, ip: str) -> Iterator[Record]:
        """The same and some others, without decoding any."""
        return filter(None, map(self._records.get, self._machines.get(list_of_machine(ip))))

    def of_list(self, number: int) -> list[int]:
        """The ids of the leases with this ``list_of_machine``, in ascending order."""
        return sorted(filter(self._records.__contains__, self._machines.get(number)))

    def times(self, ttl_ms: int, clock_ms: int) -> tuple[int, int, int]:
        """Both, and the deadline of a lease that begins or is renewed now.

        Records of one moment get the same objects, which saves 100 bytes for each.
        """
        last = self._last
        if ttl_ms != last[0] or clock_ms != last[1]:
            last = self._last = ttl_ms, clock_ms, deadline_after(clock_ms, ttl_ms)
        return last

    def add(self, record: Record, ip: str | None) -> None:
        """Start the lease of a new record, whose instance is at ``ip``."""
        self._records[record.lease_id] = record
        self._machines.add(list_of_machine(ip), record.lease_id)
        self._queue(record)

    def renew(self, lease_id: int, clock_ms: int) -> bool:
        """Restart the TTL of a lease. False if the lease does not exist."""
        record = self._records.get(lease_id)
        if record is None:
            return False
        record.deadline_ms = self.times(record.ttl_ms, clock_ms)[2]
        if lease_id in self._held_until_ms:
            self.held.discard(lease_id, record.place.service_id)
            self._queue(record)
        return True

    def drop(self, lease_id: int) -> Record:
        """Remove an existing lease. It stays in the lists until its time comes or it is cleared."""
        record = self._records.pop(lease_id)
        self.held.discard(lease_id, record.place.service_id)
        self._later.tidy(self._records)
        self._machines.tidy(self._records)
        return record

    def take_due(self, clock_ms: int, most: int) -> list[Record]:
        """Up to ``most`` leases that have reached their deadline and are not held, by (deadline, lease id).

        The caller must drop or hold each of them, because they are no longer queued.

        The order is the same on all nodes although the shape of the queue is not: a time is taken only if it is the
        deadline of its lease, and then no other lease has an earlier deadline.
        """
        self._begin(clock_ms >> _STEP_BITS)
        soon = self._soon
        due: list[Record] = []
        while len(due) < most and (first := soon.first(clock_ms)) is not None:
            queued_ms, lease_id = first
            soon.pop()
            record = self._records.get(lease_id)
            if record is None:
                continue
            if record.deadline_ms > queued_ms:
                self._queue(record)
            else:
                due.append(record)
        return due

    def hold(self, record: Record, hold_ms: int) -> None:
        """Hold a lease from ``take_due`` until ``hold_ms`` after its deadline, unless it is renewed earlier."""
        until_ms = min(record.deadline_ms + hold_ms, DEADLINE_MS_MAX)
        self.held.add(record.lease_id, record.place.service_id, until_ms)

    def may_be_due(self, clock_ms: int) -> bool:
        """Whether a lease may end at ``clock_ms``. False is certain, True is not."""
        if self._next <= clock_ms >> _STEP_BITS:
            return True
        return self._soon.first(clock_ms) is not None or self.held.may_be_due(clock_ms)

    @property
    def queue_length(self) -> int:
        """Number of queued leases, dropped ones included."""
        return len(self._soon) + len(self._later)

    def _queue(self, record: Record) -> None:
        step = record.deadline_ms >> _STEP_BITS
        if step <= self._begun:
            self._soon.push(record.deadline_ms, record.lease_id)
        else:
            self._later.add(step, record.lease_id)
            if step < self._next:
                self._next = step

    def _begin(self, step: int) -> None:
        """Queue the leases of this step and earlier ones by their present deadlines."""
        self._begun = max(self._begun, step)
        if self._next > step:
            return
        for begun in [each for each in self._later if each <= step]:
            for record in filter(None, map(self._records.get, self._later.pop(begun))):
                self._queue(record)
        self._next = min(self._later, default=_NEVER)


def deadline_after(clock_ms: int, ttl_ms: int) -> int:
    """The deadline of a lease that is renewed at ``clock_ms``."""
    deadline_ms = clock_ms + ttl_ms + LEASE_STAMP_ERROR_MS
    return deadline_ms if deadline_ms < DEADLINE_MS_MAX else DEADLINE_MS_MAX


def was_renewed(record: Record) -> bool:
    """Whether a lease has been renewed since its registration."""
    return record.deadline_ms > deadline_after(record.granted_ms, record.ttl_ms)


LATENESS_BUCKETS_MS = (0, 50, 100, 150, 200, 300, 500, 1_000, 2_500, 5_000, 10_000, 60_000, 300_000, 600_000)
"""Upper bounds of the histogram buckets. One more bucket counts everything above."""


class LeaseStats:
    """Counters of lease events on this node since it started, for metrics. Not part of the replicated state."""

    __slots__ = ("evictions", "held", "held_ended", "lateness_ms", "lateness_ms_sum", "registrations", "renewals")

    def __init__(self) -> None:
        self.registrations = 0
        self.renewals = 0
        self.evictions = 0
        self.held = 0
        """Number of times that protection held a lease instead of ending it."""
        self.held_ended = 0
        """Number of held leases that ended in the end."""
        self.lateness_ms = [0] * (len(LATENESS_BUCKETS_MS) + 1)
        """Number of evictions by delay after the deadline, one element per bucket."""
        self.lateness_ms_sum = 0

    def on_evicted(self, lateness_ms: int) -> None:
        self.evictions += 1
        self.lateness_ms[bisect_left(LATENESS_BUCKETS_MS, lateness_ms)] += 1
        self.lateness_ms_sum += lateness_ms
