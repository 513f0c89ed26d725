"""Lease state and heartbeat scheduling. No IO: the caller passes time and randomness.

The schedule of one lease, in fractions of its TTL::

    0          0.27-0.33          0.33+0.17          1
    |-- quiet --|-- the call, at most a sixth --| ... |  lost, unless renewed
                 on failure: retry after 1/48-1/24, doubling up to 1/6, in a call of up to a quarter

An attempt therefore starts at least every third of the TTL. An outage shorter than 1/24 of the TTL, including its
failed attempts, delays the next renewal to half of the TTL at most.

Nodes commit renewals on a *beat*, and announce when to send them. A renewal is moved forward to such a moment, by at
most a tenth of its interval, so that it does not have to wait at the node.

A failed renewal is always retried before the lease expires. Every backoff shrinks as the lease nears its end
(``Lease.backoff_s_max``), and no other request of the heartbeat loop delays a renewal by more than a sixth of its TTL
(``HeartbeatScheduler.time_left_s``).

No lease is lost silently: leaving ``active`` always produces a ``LeaseEvent``.
"""

from __future__ import annotations

import math
import random
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from artemis.client.checks import Check
from artemis.client.connection.responses import RETRYABLE_CODES, FailedInstance
from artemis.client.connection.wire import UNCONDITIONAL, Precondition
from artemis.client.errors import Refused
from artemis.client.registration.sharing import StoredRegistration, WorkerDetector
from artemis.client.results import InstanceVersion
from artemis.client.runtime.base import Event
from artemis.common.backoff import doubled
from artemis.errors import InvalidInput
from artemis.model import Instance, InstanceKey, key_of

LeaseState = Literal["registering", "active", "lost", "closed"]
BatchKind = Literal["unregister", "register", "renew"]

BATCH_INSTANCES_MAX = 500
"""Instances per heartbeat request, which keeps it near 200 kB. Nodes may accept fewer."""
BEAT_HEADER = "x-artemis-beat"
_TAKEN = "another registration has taken its place; "


@dataclass(eq=False, kw_only=True, slots=True)
class Lease:
    """The client's state of one registration. Times are seconds on the client's clock."""

    instance: Instance
    ttl_ms: int
    """0 for a permanent instance, which the scheduler never holds."""
    checks: tuple[Check, ...] = ()
    on_lost: Callable[[], object] | None = None
    on_reregistered: Callable[[], object] | None = None
    state: LeaseState = "active"
    last_renewed: float = -math.inf
    """Start of the last acknowledged renewal or registration. The lease lives at least one TTL from then."""
    last_error: str | None = None
    due_at: float = math.inf
    must_register: bool = False
    failures: int = 0
    conditional: bool = False
    """Registered with a precondition. Such a lease is never registered again after it is lost."""
    shared: bool = False
    """Registered with ``shared=True``: it renews whichever registration exists, and is never unregistered."""
    is_bound_to_address: bool = False
    """Set by the server adapters (``bind_to_address``). The lease renews only a registration at its own address, and
    outlasts one at another address."""
    workers: WorkerDetector | None = None
    """Detects *workers*: other processes that register this instance at the same address, without ``shared=True``. None
    unless there may be such a process."""
    version: InstanceVersion | None = None
    """The version that the registry returned. None if it is unknown."""
    replaces: Lease | None = None
    """With ``wait=False``, this client's earlier lease of the instance, until the registry has accepted this one."""
    was_registered: bool = False
    """The registry has accepted this registration at least once."""
    registration_done: Event | None = None
    """With ``wait=False``, an event that is set when the first registration succeeds or is abandoned."""
    is_abandoned: bool = False
    """The lease is permanently lost: another process's registration replaced it, or its precondition no longer
    holds."""
    is_refused: bool = False
    """The registry is refusing this lease, and a ``refused`` event has been emitted. The next success resets this."""
    was_logged: bool = False
    """The last loss was logged, so the recovery is logged too."""

    @property
    def key(self) -> InstanceKey:
        return key_of(self.instance)

    @property
    def name(self) -> str:
        return f"{self.instance.service_id}/{self.instance.instance_id}"

    @property
    def lost_at(self) -> float:
        """Time at which an active lease is lost unless it is renewed."""
        return self.last_renewed + self.ttl_s if self.state == "active" and self.ttl_ms else math.inf

    @property
    def ttl_s(self) -> float:
        return self.ttl_ms / 1000

    def note_worker(self) -> None:
        """Begin to watch for other workers, to know at the end whether to unregister. A shared lease never does."""
        if not self.shared:
            self.workers = WorkerDetector()

    def backoff_s_max(self, now: float) -> float:
        """The longest backoff, including ``Retry-After``, that leaves time for several more attempts."""
        return min(self.ttl_s / 6, max(self.ttl_s / 24, (self.lost_at - now) / 4))

    @property
    def expected(self) -> Precondition:
        """The precondition that keeps renewals and unregistration from affecting another owner's registration."""
        if self.version is None or (self.shared and not self.is_bound_to_address):
            return UNCONDITIONAL
        return Precondition(epoch=self.version.epoch)


