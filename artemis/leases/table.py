"""Leases on the lease clock: when each must be renewed, and which are due.

Only committed entries move the clock, so every node expires the same lease at the same entry. The cost of ``add``,
``renew`` and ``drop`` does not depend on the number of leases. ``take_due`` visits each lease at most once per TTL.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from typing import Generic, NamedTuple, Protocol, TypeVar

from artemis.leases.queues import LeaseLists, LeaseQueue
from artemis.model import DEADLINE_MS_MAX

LEASE_STAMP_ERROR_MS = 200
"""Added to every deadline, because the lease time of an entry may lag behind the moment the leader appended it.

While an entry that advances the clock (a step) is uncommitted, the leader gives later entries the same lease time and
catches up with the next step. Without this margin, the lag would shorten a lease (TTL 1000)::

    true lease time 10000   step to 10000 sent to the followers
    true lease time 10150   a renewal arrives, is stamped 10000: deadline 11000
    true lease time 11000   the next step stamps 11000: evicted 850 ms after the renewal began

The leader discards any lag beyond 200 ms, so an entry's lease time is never more than 200 ms behind.
"""

NONE_HELD: frozenset[int] = frozenset()


class Lease(Protocol):
    """What a timer wheel needs of a lease. A protocol, so that the owner needs no second object for each lease."""

    lease_id: int
    ttl_ms: int
    deadline_ms: int


class ServiceLease(Lease, Protocol):
    """The lease of an instance, which protection against mass eviction may hold."""

    granted_ms: int
    origin: int | None

    @property
    def service_id(self) -> str:
        """The canonical id of the service for which protection counts this lease."""

    @property
    def permanent(self) -> bool:
        """Whether the instance is permanent: it has a lease id, but never expires and is not counted as a lease."""


T = TypeVar("T", bound=Lease)
L = TypeVar("L", bound=ServiceLease)


class HeldLeases:
    """Leases past their deadline that protection keeps from expiring, by lease id and by service.

    Only the cost of ``release`` depends on the number of held leases.
    """

    __slots__ = ("_ids", "_of_service", "_queue", "until_ms_by_id")

    def __init__(self) -> None:
        self.until_ms_by_id: dict[int, int] = {}
        """The lease time until which each lease is held. Read only."""
        self._of_service: dict[str, dict[int, None]] = {}
        self._ids: dict[str, frozenset[int]] = {}
        """Cached results of ``ids``."""
        self._queue = LeaseQueue()

    @property
    def services(self) -> Iterable[str]:
        """Services with a held lease. The order differs between nodes."""
        return self._of_service.keys()

    def may_be_due(self, clock_ms: int) -> bool:
        """Whether the hold of a lease may end at ``clock_ms``. May return false positives, never false negatives."""
        return self._queue.first(clock_ms) is not None

    def count(self, service_id: str | None) -> int:
        """Number of held leases of a service, or of all services."""
        return len(self.until_ms_by_id if service_id is None else self._of_service.get(service_id, ()))

    def ids(self, service_id: str) -> frozenset[int]:
        """Ids of the held leases of this service. The same object until they change, so it is cheap to compare."""
        ids = self._ids.get(service_id)
        if ids is None:
            if service_id not in self._of_service:
                return NONE_HELD
            ids = self._ids[service_id] = frozenset(self._of_service[service_id])
        return ids

    def add(self, lease_id: int, service_id: str, until_ms: int) -> None:
        """Hold a lease, or change the end of its hold."""
        if lease_id not in self.until_ms_by_id:
            self._ids.pop(service_id, None)
        self.until_ms_by_id[lease_id] = until_ms
        self._of_service.setdefault(service_id, {})[lease_id] = None
        self._queue.push(until_ms, lease_id)

    def discard(self, lease_id: int, service_id: str) -> None:
        """Stop holding a lease, if it is held."""
        if self.until_ms_by_id.pop(lease_id, None) is None:
            return
        self._ids.pop(service_id, None)
        of_service = self._of_service[service_id]
        del of_service[lease_id]
        if not of_service:
            del self._of_service[service_id]
        self._queue.compact(self._is_current, len(self.until_ms_by_id))

    def release(self, service_id: str, clock_ms: int) -> None:
        """Make every held lease of a service due at ``clock_ms``."""
        for lease_id in self._of_service.get(service_id, {}):
            if self.until_ms_by_id[lease_id] > clock_ms:
                self.until_ms_by_id[lease_id] = clock_ms
                self._queue.push(clock_ms, lease_id)

    def due(self, clock_ms: int, most: int) -> list[int]:
        """Ids of up to ``most`` leases whose hold has expired, by (time, id).

        The caller must ``discard`` each lease or ``add`` it again.
        """
        found: dict[int, None] = {}  # a lease that was released and held again may be queued twice
        while len(found) < most and (first := self._queue.first(clock_ms)) is not None:
            self._queue.pop()
            if self._is_current(*first):
                found[first[1]] = None
        return list(found)

    def _is_current(self, until_ms: int, lease_id: int) -> bool:
        return self.until_ms_by_id.get(lease_id) == until_ms


class LeaseTerm(NamedTuple):
    """TTL and last renewal of one lease. Times are in milliseconds on the lease clock."""

    ttl_ms: int
    granted_ms: int
    renewed_ms: int
    """Time of the last renewal, or of the registration if there was none."""


def term_of(lease: ServiceLease) -> LeaseTerm:
    return LeaseTerm(lease.ttl_ms, lease.granted_ms, lease.granted_ms if lease.permanent else renewed_ms(lease))


def renewed_ms(lease: Lease) -> int:
    """The time of a lease's last renewal, as it follows from the deadline."""
    return lease.deadline_ms - lease.ttl_ms - LEASE_STAMP_ERROR_MS


