"""Locks: fair queues of sessions, with fencing tokens and safe revocation.

A *claim* is a session's request for a lock, waiting or granted. A *tenure* is a granted claim. A tenure ends when its
holder releases it, when its session ends, or when it was revoked and the deadline that the session had at that moment
has passed. Only ``force`` ends a tenure sooner than its holder expects. A holder that has finished may put its
lock *on hold*: the tenure then lasts for a fixed time, without renewals.

Successors are chosen at the end of the same entry, after sessions have expired. So a waiter whose session ends in that
entry is not granted the lock, and one whose renewal is in that entry keeps its position.

A claim *relies on a hold* if its instance has timed out, and is listed only because of self-preservation or an overload
(``artemis.coordination.holds``).
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain, islice
from operator import attrgetter
from typing import TypeVar

from msgspec.structs import replace

from artemis import formats
from artemis.catalog.part import Catalog
from artemis.changes import ChangeHistory, InstanceChange
from artemis.common.ring import Compacted
from artemis.common.sorted_names import SortedNames
from artemis.coordination import holds
from artemis.coordination.commands import Acquire, Detach, HoldLock, HoldsLock, Release, Revoke
from artemis.coordination.model import (
    SESSION_CLAIMS_MAX,
    WAITERS_MAX,
    EventType,
    LockClaim,
    RevocationReason,
    elected_service,
)
from artemis.coordination.sessions import Sessions
from artemis.errors import DataDamaged
from artemis.leases.queues import LeaseQueue
from artemis.leases.table import deadline_after
from artemis.model import InstanceKey
from artemis.outcomes import Coordinated, Outcome, RefusalReason, Refused
from artemis.part import Part, Section, SectionReader, State

Subject = TypeVar("Subject", str, InstanceKey)

WORK_MAX = 5_000
"""Maximum number of locks reviewed, and of revoked tenures ended, per log entry. Part of the log format, like
``RESTORE_GRACE_MS_MAX``."""
RESTORE_GRACE_MS_MAX = 60_000
RESTORE_GRACE_MS_MIN = 10_000
"""Minimum time for which no lock is granted after a restore. A client that acquired a lock after the backup needs this
time to reach the new cluster, learn that it has lost the lock, and stop."""


class Lock:
    """The holders and waiters of one lock. The object exists only while the lock has a claim."""

    __slots__ = ("holders", "limit", "waiters")

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.holders: dict[str, LockClaim] = {}
        """By session id, in order of token. Includes revoked ones."""
        self.waiters: dict[str, LockClaim] = {}
        """By session id, in order of ticket."""


class Locks(Part):
    """The part that holds all claims. Its public attributes are read only."""

    name = "locks"
    since_format = 7
    commands = (Acquire, Release, Detach, HoldLock, Revoke)
    conditions = (HoldsLock,)

    def __init__(self, state: State) -> None:
        self._sessions = state.part(Sessions)
        self._catalog = state.part(Catalog)
        self._claims: dict[tuple[str, str], LockClaim] = {}
        """By lock and session id, in order of creation. The other containers are indexes of it."""
        self.by_name: dict[str, Lock] = {}
        self.names = SortedNames()
        self._of_session: dict[str, dict[str, LockClaim]] = {}
        self._of_service: dict[str, Counter[str]] = {}
        """For each service, the locks whose claims name its instances, with the number of those claims."""
        self._of_instance: dict[InstanceKey, Counter[str]] = {}
        """For each instance, the locks whose claims name it, with the number of those claims."""
        self._by_token: dict[int, LockClaim] = {}
        self._ending = LeaseQueue()
        """Tokens of revoked tenures, by the time at which they end."""
        self._to_review: dict[str, None] = {}
        """Locks that may have to be granted or revoked."""
        self.blocked_until_ms = 0
        """No lock is granted before this time, after a restore. 0 once it has passed."""
        self._checksum = 0

    # Queries

    def find(self, lock: str, session_id: str) -> LockClaim | None:
        return self._claims.get((lock, session_id))

    def claims_of(self, session_id: str) -> list[LockClaim]:
        """The claims of a session, the oldest first."""
        return list(self._of_session.get(session_id, {}).values())

    @property
    def holder_count(self) -> int:
        return len(self._by_token)

    @property
    def waiter_count(self) -> int:
        return len(self._claims) - len(self._by_token)

    def is_eligible(self, claim: LockClaim) -> bool:
        """Whether the instance of a claim, if it has one, allows it to hold the lock."""
        if claim.instance is None:
            return True
        record = self._catalog.find_own(claim.instance)
        if record is None:
            return False
        return not self._catalog.is_pulled_out(record) if claim.standby else self._catalog.is_serving(record)

    def relies_on_hold(self, claim: LockClaim, state: State) -> bool:
        """Whether a claim is eligible only because of a hold. For a standby claim, held checks are ignored."""
        if claim.instance is None:
            return False
        record = holds.find_unexpired(claim.instance, state)
        return record is None or (not claim.standby and holds.has_held_check(record, state))

    def eligible_waiters(self, lock: Lock, state: State) -> Iterator[LockClaim]:
        """The waiters that could be granted the lock now, in queue order. Waiters that rely on a hold come last."""
        last = []
        for claim in filter(self.is_eligible, lock.waiters.values()):
            if self.relies_on_hold(claim, state):
                last.append(claim)
            else:
                yield claim
        yield from last

    def holds(self, condition: HoldsLock, state: State) -> bool:
        claim = self._by_token.get(condition.token)
        return claim is not None and claim.lock == condition.lock

    # Commands

    def execute(self, command: Acquire | Release | Detach | HoldLock | Revoke, state: State) -> Outcome:
        match command:
            case Acquire():
                if reason := self.refusal(command):
                    return Refused(state.revision, reason)
                has_claim = self._acquire(command, state)
                return Coordinated(state.revision, has_claim)
            case Release():
                released = self._release(command, state)
                return Coordinated(state.revision, released)
            case Detach():
                detached = self._detach(command, state)
                return Coordinated(state.revision, detached)
            case HoldLock():
                is_on_hold = self._hold(command, state)
                return Coordinated(state.revision, is_on_hold)
            case Revoke():
                tokens = self._revoke_holders(command, state)
                return Coordinated(state.revision, bool(tokens), tokens)

    def refusal(self, command: Acquire) -> RefusalReason | None:
        """Why an acquisition must be refused now, or None."""
        session = self._sessions.find(command.session_id)
        if session is None:
            return "no-session"
        if command.limit < 1 or not command.lock or session.terms is not None:
            return "invalid"
        if (service_id := elected_service(command.lock)) is not None:
            if command.limit != 1 or command.instance is None or command.instance.service_id != service_id:
                return "invalid"
            election = self._catalog.roles.elections.get(service_id)
            if election is not None and election.kind == "cluster":
                return "conflict"
        lock = self.by_name.get(command.lock)
        claim = self.find(command.lock, command.session_id)
        if claim is None and 0 < command.attempt <= session.finished_attempt:
            return "stale-attempt"
        if lock is not None and lock.limit != command.limit:
            return "conflict"
        if claim is not None:
            return None if claim.instance == command.instance else "conflict"
        is_full = (
            len(self._claims) >= self._sessions.quota.sessions
            or len(self._of_session.get(session.id, ())) >= SESSION_CLAIMS_MAX
            or (command.queue and lock is not None and len(lock.waiters) >= WAITERS_MAX)
        )
        return "quota" if is_full else None

    def _acquire(self, command: Acquire, state: State) -> bool:
        """Returns whether the session has a claim afterwards."""
        if (claim := self.find(command.lock, command.session_id)) is not None:
            # A delayed copy of an earlier attempt must not undo what a later one has set.
            if not 0 < command.attempt < claim.attempt:
                self._store(replace(claim, attempt=max(claim.attempt, command.attempt), value=command.value))
            return True
        claim = LockClaim(
            lock=command.lock,
            session_id=command.session_id,
            attempt=command.attempt,
            limit=command.limit,
            value=command.value,
            instance=command.instance,
            standby=command.standby,
            ticket=state.revision + 1,
            since_at_ms=state.at_ms,
        )
        # A release earlier in this entry may have freed the lock. Those who waited for it come first.
        lock = self.by_name.get(command.lock)
        is_free = lock is None or (self._serve_waiters(lock, state) and len(lock.holders) < lock.limit)
        if is_free and not self.blocked_until_ms and self.is_eligible(claim):
            self._grant(claim, state)
        elif command.queue:
            self._store(claim)
            self._sessions.record("queued", claim.session_id, claim, state)
        else:
            return False
        self._to_review[claim.lock] = None
        return True

    def _release(self, command: Release, state: State) -> bool:
        if command.session_id not in self._sessions.by_id:
            return False
        self._sessions.finish_attempt(command.session_id, command.attempt)
        claim = self.find(command.lock, command.session_id)
        if claim is None or 0 < command.attempt < claim.attempt:
            return False
        if claim.is_on_hold:  # its session has no other purpose
            self._sessions.close(claim.session_id, state)
        else:
            self._end(claim, "released", state)
        return True

    def _detach(self, command: Detach, state: State) -> bool:
        """Returns whether the session holds the lock without an instance afterwards."""
        claim = self.find(command.lock, command.session_id)
        if claim is None or claim.state != "held" or 0 < command.attempt < claim.attempt:
            return False
        if claim.instance is not None:
            self._unindex_instance(claim)
            claim = replace(claim, instance=None, standby=False)
            self._store(claim)
            self._sessions.record("detached", claim.session_id, claim, state)
        return True

    def _hold(self, command: HoldLock, state: State) -> bool:
        """Returns whether the lock is on hold for the session afterwards."""
        claim = self.find(command.lock, command.session_id)
        if claim is None or claim.state != "held":
            return False
        if claim.is_on_hold:
            return True

        # Nothing else of the session may last as long as the hold.
        for part in state.session_parts:
            if part is not self:
                part.on_session_end(claim.session_id, state, expired=False)
        for other in self.claims_of(claim.session_id):
            if other.lock != claim.lock:
                state.work += 1
                self._end(other, "released", state)

        ends_ms = deadline_after(state.clock_ms, command.hold_ms)
        self._sessions.retire(claim.session_id, ends_ms)
        self._unindex_instance(claim)
        claim = replace(claim, instance=None, standby=False, ends_ms=ends_ms)
        self._store(claim)
        self._sessions.record("on-hold", claim.session_id, claim, state)
        return True

    def _revoke_holders(self, command: Revoke, state: State) -> tuple[int, ...]:
        lock = self.by_name.get(command.lock)
        if not lock:
            return ()
        holders = [claim for claim in lock.holders.values() if command.token in (0, claim.token)]
        for claim in holders:
            if claim.is_on_hold:  # nobody works under it, so there is nothing to wait for
                self.revoke(claim, "operator", state)
                self._sessions.close(claim.session_id, state)
            elif command.force:
                self._end(claim, "forced", state)
            else:
                self.revoke(claim, "operator", state)
        return tuple([claim.token for claim in holders])

    def revoke(self, claim: LockClaim, reason: RevocationReason, state: State) -> None:
        """Tell a holder to stop, and keep later renewals from extending its tenure."""
        if claim.revoked is None:
            claim = replace(claim, revoked=reason, ends_ms=self._sessions.by_id[claim.session_id].deadline_ms)
            self._store(claim)
            self._ending.push(claim.ends_ms, claim.token)
            self._sessions.record("revoked", claim.session_id, claim, state)

    def move_to_front(self, claim: LockClaim) -> None:
        """Make a waiter the first in its queue."""
        lock = self.by_name[claim.lock]
        claim = replace(claim, ticket=next(iter(lock.waiters.values())).ticket - 1)
        self._store(claim)
        lock.waiters = {claim.session_id: claim} | lock.waiters

    def on_session_end(self, session_id: str, state: State, *, expired: bool) -> None:
        for claim in self.claims_of(session_id):
            state.work += 1
            self._end(claim, "expired" if expired and not claim.is_on_hold else "released", state)

    # The end of an entry

    def advance(self, state: State) -> None:
        if self.blocked_until_ms <= state.clock_ms:
            self.blocked_until_ms = 0
        if not self._claims:
            self._to_review.clear()
            if self._ending:  # without claims, all queued tokens are stale
                self._ending = LeaseQueue()
            return
        self._end_revoked(state)
        self._queue_locks_of_changes(state)
        if self.blocked_until_ms:
            return
        for name in list(islice(self._to_review, WORK_MAX)):
            if name not in self.by_name or self._review(self.by_name[name], state):
                del self._to_review[name]

    def has_work(self, clock_ms: int) -> bool:
        if self._ending.first(clock_ms) is not None:
            return True
        return self.blocked_until_ms <= clock_ms if self.blocked_until_ms else bool(self._to_review)

    def needs_clock(self) -> bool:
        return self.blocked_until_ms > 0

    def _queue_locks_of_changes(self, state: State) -> None:
        """Queue for review the locks that this entry's changes of instances may affect."""
        changed = state.part(ChangeHistory).changed_in_entry(self._of_service, state)
        changed += holds.changed_services(self._of_service, state)
        affected = self._affected_locks(changed, state) if changed else {}
        for service_id in changed:
            self._to_review |= dict.fromkeys(sorted(affected[service_id]))

    def _affected_locks(self, service_ids: list[str], state: State) -> Mapping[str, Iterable[str]]:
        """For each of the changed services, the locks whose review may have an effect."""
        if state.log_format < formats.AFFECTED_LOCKS or state.enters_format(formats.AFFECTED_LOCKS):
            return self._of_service
        changes = state.part(ChangeHistory).ring.since(state.revision_before_entry)
        if isinstance(changes, Compacted):
            return self._of_service

        affected = {service_id: set[str]() for service_id in service_ids}
        keys = {change.key for change in changes if isinstance(change, InstanceChange)}
        for key in keys.union(holds.changed_instances(state)):
            if key in self._of_instance:
                affected[key.service_id].update(self._of_instance[key])
        if holds.is_any_held(state):
            # Whether a held holder yields to a waiter also depends on the checks of their Consul nodes. When those
            # change, only one instance of each service may be published.
            for service_id, names in affected.items():
                names.update(name for name in self._of_service[service_id] if self.by_name[name].waiters)
        return affected

    def _end_revoked(self, state: State) -> None:
        ended = 0
        while ended < WORK_MAX and (first := self._ending.first(state.clock_ms)) is not None:
            self._ending.pop()
            if (claim := self._by_token.get(first[1])) is not None:
                ended += 1
                self._end(claim, "expired", state)

    def _review(self, lock: Lock, state: State) -> bool:
        """Grant and revoke a lock as its claims and their instances require. Returns False if that is not finished."""
        is_finished = self._serve_waiters(lock, state)
        for claim in [claim for claim in lock.holders.values() if claim.instance is not None and not claim.revoked]:
            if not self.is_eligible(claim):
                self.revoke(claim, "unavailable", state)
            elif claim.standby and self.is_eligible(started := replace(claim, standby=False)):
                self._store(started)
        self._make_room_for_live_waiters(lock, state)
        return is_finished

    def _make_room_for_live_waiters(self, lock: Lock, state: State) -> None:
        """Revoke holders that rely on a hold. They may be alive, so revoke only one for each healthier waiter."""
        staying = [claim for claim in lock.holders.values() if not claim.revoked]
        # Grouped by their failed tests, so that a large semaphore does not compare each waiter with each holder.
        doubtful: dict[frozenset[holds.LivenessTest], deque[LockClaim]] = {}
        for claim in staying:
            if claim.instance is not None and self.relies_on_hold(claim, state):
                doubtful.setdefault(holds.failed_tests(claim.instance, state), deque()).append(claim)
        if not doubtful:
            return

        waiters = [claim for claim in self.eligible_waiters(lock, state) if not self.relies_on_hold(claim, state)]
        free = lock.limit - len(staying)
        successors = waiters[:free]
        for waiter in waiters[free:]:
            # A waiter without an instance renews its session, but has no checks.
            passed = holds.LEASE_ONLY if waiter.instance is None else holds.passed_tests(waiter.instance, state)
            for failed, holders in doubtful.items():
                if holders and failed & passed:
                    self.revoke(holders.popleft(), "unavailable", state)
                    successors.append(waiter)
                    break

        # Move the successors to the front. Otherwise the freed slots would go to earlier waiters that did not qualify
        # to displace a holder.
        if successors != waiters[: len(successors)]:
            for waiter in reversed(successors):
                self.move_to_front(waiter)

    def _serve_waiters(self, lock: Lock, state: State) -> bool:
        """Grant a lock's free slots in queue order.

        Returns False if the decision on the next waiter must be deferred.
        """
        if self.blocked_until_ms:
            return False
        free = lock.limit - len(lock.holders)
        for claim in list(islice(self.eligible_waiters(lock, state), free)):
            # Defer the grant to an overdue session: it is about to expire, but may still be renewed in this entry.
            if self._sessions.by_id[claim.session_id].deadline_ms <= state.expiry_clock_ms:
                return False
            with state.acting_as(None):  # do not attribute the grant to the client whose command triggered it
                self._grant(claim, state)
        return True

    # Changing claims

    def _grant(self, claim: LockClaim, state: State) -> None:
        claim = replace(claim, token=state.revision + 1, since_at_ms=state.at_ms)
        self._store(claim)
        self._sessions.record("granted", claim.session_id, claim, state)

    def _end(self, claim: LockClaim, how: EventType, state: State) -> None:
        self._drop(claim)
        self._to_review[claim.lock] = None
        self._sessions.finish_attempt(claim.session_id, claim.attempt)
        self._sessions.record(how if claim.token else "left", claim.session_id, claim, state)

    def _store(self, claim: LockClaim) -> None:
        """Add a claim to all containers, or replace the one with its lock and session."""
        lock = self.by_name.get(claim.lock)
        if lock is None:
            lock = self.by_name[claim.lock] = Lock(claim.limit)
            self.names.add(claim.lock)
        if (replaced := self.find(claim.lock, claim.session_id)) is not None:
            self._checksum -= replaced.checksum()
        elif claim.instance is not None:
            self._of_service.setdefault(claim.instance.service_id, Counter())[claim.lock] += 1
            self._of_instance.setdefault(claim.instance, Counter())[claim.lock] += 1
        self._checksum += claim.checksum()
        self._claims[claim.lock, claim.session_id] = claim
        self._of_session.setdefault(claim.session_id, {})[claim.lock] = claim
        if claim.token:
            lock.waiters.pop(claim.session_id, None)
            lock.holders[claim.session_id] = self._by_token[claim.token] = claim
        else:
            lock.waiters[claim.session_id] = claim

    def _drop(self, claim: LockClaim) -> None:
        self._checksum -= claim.checksum()
        del self._claims[claim.lock, claim.session_id]
        del self._of_session[claim.session_id][claim.lock]
        if not self._of_session[claim.session_id]:
            del self._of_session[claim.session_id]

        lock = self.by_name[claim.lock]
        del (lock.holders if claim.token else lock.waiters)[claim.session_id]
        if not lock.holders and not lock.waiters:
            del self.by_name[claim.lock]
            self.names.remove(claim.lock)

        self._by_token.pop(claim.token, None)
        if claim.revoked is not None:
            self._ending.compact(lambda _, token: token in self._by_token, len(self._by_token))
        self._unindex_instance(claim)

    def _unindex_instance(self, claim: LockClaim) -> None:
        if claim.instance is not None:
            _uncount(self._of_service, claim.instance.service_id, claim.lock)
            _uncount(self._of_instance, claim.instance, claim.lock)

    # Digests, snapshots and backups

    def digest(self, state: State) -> Mapping[str, object]:
        return {"locks": (self._checksum, len(self._to_review), self.blocked_until_ms)}

    def freeze(self, state: State) -> Section:
        head = self.blocked_until_ms, list(self._to_review), len(self._claims)
        return Section(chain([head], list(self._claims.values())))

    def restore(self, reader: SectionReader, state: State) -> None:
        self.blocked_until_ms, to_review, count = reader.row(tuple[int, list[str], int])
        self._to_review = dict.fromkeys(to_review)
        for _ in range(count):
            claim = reader.row(LockClaim)
            if claim.session_id not in self._sessions.by_id:
                raise DataDamaged("snapshot: a claim on a lock has no session")
            self._store(claim)
            if claim.revoked is not None:
                self._ending.push(claim.ends_ms, claim.token)
        for lock in self.by_name.values():
            lock.holders = dict(_sorted_by("token", lock.holders))
            lock.waiters = dict(_sorted_by("ticket", lock.waiters))

    def on_first_entry(self, state: State) -> None:
        """After a restore, revoke every tenure in the backup, and block new grants for a grace period.

        The grace period lets tenures expire that the original cluster granted after the backup. Their TTLs are unknown,
        so the longest session TTL seen before the backup serves as an estimate.
        """
        self._ending = LeaseQueue()
        for claim in list(self._claims.values()):
            if claim.token:
                self.revoke(replace(claim, revoked=None), "restored", state)
            else:
                self._end(claim, "left", state)
        grace_ms = self._sessions.longest_ttl_ms
        if state.log_format >= formats.RESTORE_GRACE_MIN:
            grace_ms = max(grace_ms, RESTORE_GRACE_MS_MIN)
        if grace_ms := min(grace_ms, RESTORE_GRACE_MS_MAX):
            self.blocked_until_ms = deadline_after(state.clock_ms, grace_ms)


def _uncount(index: dict[Subject, Counter[str]], subject: Subject, lock: str) -> None:
    counts = index[subject]
    counts[lock] -= 1
    if not counts[lock]:
        del counts[lock]
    if not counts:
        del index[subject]


def _sorted_by(field: str, claims: dict[str, LockClaim]) -> Iterator[tuple[str, LockClaim]]:
    return ((claim.session_id, claim) for claim in sorted(claims.values(), key=attrgetter(field)))
