"""Leases on the log's clock: which instance must renew by when, and which lease ends.

Committed entries move the clock and nothing else does, so every node ends the same lease at the same entry. The cost of
``grant``, ``renew`` and ``drop`` does not depend on the number of leases. ``take_due`` pays for the leases whose queued
time has come, each at most once per TTL. A lease that is due ends, or protection holds it.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple
from zlib import crc32

from artemis.leases.queues import LeaseLists, LeaseQueue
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
