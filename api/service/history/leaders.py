"""Derives the events of leaders, which are not in the log, from what the member knows at each write.

They carry this member's clock. The member looks about once a second, so it can miss a shorter term.
"""

from __future__ import annotations

from artemis.api.service.history.model import TERM, Flag, LeaderEvent, Row
from artemis.api.service.replicated_registry import ReplicatedRegistry


class LeaderWatch:
    """Compares the leader that one process knows with the last one that was recorded."""

    def __init__(self, node: ReplicatedRegistry) -> None:
        self._node = node
        self._has_seen_leader = False

    def change(self, last: LeaderEvent | None) -> LeaderEvent | None:
        """What has happened since ``last``, if anything."""
        status, had_seen_leader = self._node.serving_status(), self._has_seen_leader
        if not status.known_leader or status.leader_id is None:
            # A member that starts knows no leader either.
            if last is None or last.event == "leader-lost" or not had_seen_leader:
                return None
            return LeaderEvent("leader-lost", last.member, last.term)
        self._has_seen_leader = True
        if last is not None and last.event != "leader-lost" and last.term == status.term:
            return None
        # The time of the event is that of an election only if this process has seen the term before it.
        is_new = had_seen_leader and last is not None and last.term != status.term
        return LeaderEvent("leader-elected" if is_new else "leader-found", status.leader_id, status.term)


def leader_row(event: LeaderEvent, now_ms: int) -> Row:
    number = 2 * event.term + 1 if event.event == "leader-lost" else 2 * event.term
    return Row(now_ms, TERM, number, Flag.LEADERS, event)
