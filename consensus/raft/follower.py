"""The follower's side of replication.

``append_check`` decides which part of a leader's message is safe, and the library (PySyncObj) gets exactly that part.
The library's reply is replaced, because it claims more than the message verified.

The lettered *hazards* are known failure modes of PySyncObj, listed in ``consensus/DESIGN.md``.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from artemis.consensus.durability import Outbox
from artemis.consensus.environment import Clock
from artemis.consensus.messages import AppendEntries, AppendReply, Heartbeat, TermHint
from artemis.consensus.raft import append_check
from artemis.consensus.raft.append_check import AppendDecision, ReplyFields, SafetyViolation
from artemis.consensus.raft.elections import Elections
from artemis.consensus.raft.staleness import StalenessBound
from artemis.consensus.raft.syncobj import TypedSyncObj
from artemis.consensus.storage.journal import Journal
from artemis.consensus.timer import LONG_STALL_S

NO_REPLY = ReplyFields(1, success=False, reset=False)

STALL_GAP_US = LONG_STALL_S / 2 * 1_000_000
"""If the timestamps of two consecutive leader messages are further apart, the leader's event loop may have stalled."""


@dataclass(eq=False, repr=False)
class Follower:
    """Handles AppendEntries and heartbeats from the leader."""

    raft: TypedSyncObj
    journal: Journal
    outbox: Outbox
    clock: Clock
    elections: Elections
    staleness: StalenessBound
    is_sync_late: Callable[[], bool]
    """Whether the disk works, but keeps replies waiting."""
    leader_gaps: int = 0
    """Counts the gaps in the leader's messages. It may have stalled in each, and dropped the proposals it was sent."""
    _reply: ReplyFields = NO_REPLY  # replaces the library's next reply
    _suppress_reply: bool = False  # the leader asked for no reply
    _leader_stamp: int = 0  # of the latest AppendEntries
    _echoed_to: tuple[int, int] | None = None  # (term, connection generation)

    def on_append_entries(self, peer: str, message: AppendEntries) -> None:
        """Append the entries that ``append_check`` allows, and reply."""
        if self._accept_leader(peer, message.term):
            if message.proof.stamp - self._leader_stamp > STALL_GAP_US:
                self._echoed_to = None
                self.leader_gaps += 1
            self._leader_stamp = message.proof.stamp
            decision = append_check.check(message, self.journal, self.raft.commit_index)
            self._suppress_reply = message.quiet and decision.reply.success
            self._feed(peer, message.term, decision)
            self._suppress_reply = False
            self.staleness.on_append(peer, message.proof, message.commit_index, self.clock())
            self.staleness.on_applied(self.raft.applied_index)

    def on_heartbeat(self, peer: str, message: Heartbeat) -> None:
        """Handle the heartbeat that a leader sends instead of entries, for example during a snapshot transfer."""
        self.on_leader_contact(peer, message.term)
        if message.term == self.raft.term:
            self.staleness.on_contact(peer, message.proof)

    def on_leader_contact(self, peer: str, term: int) -> None:
        """Reset the election timer. The commit index must not change, because no entry was verified (hazard A)."""
        if self._accept_leader(peer, term):
            nothing = ReplyFields(self.journal.last_index + 1, success=False, reset=False)
            self._feed(peer, term, AppendDecision(nothing, self.raft.commit_index))

    def _accept_leader(self, peer: str, term: int) -> bool:
        if term < self.raft.term:
            # The library ignores such a message, and a deposed leader would not notice for 30 s (hazard G3).
            self.outbox.send(peer, TermHint(self.raft.term))
            return False
        if term == self.raft.term and self.raft.role == "leader":
            raise SafetyViolation(f"{peer} leads term {term} and so does this node")
        self.elections.on_leader_contact()
        return True

    def _feed(self, peer: str, term: int, decision: AppendDecision) -> None:
        """Give the library a synthetic message that appends exactly ``decision.entries``. With no entries it is
        anchored at the end of the log, where it truncates nothing."""
        log, entries = self.journal, decision.entries
        anchor = entries[0][1] - 1 if entries else log.last_index
        self._reply = decision.reply
        self.raft.step_append_entries(peer, term, decision.commit_index, (anchor, log.term_at(anchor)), entries)

    def echo_before_forward(self, leader: str) -> None:
        """Prove to ``leader`` that the proposals which follow were sent after any stall that it has had.

        The proof is a reply that echoes the leader's latest timestamp. Without it, a leader that has stalled drops the
        proposals (``Leadership.on_forward``). Ordinary replies come too late for a node that has just reconnected: they
        echo the timestamp of the previous message, and wait for fsync. This extra reply acknowledges no entries. It is
        sent once per term and connection, and again after a gap in the leader's messages.
        """
        target = (self.raft.term, self.outbox.links_up[leader])
        if target != self._echoed_to:
            self._echoed_to = target
            self.outbox.send(leader, AppendReply(self.raft.term, *NO_REPLY, self.staleness.proof(leader, self.clock())))

    def send_reply(self, peer: str) -> None:
        """Send our reply in place of the one that the library has just produced."""
        if not self._suppress_reply:
            proof = self.staleness.proof(peer, self.clock())
            self.outbox.send_when_durable(peer, AppendReply(self.raft.term, *self._reply, proof))
            if self.is_sync_late():
                # The leader must not take a slow disk for a dead member. This reply acknowledges nothing.
                self.outbox.send(peer, AppendReply(self.raft.term, *NO_REPLY, proof))