@dataclass(frozen=True, slots=True)
class LeaseEvent:
    """A change in a lease's state. The client logs it and runs its callback outside the lock."""

    kind: Literal["lost", "back", "refused"]
    """``refused``: the registry has begun to reject the lease's registration or renewal."""
    lease: Lease
    text: str

    @property
    def callback(self) -> Callable[[], object] | None:
        return {"lost": self.lease.on_lost, "back": self.lease.on_reregistered, "refused": None}[self.kind]


@dataclass(frozen=True, slots=True)
class HeartbeatBatch:
    """One heartbeat request for several leases."""

    kind: BatchKind
    leases: tuple[Lease, ...]
    budget_s: float


@dataclass(frozen=True, slots=True)
class Beat:
    """The moments at which a node wants renewals to be sent: ``at``, and every ``period_s`` before and after."""

    at: float
    period_s: float

    @classmethod
    def parse(cls, header: str, sent_at: float) -> Beat | None:
        """Read ``BEAT_HEADER`` from the response to a renewal that was sent at ``sent_at``."""
        match = re.match(r"offset=(\d{1,6}), period=([1-9]\d{0,5})\b", header)
        if match is None:
            return None
        return cls(sent_at + int(match[1]) / 1000, int(match[2]) / 1000)

    def last_before(self, time: float) -> float:
        return time - (time - self.at) % self.period_s


