"""Finds the Consul sessions that must end because a health check is critical or gone, or their node was removed."""

from __future__ import annotations

from typing import TypeVar

from artemis import formats
from artemis.changes import ChangeHistory, InstanceChange
from artemis.common.ring import Compacted
from artemis.consul.part import ConsulNodes
from artemis.consul.registrations import STATUS_OF, decode
from artemis.coordination import holds
from artemis.coordination.model import CheckTie, Session
from artemis.model import CheckStatus, InstanceKey, canonical
from artemis.part import State

Subject = TypeVar("Subject", str, InstanceKey)


def status_of(tie: CheckTie, state: State) -> str | None:
    """The status of a check for a session that depends on it, or None if it does not exist."""
    if tie.instance is None:
        entry = state.part(ConsulNodes).get(tie.node)
        # Tokens for different services can each register a check with this id. Use the first check, so that one added
        # later cannot end the session.
        check = None if entry is None else next(iter(entry.checks_with([tie.check_id])), None)
        if check is None:
            return None
        return check.current if check.status is None else _status_for_session(check.status, state)
    record, check_id = holds.find_unexpired(tie.instance, state), canonical(tie.check_id)
    registration = None if record is None else decode(record.foreign)
    if record is None or registration is None:
        return None
    if record.health is not None:
        for status in record.health.checks:
            if canonical(status.name) == check_id:
                return _status_for_session(status, state)
    return next((each.status for each in registration.checks if canonical(each.id) == check_id), None)


def _status_for_session(status: CheckStatus, state: State) -> str:
    if holds.counts_as_failed(status, state):
        return "critical"
    return STATUS_OF[status.verdict]


def is_broken(session: Session, state: State) -> bool:
    """Whether a check of a session is critical or gone."""
    ties = () if session.terms is None else session.terms.ties
    return any(status_of(tie, state) in (None, "critical") for tie in ties)


class Ties:
    """Session ids by the nodes and instances on which they depend, and the queue of those to review."""

    def __init__(self) -> None:
        self._on_node: dict[str, set[str]] = {}
        self._by_checked_node: dict[str, set[str]] = {}
        self._by_instance: dict[InstanceKey, set[str]] = {}
        self.to_review: dict[str, bool] = {}
        """The ids of the sessions to review. True: the session's node was removed, so it ends regardless of its
        checks."""

    def add(self, session: Session) -> None:
        if session.terms is not None:
            self._on_node.setdefault(canonical(session.terms.node), set()).add(session.id)
            for tie in session.terms.ties:
                if tie.instance is None:
                    self._by_checked_node.setdefault(canonical(tie.node), set()).add(session.id)
                else:
                    self._by_instance.setdefault(tie.instance, set()).add(session.id)

    def remove(self, session: Session) -> None:
        if session.terms is not None:
            self.to_review.pop(session.id, None)
            _discard(self._on_node, canonical(session.terms.node), session.id)
            for tie in session.terms.ties:
                if tie.instance is None:
                    _discard(self._by_checked_node, canonical(tie.node), session.id)
                else:
                    _discard(self._by_instance, tie.instance, session.id)

    def has_node_checks(self, name: str) -> bool:
        """Whether a session depends on a check of a node (canonical name)."""
        return name in self._by_checked_node

    def note_node(self, name: str, *, removed: bool) -> None:
        """Queue the sessions that a change of a node (canonical name) concerns."""
        self._queue(self._by_checked_node.get(name, set()))
        if removed:
            self.to_review |= dict.fromkeys(sorted(self._on_node.get(name, ())), True)

    def note_instances(self, state: State) -> None:
        """Queue the sessions whose instances have changed in the current entry."""
        # From this format on, checks and leases kept by self-preservation count as failed, so review all sessions.
        if state.enters_format(formats.LOCKS_NEVER_HELD):
            self._queue(set[str]().union(*self._by_instance.values(), *self._by_checked_node.values()))
        if not self._by_instance:
            return
        for key in holds.changed_instances(state):
            if key in self._by_instance:
                self._queue(self._by_instance[key])
        changes = state.part(ChangeHistory).ring.since(state.revision_before_entry)
        if isinstance(changes, Compacted):
            self._queue(set[str]().union(*self._by_instance.values()))
            return
        for change in changes:
            if isinstance(change, InstanceChange) and change.key in self._by_instance:
                self._queue(self._by_instance[change.key])

    def _queue(self, session_ids: set[str]) -> None:
        for session_id in sorted(session_ids):
            self.to_review.setdefault(session_id, False)


def _discard(index: dict[Subject, set[str]], subject: Subject, session_id: str) -> None:
    if subject in index:
        index[subject].discard(session_id)
        if not index[subject]:
            del index[subject]
