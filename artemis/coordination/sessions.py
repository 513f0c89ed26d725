"""Sessions: leases that own locks and keys.

Sessions use the same clock and deadline rules as instance leases, so a session lasts at least a TTL from the moment its
last acknowledged renewal was sent. They have their own timer wheel, so protection against mass eviction never applies
to them. Sessions of Consul's API may have no TTL, and may also depend on health checks (``artemis.coordination.ties``).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from itertools import chain, islice

from msgspec.structs import astuple, replace

from artemis.access.attribution import stored_fields
from artemis.common.ring import Ring
from artemis.common.sorted_names import SortedNames
from artemis.coordination.commands import CloseSession, OpenSession, SetCoordinationQuota
from artemis.coordination.model import CoordinationEvent, CoordinationQuota, EventType, LockClaim, Session
from artemis.coordination.ties import Ties, is_broken
from artemis.leases.part import Leases
from artemis.leases.table import TimerWheel, deadline_after
from artemis.outcomes import Configured, Coordinated, Outcome, Refused, SessionOpened
from artemis.part import Part, Section, SectionReader, State

EXPIRY_WORK_MAX = 1_000
"""Work budget per log entry for ending expired sessions, and separately for sessions whose checks failed. Each session,
lock claim and key costs 1. Part of the log format."""
REVIEW_WORK = 2
"""Cost of evaluating one health check of a session, counted against ``EXPIRY_WORK_MAX``."""
RESTORED_TTL_MS = 60_000
"""How long a session without a TTL keeps its keys after a restore."""


class Sessions(Part):
    """The part that holds the sessions, and the bounded history of session and lock events."""

    name = "lock-sessions"
    since_format = 7
    commands = (SetCoordinationQuota, OpenSession, CloseSession)

    def __init__(self, state: State) -> None:
        self.quota = CoordinationQuota()
        self.by_id: dict[str, Session] = {}
        """Includes retired sessions. Read only."""
        self.ids = SortedNames()
        self.events: Ring[CoordinationEvent] = state.new_ring(0)
        self.longest_ttl_ms = 0
        """The longest TTL that any session has had. A session without a TTL counts as ``RESTORED_TTL_MS``."""
        self.event_counts = Counter[EventType]()
        """Events that this process has applied, for metrics. Not replicated."""
        self.revision = 0
        """Revision at which the last session was opened or ended."""
        self.unbounded_ids: set[str] = set()
        """Ids of the sessions that have neither a TTL nor a check. Read only."""
        self._wheel = TimerWheel[Session]()
        self._ties = Ties()
        self._checksum = 0

    def find(self, session_id: str) -> Session | None:
        """The session with this id, if its client may still use it."""
        session = self.by_id.get(session_id)
        return None if session is None or session.retired else session

    # For the parts whose objects belong to sessions

    def record(self, kind: EventType, session_id: str, claim: LockClaim | None, state: State) -> int:
        """Publish an event of a session, and return its revision."""
        session = replace(self.by_id[session_id], revision=state.next_revision())
        self._replace(session)
        details = ("", 0, None) if claim is None else (claim.lock, claim.token, claim.revoked)
        event = CoordinationEvent(
            state.revision, state.at_ms, kind, session_id, session.name, state.address, *details, state.actor
        )
        self.events.add(event, event.size)
        self.event_counts[kind] += 1
        return state.revision

    def finish_attempt(self, session_id: str, attempt: int) -> None:
        """Refuse the session's future lock acquisitions whose attempt number is at most ``attempt``."""
        session = self.by_id[session_id]
        if attempt > session.finished_attempt:
            self._replace(replace(session, finished_attempt=attempt))

    def retire(self, session_id: str, deadline_ms: int) -> None:
        """Take a session with a TTL away from its client, and let it expire at ``deadline_ms``."""
        session = replace(self.by_id[session_id], retired=True, deadline_ms=deadline_ms)
        self._replace(session)
        # Queue it again, because the new deadline may be the earlier one.
        self._wheel.drop(session.lease_id)
        self._wheel.add(session)

    def close(self, session_id: str, state: State) -> None:
        """End an existing session now."""
        self._end(session_id, state, expired=False)

    # Applying the log

    def execute(self, command: SetCoordinationQuota | OpenSession | CloseSession, state: State) -> Outcome:
        match command:
            case SetCoordinationQuota():
                self.quota = command.quota
                if state.accounts is not None:
                    state.accounts.set_quotas(self.quota.shared())
                return Configured(state.revision)
            case OpenSession():
                return self._open(command, state)
            case CloseSession():
                existed = command.session_id in self.by_id
                if existed:
                    self.close(command.session_id, state)
                return Coordinated(state.revision, existed)

    def renew_lease(self, lease_id: int, state: State) -> bool:
        session = self._wheel.by_id.get(lease_id)
        return session is not None and not session.retired and self._wheel.renew(lease_id, state.clock_ms)

    def depend_on_node_checks(self, name: str) -> bool:
        """Whether a session depends on a check of a Consul node (canonical name)."""
        return self._ties.has_node_checks(name)

    def on_node_changed(self, name: str, *, removed: bool) -> None:
        self._ties.note_node(name, removed=removed)

    def advance(self, state: State) -> None:
        self._end_broken(state)
        work_max = state.work + EXPIRY_WORK_MAX
        while state.work < work_max and self._wheel.may_be_due(state.expiry_clock_ms):
            due = self._wheel.take_due(state.expiry_clock_ms, 1)
            if not due:
                return
            state.work += 1
            self._end(due[0].id, state, expired=True)

    def _end_broken(self, state: State) -> None:
        """End the sessions whose checks or nodes have failed."""
        self._ties.note_instances(state)
        to_review, work_max = self._ties.to_review, state.work + EXPIRY_WORK_MAX
        if not to_review:
            return
        for session_id in list(islice(to_review, EXPIRY_WORK_MAX)):
            session = self.by_id[session_id]
            state.work += 1 + REVIEW_WORK * len(session.terms.ties if session.terms else ())
            # A session restored from a backup ends only at its deadline: its checks may still have been passing in the
            # original cluster.
            if (to_review.pop(session_id) or is_broken(session, state)) and not session.retired:
                self._end(session_id, state, expired=True)
            if state.work >= work_max:
                return

    def has_work(self, clock_ms: int) -> bool:
        return bool(self._ties.to_review)

    def may_expire(self, expiry_clock_ms: int) -> bool:
        return self._wheel.may_be_due(expiry_clock_ms)

    def needs_clock(self) -> bool:
        return bool(self._wheel.by_id)

    def _open(self, command: OpenSession, state: State) -> SessionOpened | Refused:
        if command.session_id in self.by_id:
            return Refused(state.revision, "conflict")
        if command.ttl_ms < (1 if command.terms is None else 0) or not command.session_id:
            return Refused(state.revision, "invalid")
        if len(self.by_id) >= self.quota.sessions:
            return Refused(state.revision, "quota")
        leases = state.part(Leases)
        session = Session(
            id=command.session_id,
            name=command.name,
            creator=command.creator,
            created_at_ms=state.at_ms,
            lease_id=leases.next_id,
            ttl_ms=command.ttl_ms,
            terms=command.terms,
            deadline_ms=deadline_after(state.clock_ms, command.ttl_ms),
        )
        leases.next_id += 1
        self.longest_ttl_ms = max(self.longest_ttl_ms, command.ttl_ms or RESTORED_TTL_MS)
        self._add(session)
        self.ids.add(session.id)
        if command.terms is not None:
            state.skip_first_revision()
            if command.terms.ties:  # a check may have failed since the command was proposed
                self._ties.to_review[session.id] = False
        self.revision = self.record("opened", session.id, None, state)
        return SessionOpened(self.revision, session.id)

    def _end(self, session_id: str, state: State, *, expired: bool) -> None:
        for part in state.session_parts:
            part.on_session_end(session_id, state, expired=expired)
        self.revision = self.record("closed", session_id, None, state)
        session = self.by_id.pop(session_id)
        self.ids.remove(session_id)
        self._ties.remove(session)
        self.unbounded_ids.discard(session_id)
        if session.has_deadline:
            self._wheel.drop(session.lease_id)
        self._checksum -= session.checksum()

    def _add(self, session: Session) -> None:
        self.by_id[session.id] = session
        self._ties.add(session)
        if session.is_unbounded:
            self.unbounded_ids.add(session.id)
        if session.has_deadline:
            self._wheel.add(session)
        self._checksum += session.checksum()

    def _replace(self, session: Session) -> None:
        self._checksum += session.checksum() - self.by_id[session.id].checksum()
        self.by_id[session.id] = session
        if session.has_deadline:
            self._wheel.replace(session)

    # Digests, snapshots and backups

    def digest(self, state: State) -> Mapping[str, object]:
        return {
            "lock_sessions": (self._checksum, self.quota, self.longest_ttl_ms, self.revision, len(self._ties.to_review))
        }

    def freeze(self, state: State) -> Section:
        sessions = list(self.by_id.values())
        head = self.quota, self.longest_ttl_ms, len(sessions), self.events.oldest, len(self.events)
        rows = _rows(sessions, [session.deadline_ms for session in sessions])
        events = map(stored_fields, self.events.copy())
        return Section(chain([head, (self.revision, list(self._ties.to_review.items()))], rows, events))

    def restore(self, reader: SectionReader, state: State) -> None:
        self.quota, self.longest_ttl_ms, count, oldest, event_count = reader.row(
            tuple[CoordinationQuota, int, int, int, int]
        )
        self.revision, to_review = reader.row(tuple[int, list[tuple[str, bool]]])
        self._ties.to_review = dict(to_review)
        for _ in range(count):
            self._add(reader.row(Session))
        self.ids = SortedNames(self.by_id)
        self.events = state.new_ring(oldest)
        for _ in range(event_count):
            event = reader.row(CoordinationEvent)
            self.events.add(event, event.size)

    def on_first_entry(self, state: State) -> None:
        """After a restore, make every session non-renewable, and let it expire one TTL from now.

        A session must not continue: its client may have released a lock after the backup, and would now hold it
        unknowingly. Nor may it end at once: its client may have renewed it at the original cluster a moment ago.
        """
        sessions = list(self.by_id.values())
        self._wheel, self._checksum = TimerWheel[Session](), 0
        self.unbounded_ids.clear()
        for session in sessions:
            deadline_ms = deadline_after(state.clock_ms, session.ttl_ms or RESTORED_TTL_MS)
            self._add(replace(session, retired=True, deadline_ms=deadline_ms))
        self.revision = state.revision
        self.events = state.new_ring(state.revision)


def _rows(sessions: list[Session], deadlines_ms: list[int]) -> Iterator[object]:
    for session, deadline_ms in zip(sessions, deadlines_ms, strict=True):
        yield *astuple(session)[:-1], deadline_ms