class HeartbeatScheduler:
    """Schedules all leases of one client. One batch is in flight at a time: ``take``, send, then ``complete`` or
    ``fail``."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._leases: dict[InstanceKey, Lease] = {}
        self._orphans: list[Lease] = []
        self.beat: Beat | None = None
        """What the response to the last renewal has announced."""
        self.batch_max = BATCH_INSTANCES_MAX
        """Instances per request. Halved when a node rejects a request as too large."""
        self._register_max = BATCH_INSTANCES_MAX
        """Instances per registration request. Also halved when a node rejects a whole batch, to isolate the invalid
        instance."""

    @property
    def leases(self) -> tuple[Lease, ...]:
        return tuple(self._leases.values())

    @property
    def has_orphans(self) -> bool:
        """Whether instances must be unregistered again, because a registration in flight may have been applied after
        their unregistration."""
        return bool(self._orphans)

    def predecessor(self, lease: Lease) -> Lease | None:
        """The lease that this client holds for the same instance, which may be ``lease`` itself."""
        return lease.replaces or self._leases.get(lease.key)

    def add(self, lease: Lease, registered_at: float) -> None:
        """Keep ``lease`` alive. Its registration began at ``registered_at``.

        ``lease`` replaces any earlier lease with the same key, after which closing the earlier lease has no effect.
        """
        self._schedule_renewal(lease, registered_at, self._jitter())
        lease.state = "active"
        self._put(lease)

    def add_unregistered(self, leases: Iterable[Lease], now: float) -> None:
        """Schedule ``leases`` for registration as soon as possible."""
        for lease in leases:
            lease.must_register = True
            lease.due_at = now
            # Remember the replaced lease. Otherwise the client would mistake its own registration for another worker's,
            # and not unregister it.
            if (former := self._leases.get(lease.key)) is not None and former.state != "lost":
                lease.replaces = former.replaces or former
            self._put(lease)

    def _put(self, lease: Lease) -> None:
        replaced = self._leases.pop(lease.key, None)
        if replaced is not None:
            replaced.state = "closed"
        self._leases[lease.key] = lease

    def close(self, lease: Lease) -> bool:
        """Stop the heartbeats of ``lease``. False if there is nothing to unregister: it was closed or replaced before,
        or belongs to the parent process."""
        if self._leases.get(lease.key) is not lease:
            return False
        lease.state = "closed"
        del self._leases[lease.key]
        return True

    def close_all(self) -> tuple[Lease, ...]:
        """Close every lease. Returns the leases to unregister."""
        closed = (*self._leases.values(), *self._orphans)
        for lease in closed:
            lease.state = "closed"
        self._leases.clear()
        self._orphans.clear()
        return closed

    def abandon_all(self) -> None:
        """Forget every lease without closing it, because it belongs to the parent process."""
        for lease in self._leases.values():
            lease.registration_done = None  # nothing in this process would set it
        self._leases = {}
        self._orphans = []

    def mark_all_lost(self, reason: str) -> list[LeaseEvent]:
        """Mark all leases lost because the heartbeat loop ended. A restarted loop tries to recover them immediately."""
        events = []
        for lease in self._leases.values():
            events += self._mark_lost_if_active(lease, reason)
            if not lease.is_abandoned:
                lease.due_at = -math.inf
        return events

    def delay_s(self, now: float) -> float | None:
        """Seconds until the next heartbeat or loss; None if there will be none."""
        if self._orphans:
            return 0.0
        next_at = min([min(lease.due_at, lease.lost_at) for lease in self._leases.values()], default=math.inf)
        return max(0.0, next_at - now) if next_at < math.inf else None

    def time_left_s(self, now: float) -> float:
        """Seconds that the heartbeat loop may spend on a request without endangering the leases that wait for it."""
        active = [lease for lease in self._leases.values() if lease.state == "active"]
        return min([max(0.0, lease.due_at - now) + lease.ttl_s / 6 for lease in active], default=math.inf)

    def take(self, now: float) -> HeartbeatBatch | None:
        """Return the next batch if one is due. Renewals that are due soon are included, so that leases registered one
        by one converge into one request."""
        orphans = [lease for lease in self._orphans if lease.key not in self._leases]
        self._orphans = []
        if orphans:
            return self._batch("unregister", orphans, now)
        due = [lease for lease in self._leases.values() if lease.due_at <= now]
        if not due:
            return None
        if min(due, key=lambda lease: lease.due_at).must_register:
            return self._batch("register", [lease for lease in due if lease.must_register], now)
        due = [lease for lease in due if not lease.must_register]
        soon = [
            lease
            for lease in self._leases.values()
            if now < lease.due_at <= now + lease.ttl_s / 6 and not lease.must_register
        ]
        return self._batch("renew", due + soon, now)

    def expire(self, now: float) -> list[LeaseEvent]:
        """Mark leases lost that have had no acknowledged renewal for a whole TTL. They may still exist, because the
        lease clock pauses while the cluster has no quorum."""
        return [
            self._mark_lost(
                lease, f"no renewal was acknowledged for {lease.ttl_ms} ms ({lease.last_error or 'no response'})"
            )
            for lease in self._leases.values()
            if lease.lost_at <= now
        ]

    def complete(
        self,
        batch: HeartbeatBatch,
        failed: Sequence[FailedInstance],
        began_at: float,
        now: float,
        of_workers: Mapping[Lease, StoredRegistration] = {},
    ) -> list[LeaseEvent]:
        """Apply the registry's response to ``batch``.

        ``began_at`` is the earliest time at which the write can have taken effect. ``of_workers`` has, for each lease
        whose renewal conflicted with another worker, that worker's registration.
        """
        by_lease = match_failures(failed, batch.leases)
        jitter = self._jitter()
        events: list[LeaseEvent] = []
        for lease in batch.leases:
            if lease.state == "closed":
                self._complete_closed(lease, batch, now)
                continue
            failure = by_lease.get(lease)
            if failure is None:
                events += self._acknowledged(lease, batch, began_at, jitter)
            elif lease in of_workers:
                self._join(lease, of_workers[lease], now)
            elif failure.is_replaced and lease.is_bound_to_address:
                # Further renewals fail their condition and change nothing. They tell when the other instance is gone.
                lease.must_register = False
                lease.due_at = now + lease.ttl_s / 3 * jitter
                events += self._mark_lost_if_active(lease, f"{_TAKEN}{failure.message}")
            elif failure.is_replaced or (lease.conditional and failure.is_gone):
                lease.due_at = math.inf
                lease.is_abandoned = True
                taken = _TAKEN if failure.is_replaced else ""
                events += self._mark_lost_if_active(lease, taken + failure.message)
            elif failure.is_gone and batch.kind == "renew":
                lease.must_register = True
                lease.due_at = now
                events += self._mark_lost_if_active(lease, failure.message)
            else:
                if lease.state == "registering" or failure.code not in RETRYABLE_CODES:
                    events += self._mark_refused(lease, failure.message)
                self._retry_later(lease, f"{failure.code}: {failure.message}", now)
        if batch.kind == "register":
            self._register_max = min(self.batch_max, 2 * self._register_max)
        return events

    def fail(self, batch: HeartbeatBatch, error: BaseException, now: float) -> list[LeaseEvent]:
        """Reschedule ``batch`` after no node responded, or a node rejected it as a whole."""
        too_large = is_too_large(error)
        was_rejected = isinstance(error, Refused | InvalidInput)
        split = (too_large or (was_rejected and batch.kind == "register")) and len(batch.leases) > 1
        if split and too_large:
            self.batch_max = len(batch.leases) // 2
        if split:
            self._register_max = len(batch.leases) // 2
        events = []
        for lease in batch.leases:
            if lease.state == "closed":
                if batch.kind == "register":
                    lease.version = None  # the failed call may have assigned a new version
                self._complete_closed(lease, batch, now)
            elif split:
                lease.due_at = now
            else:
                if was_rejected:
                    events += self._mark_refused(lease, str(error))
                self._retry_later(lease, str(error), now)
        return events

    def _batch(self, kind: BatchKind, leases: Sequence[Lease], now: float) -> HeartbeatBatch:
        taken = tuple(leases[: self._register_max if kind == "register" else self.batch_max])
        if kind == "unregister":
            self._orphans += leases[self.batch_max :]
        else:
            for lease in taken:
                lease.due_at = math.inf
        budget_s = min(lease.ttl_s for lease in taken) / 6
        if all(lease.failures for lease in taken):
            # Give a retry more time, in case the cluster is overloaded. The extension ends when another lease is due,
            # or a lease has to be reported as lost.
            next_at = min([min(lease.due_at, lease.lost_at) for lease in self._leases.values()], default=math.inf)
            budget_s = max(budget_s, min(1.5 * budget_s, next_at - now))
        return HeartbeatBatch(kind, taken, min(budget_s, self.time_left_s(now)))

    def _acknowledged(self, lease: Lease, batch: HeartbeatBatch, began_at: float, jitter: float) -> list[LeaseEvent]:
        was_lost = lease.state == "lost"
        self._schedule_renewal(lease, began_at, jitter)
        lease.state = "active"
        if not was_lost:
            return []
        how = "is registered again" if batch.kind == "register" else "was still registered and is renewed again"
        return [LeaseEvent("back", lease, how)]

    def _join(self, lease: Lease, stored: StoredRegistration, now: float) -> None:
        """Renew another worker's registration from now on, or replace it if its TTL is too short for our heartbeats."""
        lease.version = stored.version
        lease.note_worker()
        lease.must_register = stored.lease_ttl_ms < lease.ttl_ms
        lease.due_at = now

    def _complete_closed(self, lease: Lease, batch: HeartbeatBatch, now: float) -> None:
        """Handle a lease closed during its registration, which the registry may have applied after the unregistration.

        Unless other processes may share the instance, it is unregistered again. Otherwise it would stay listed for a
        TTL without an owner. If a new lease has the same key, that lease is registered again instead, because the
        registry may hold the old data.
        """
        if batch.kind != "register":
            return
        successor = self._leases.get(lease.key)
        if successor is None:
            if not lease.shared and lease.workers is None:
                self._orphans.append(lease)
        else:
            successor.must_register = True
            successor.due_at = now

    def _retry_later(self, lease: Lease, reason: str, now: float) -> None:
        lease.last_error = reason
        ceiling_s = doubled(lease.ttl_s / 24, lease.backoff_s_max(now), times=lease.failures)
        lease.failures += 1
        lease.due_at = now + self._rng.uniform(ceiling_s / 2, ceiling_s)

    def _schedule_renewal(self, lease: Lease, began_at: float, jitter: float) -> None:
        lease.last_renewed = began_at
        lease.last_error = None
        lease.must_register = False
        lease.is_refused = False
        lease.failures = 0
        interval_s = lease.ttl_s / 3 * jitter
        lease.due_at = began_at + interval_s
        # With a short interval, the beat would cause many more renewals.
        if self.beat is not None and self.beat.period_s <= interval_s / 10:
            lease.due_at = self.beat.last_before(lease.due_at)

    def _jitter(self) -> float:
        """Return a random factor for the renewal interval. A batch shares one factor, so that its leases are renewed
        together again."""
        return self._rng.uniform(0.8, 1.0)

    def _mark_refused(self, lease: Lease, reason: str) -> list[LeaseEvent]:
        if lease.is_refused:
            return []
        lease.is_refused = True
        return [LeaseEvent("refused", lease, reason)]

    def _mark_lost_if_active(self, lease: Lease, reason: str) -> list[LeaseEvent]:
        return [self._mark_lost(lease, reason)] if lease.state == "active" else []

    def _mark_lost(self, lease: Lease, reason: str) -> LeaseEvent:
        lease.state = "lost"
        lease.last_error = reason
        return LeaseEvent("lost", lease, reason)