_SLOT_BITS = 10
"""A slot of the timer wheel covers 2**10 ms."""

_NEVER = 2**64


class TimerWheel(Generic[T]):
    """Leases by id and by deadline. The owner chooses the ids and never reuses one.

    Each lease is queued once, in the slot of its deadline. When the clock reaches a slot, leases that were not renewed
    move into a heap, and the others into the slot of their current deadline. A renewal therefore does not touch the
    queue.
    """

    __slots__ = ("_current_slot", "_first_slot", "_heap", "_slots", "by_id")

    def __init__(self) -> None:
        self.by_id: dict[int, T] = {}
        """Read only."""
        self._heap = LeaseQueue()
        """Leases of ``_current_slot`` and earlier slots."""
        self._current_slot = 0
        self._slots = LeaseLists()
        self._first_slot = _NEVER
        """No slot in ``_slots`` is earlier."""

    def add(self, lease: T) -> None:
        self.by_id[lease.lease_id] = lease
        self._queue(lease)

    def replace(self, lease: T) -> None:
        """Store another object for an existing lease, with the same times."""
        self.by_id[lease.lease_id] = lease

    def renew(self, lease_id: int, clock_ms: int) -> bool:
        """Restart the TTL of a lease. False if the lease does not exist."""
        lease = self.by_id.get(lease_id)
        if lease is not None:
            lease.deadline_ms = deadline_after(clock_ms, lease.ttl_ms)
        return lease is not None

    def drop(self, lease_id: int) -> None:
        """Remove an existing lease. Its id stays queued until its slot is reached or compacted."""
        del self.by_id[lease_id]
        self._slots.compact(self.by_id)

    def take_due(self, clock_ms: int, most: int) -> list[T]:
        """Dequeue up to ``most`` leases that have reached their deadline. The caller must drop or hold each.

        All nodes return them in (deadline, lease id) order, even if their internal queues differ: a lease is taken only
        if it was queued under its current deadline, and then no other lease has an earlier one.
        """
        self._turn_to(clock_ms >> _SLOT_BITS)
        heap = self._heap
        due: list[T] = []
        while len(due) < most and (first := heap.first(clock_ms)) is not None:
            queued_ms, lease_id = first
            heap.pop()
            lease = self.by_id.get(lease_id)
            if lease is None:
                continue
            if lease.deadline_ms > queued_ms:
                self._queue(lease)
            else:
                due.append(lease)
        return due

    def may_be_due(self, clock_ms: int) -> bool:
        """Whether a lease may expire at ``clock_ms``. May return false positives, never false negatives."""
        return self._first_slot <= clock_ms >> _SLOT_BITS or self._heap.first(clock_ms) is not None

    def _queue(self, lease: T) -> None:
        slot = lease.deadline_ms >> _SLOT_BITS
        if slot <= self._current_slot:
            self._heap.push(lease.deadline_ms, lease.lease_id)
        else:
            self._slots.add(slot, lease.lease_id)
            if slot < self._first_slot:
                self._first_slot = slot

    def _turn_to(self, slot: int) -> None:
        """Queue the leases of this slot and earlier ones again, under their current deadlines."""
        self._current_slot = max(self._current_slot, slot)
        if self._first_slot > slot:
            return
        for reached in [each for each in self._slots if each <= slot]:
            for lease in filter(None, map(self.by_id.get, self._slots.pop(reached))):
                self._queue(lease)
        self._first_slot = min(self._slots, default=_NEVER)


