"""The leader's side of replication: flow control, and which acknowledgements count.

An acknowledgement counts only in its own term (hazard B) and only up to the entries on the leader's disk (hazard D1).
It never moves the next index back (hazard C).

"The library" is PySyncObj. The hazards are its known defects, listed in ``consensus/DESIGN.md``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from artemis.consensus.durability import Outbox
from artemis.consensus.environment import Clock
from artemis.consensus.messages import AppendEntries, AppendReply, Heartbeat, TimeProof
from artemis.consensus.raft.append_check import SafetyViolation
from artemis.consensus.raft.staleness import StalenessBound
from artemis.consensus.raft.syncobj import TypedSyncObj
from artemis.consensus.settings import Limits, Timing
from artemis.consensus.storage.journal import Journal


class Inflights:
    """Limits the unacknowledged bytes in flight to each follower.

    Without a limit, a returning follower would get the whole log at once. That overflows its connection's queue, which
    closes the connection, and the same happens again after reconnecting.
    """

    def __init__(self, window_bytes: int) -> None:
        self._window_bytes = window_bytes
        self._sent: dict[str, deque[tuple[int, int]]] = {}  # (last index, bytes) of each batch
        self._sent_bytes: dict[str, int] = {}
        self._resume_from: dict[str, int] = {}

    def admit(self, peer: str, first_index: int, last_index: int, size: int) -> bool:
        """Return whether the batch may be sent. If not, ``take_paused`` later reports where to resume."""
        if self._sent_bytes.get(peer, 0) > self._window_bytes:
            self._resume_from.setdefault(peer, first_index)
            return False
        self._sent.setdefault(peer, deque()).append((last_index, size))
        self._sent_bytes[peer] = self._sent_bytes.get(peer, 0) + size
        return True

    def last_sent(self, peer: str) -> int:
        """Index of the last entry in flight, or 0."""
        sent = self._sent.get(peer)
        return sent[-1][0] if sent else 0

    def acknowledge(self, peer: str, index: int) -> None:
        """Free the batches up to ``index``."""
        sent = self._sent.get(peer)
        while sent and sent[0][0] <= index:
            self._sent_bytes[peer] -= sent.popleft()[1]

    def forget(self, peer: str) -> None:
        """Forget the batches in flight to ``peer``, after a reconnect or a rejected append."""
        self._sent.pop(peer, None)
        self._sent_bytes.pop(peer, None)

    def retain(self, peers: tuple[str, ...]) -> None:
        """Forget all followers except ``peers``."""
        for table in (self._sent, self._sent_bytes, self._resume_from):
            for peer in [peer for peer in table if peer not in peers]:
                del table[peer]

    def take_paused(self) -> dict[str, int]:
        """Return the followers that a full window has paused, with the index to continue from."""
        paused = self._resume_from
        self._resume_from = {}
        return paused

    def clear(self) -> None:
        self._sent.clear()
        self._sent_bytes.clear()
        self._resume_from.clear()


@dataclass(eq=False, repr=False)
class Replication:
    """Sends log entries to followers and counts their acknowledgements."""

    raft: TypedSyncObj
    journal: Journal
    outbox: Outbox
    clock: Clock
    staleness: StalenessBound
    leader_age_us: Callable[[float], int]
    """Returns the leader's staleness bound at a given time, in microseconds."""
    timing: Timing
    limits: Limits
    _heartbeat_sent_at: dict[str, float] = field(default_factory=dict)
    _deferred_acks: dict[str, int] = field(default_factory=dict)
    _broadcasting: bool = False
    in_snapshot: set[str] = field(default_factory=set)
    """Followers that are receiving a snapshot. They get heartbeats instead of entries."""

    def __post_init__(self) -> None:
        self._pause_seconds = self.timing.heartbeat_ms / 2000
        self.inflights = Inflights(self.limits.append_window_bytes)

    def clear(self) -> None:
        """Reset all per-leadership state, at a role change."""
        self._deferred_acks.clear()
        self.inflights.clear()

    def set_members(self, peers: tuple[str, ...]) -> None:
        """Drop the state of followers that are no longer members."""
        for peer in [peer for peer in self._deferred_acks if peer not in peers]:
            del self._deferred_acks[peer]
        self.inflights.retain(peers)

    # -- to followers ------------------------------------------------------------------------------------------------

    def broadcast(self) -> None:
        """Send new entries and the commit index now, not with the next heartbeat."""
        self._broadcasting = True
        self.raft.send_append_entries()
        self._broadcasting = False
        self.rewind_closed_windows()

    def send(self, peer: str, message: dict[str, Any]) -> None:
        """Send one of the library's AppendEntries messages. A follower that is receiving a snapshot, or whose window is
        full, gets a heartbeat or probe instead."""
        term, commit_index, entries = message["term"], message["commit_index"], tuple(message["entries"])
        if peer in self.in_snapshot:
            self._send_heartbeat(peer, Heartbeat(term, self._proof(peer)))
        elif not entries or self.inflights.admit(
            peer, entries[0][1], entries[-1][1], sum(len(entry[0]) for entry in entries)
        ):
            prev_index, prev_term = message["prevLogIdx"], message["prevLogTerm"]
            # A reply to each new commit index would double the messages of a single write.
            quiet = self._broadcasting and not entries
            proof = self._proof(peer)
            self.outbox.send(peer, AppendEntries(term, commit_index, prev_index, prev_term, entries, proof, quiet))
        else:
            self._send_probe(peer, term, commit_index)

    def _send_probe(self, peer: str, term: int, commit_index: int) -> None:
        """Send an empty AppendEntries anchored at the last batch in flight.

        Its reply reopens the window if earlier replies were lost, which happens when only the follower's connection to
        the leader breaks.
        """
        anchor = self.inflights.last_sent(peer)
        entry_term = self.journal.term_at(anchor)
        if entry_term is None:
            self._send_heartbeat(peer, Heartbeat(term, self._proof(peer)))
        else:
            self._send_heartbeat(peer, AppendEntries(term, commit_index, anchor, entry_term, (), self._proof(peer)))

    def _send_heartbeat(self, peer: str, message: AppendEntries | Heartbeat) -> None:
        """Send a heartbeat or probe, at most twice per heartbeat period: the library triggers one for every batch that
        the window refuses."""
        now = self.clock()
        if now - self._heartbeat_sent_at.get(peer, float("-inf")) >= self._pause_seconds:
            self._heartbeat_sent_at[peer] = now
            self.outbox.send(peer, message)

    def _proof(self, peer: str) -> TimeProof:
        now = self.clock()
        return self.staleness.proof(peer, now, self.leader_age_us(now))

    def rewind_closed_windows(self) -> None:
        """Let the library send the refused batches again, from the first one."""
        for peer, index in self.inflights.take_paused().items():
            if self.raft.role == "leader":
                self.raft.set_next_index(peer, min(self.raft.next_index(peer), index))

    # -- from followers ----------------------------------------------------------------------------------------------

    def on_append_reply(self, peer: str, message: AppendReply) -> None:
        """Handle a follower's reply. Replies from earlier terms are dropped, because they could raise the match index
        above what the follower still has (hazard B)."""
        raft = self.raft
        if raft.role != "leader" or message.term != raft.term:
            return
        self.staleness.on_reply(peer, message.proof, self.clock(), votes=peer in raft.voters)
        if message.reset:
            # Of several rejections, the lowest next index wins. With three batches in flight, a follower may ask for 5,
            # 6 and 6. Obeying only the last reply would resend from 6 for ever (hazard N7). Entries that are known to
            # match are not sent again.
            next_index = max(raft.match_index(peer) + 1, min(raft.next_index(peer), message.next_index))
            self.inflights.forget(peer)
            raft.step_append_reply(peer, next_index, success=False, reset=peer not in self.in_snapshot)
        elif not message.success:
            raft.step_append_reply(peer, message.next_index, success=False, reset=False)
        else:
            self._on_acknowledged(peer, message.next_index - 1)

    def _on_acknowledged(self, peer: str, index: int) -> None:
        """Count an acknowledgement up to the entries on the leader's own disk. Leader and follower write in parallel;
        the rest counts after the leader's fsync."""
        if index > self.journal.last_index:
            raise SafetyViolation(f"{peer} acknowledges entry {index}, this log ends at {self.journal.last_index}")
        self._deferred_acks.pop(peer, None)
        if index > self.journal.synced_index:
            self._deferred_acks[peer] = index
        counted = min(index, self.journal.synced_index)
        next_before = self.raft.next_index(peer)
        self.raft.step_append_reply(peer, counted + 1, success=True, reset=False)
        # The library moves the next index back although more entries are in flight (hazard C).
        self.raft.set_next_index(peer, max(next_before, counted + 1))
        self.inflights.acknowledge(peer, index)

    def on_synced(self) -> None:
        """Count the acknowledgements that were waiting for the leader's own fsync."""
        if self.raft.role != "leader":
            self._deferred_acks.clear()
        for peer, index in list(self._deferred_acks.items()):
            self._on_acknowledged(peer, index)

    def has_whole_log(self, peer: str) -> bool:
        """Whether ``peer`` has acknowledged every entry, even one that is not on the leader's own disk yet."""
        return self._deferred_acks.get(peer, self.raft.match_index(peer)) == self.journal.last_index

    def on_snapshot_installed(self, peer: str, index: int) -> None:
        """Resume replication to ``peer`` after the snapshot that ends at ``index``."""
        if self.raft.role == "leader":
            self._on_acknowledged(peer, index)
            self.raft.set_next_index(peer, index + 1)

    def on_contact(self, peer: str) -> None:
        """Record a response from ``peer`` in this term, for the leader's quorum check."""
        self.raft.record_response(peer, self.clock())

    def forget_match(self, peer: str) -> None:
        """Reset the match index of ``peer``, which has lost its data. Committed entries stay committed."""
        self.raft.set_match_index(peer, 0)
        self._deferred_acks.pop(peer, None)
        self.inflights.forget(peer)