def is_too_large(error: BaseException) -> bool:
    """Whether a node rejected a request for its number of instances or bytes."""
    return isinstance(error, Refused) and error.code == "http-413"


def match_failures(failed: Sequence[FailedInstance], leases: Sequence[Lease]) -> dict[Lease, FailedInstance]:
    """Map each failed lease to its failure.

    Regions are compared only if both sides have one, because a node may fill in its own. A failure that matches no
    lease is assigned to every lease without a failure of its own, because any of them may be the one that failed.
    """
    by_ids: dict[tuple[str, str], list[Lease]] = {}
    for lease in leases:
        by_ids.setdefault(_ids(lease.key), []).append(lease)
    found: dict[Lease, FailedInstance] = {}
    unmatched: FailedInstance | None = None
    for failure in failed:
        key = failure.key
        candidates = (
            [] if key is None else [lease for lease in by_ids.get(_ids(key), ()) if _same_region(lease.key, key)]
        )
        found.update((lease, failure) for lease in candidates)
        if not candidates:
            unmatched = failure
    return found if unmatched is None else {lease: found.get(lease, unmatched) for lease in leases}


def _ids(key: InstanceKey) -> tuple[str, str]:
    return key.service_id, key.instance_id


def _same_region(ours: InstanceKey, theirs: InstanceKey) -> bool:
    return not ours.region_id or not theirs.region_id or ours.region_id == theirs.region_id