class LeaseTable(TimerWheel[L]):
    """The leases of instances. It also counts them by service, and keeps held and permanent ones out of the wheel.

    The overriding methods do not call those of the base class, which would slow down every heartbeat.
    """

    __slots__ = ("_counts", "_last_times", "_permanent_count", "held", "hold_changes")

    def __init__(self) -> None:
        super().__init__()
        self._permanent_count = 0
        self.held = HeldLeases()
        self.hold_changes: list[L] = []
        """The leases that became held, or were renewed while held, in the current entry."""
        self._counts: dict[str, int] = {}
        self._last_times = (0, 0, LEASE_STAMP_ERROR_MS)

    def __len__(self) -> int:
        return len(self.by_id) - self._permanent_count

    def count(self, service_id: str | None) -> int:
        """Number of leases of a service, or of all services."""
        return len(self) if service_id is None else self._counts.get(service_id, 0)

    def times(self, ttl_ms: int, clock_ms: int) -> tuple[int, int, int]:
        """Return the TTL and the lease time, plus the deadline that a lease gets if it is granted or renewed now.

        The last result is cached, so leases with equal times share the integer objects. That saves 100 bytes per lease.
        """
        last = self._last_times
        if ttl_ms != last[0] or clock_ms != last[1]:
            last = self._last_times = ttl_ms, clock_ms, deadline_after(clock_ms, ttl_ms)
        return last

    def add(self, lease: L, held_until_ms: int | None = None) -> None:
        """Add a new lease, or one from a snapshot, which may be held."""
        self.by_id[lease.lease_id] = lease
        if not lease.ttl_ms and lease.permanent:
            self._permanent_count += 1
            return
        service_id = lease.service_id
        self._counts[service_id] = self._counts.get(service_id, 0) + 1
        if held_until_ms is None:
            self._queue(lease)
        else:
            self.held.add(lease.lease_id, service_id, held_until_ms)

    def renew(self, lease_id: int, clock_ms: int) -> bool:
        """Restart the TTL of a lease. False if the lease does not exist."""
        lease = self.by_id.get(lease_id)
        if lease is None:
            return False
        if not lease.ttl_ms and lease.permanent:
            return True
        # Renewals are the most frequent operation, and most can reuse the last deadline without a call.
        ttl_ms, at_ms, deadline_ms = self._last_times
        same = ttl_ms == lease.ttl_ms and at_ms == clock_ms
        lease.deadline_ms = deadline_ms if same else self.times(lease.ttl_ms, clock_ms)[2]
        if lease_id in self.held.until_ms_by_id:
            self.held.discard(lease_id, lease.service_id)
            self.hold_changes.append(lease)
            self._queue(lease)
        return True

    def drop(self, lease_id: int) -> None:
        """Remove an existing lease. Its id stays queued until its slot is reached or compacted."""
        lease = self.by_id.pop(lease_id)
        if not lease.ttl_ms and lease.permanent:
            self._permanent_count -= 1
            return
        service_id = lease.service_id
        if count := self._counts[service_id] - 1:
            self._counts[service_id] = count
        else:
            del self._counts[service_id]
        if lease_id in self.held.until_ms_by_id:
            self.held.discard(lease_id, service_id)
        self._slots.compact(self.by_id)

    def hold(self, lease: L, hold_ms: int) -> None:
        """Hold a lease from ``take_due`` until ``hold_ms`` after its deadline, unless it is renewed earlier."""
        self.held.add(lease.lease_id, lease.service_id, min(lease.deadline_ms + hold_ms, DEADLINE_MS_MAX))
        self.hold_changes.append(lease)

    def may_be_due(self, clock_ms: int) -> bool:
        """Whether a lease may expire at ``clock_ms``. May return false positives, never false negatives."""
        if self._first_slot <= clock_ms >> _SLOT_BITS:
            return True
        if self._heap.first(clock_ms) is not None:
            return True
        return bool(self.held.until_ms_by_id) and self.held.may_be_due(clock_ms)


def deadline_after(clock_ms: int, ttl_ms: int) -> int:
    """The deadline of a lease that is renewed at ``clock_ms``."""
    deadline_ms = clock_ms + ttl_ms + LEASE_STAMP_ERROR_MS
    return deadline_ms if deadline_ms < DEADLINE_MS_MAX else DEADLINE_MS_MAX


def was_renewed(lease: ServiceLease) -> bool:
    """Whether a lease has been renewed since it was granted."""
    return lease.deadline_ms > deadline_after(lease.granted_ms, lease.ttl_ms)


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
        """Number of times that protection or an overload report held a lease instead of letting it expire."""
        self.held_ended = 0
        """Number of held leases that eventually expired."""
        self.lateness_ms = [0] * (len(LATENESS_BUCKETS_MS) + 1)
        """Number of evictions by delay after the deadline, one element per bucket."""
        self.lateness_ms_sum = 0

    def on_evicted(self, lateness_ms: int) -> None:
        self.evictions += 1
        self.lateness_ms[bisect_left(LATENESS_BUCKETS_MS, lateness_ms)] += 1
        self.lateness_ms_sum += lateness_ms
