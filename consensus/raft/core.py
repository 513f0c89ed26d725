"""One node's Raft state: drives PySyncObj and overrides the methods that it calls.

Incoming messages pass through ``elections``, ``follower`` (messages from the leader) or ``replication`` (replies from
followers) before the library sees them.

Rules for changes in this package:

1. PySyncObj holds the term, the role and the indexes, casts and counts votes, and advances the leader's commit index.
   Log matching (``append_check``) and the apply loop are ours. Guards filter the library's input, rewrite its output,
   and stop the node if it cannot continue safely.
2. Guards do no IO, never wait, and know nothing of proposals and reads.
3. Each guard names the hazard that it prevents. ``DESIGN.md`` lists the letters.

Without guards the library truncates matching entries, accepts unverified commit indexes, counts acknowledgements from
other terms, and lets a returning node depose a healthy leader. Each of these loses acknowledged writes or availability,
even with perfect disks.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from artemis.consensus.durability import Outbox
from artemis.consensus.environment import Clock
from artemis.consensus.members import MEMBERS, Configuration, initial_configuration
from artemis.consensus.messages import VoteGranted, VoteRequest
from artemis.consensus.raft.append_check import SafetyViolation
from artemis.consensus.raft.elections import Elections
from artemis.consensus.raft.follower import Follower
from artemis.consensus.raft.replication import Replication
from artemis.consensus.raft.staleness import StalenessBound
from artemis.consensus.raft.syncobj import PeerNode, TypedSyncObj
from artemis.consensus.settings import Limits, Timing
from artemis.consensus.status import UNKNOWN_US, Role
from artemis.consensus.storage.formats import NO_OP, REGULAR
from artemis.consensus.storage.journal import Journal

APPLY_ENTRY_BYTES = 256
"""Fixed cost of an entry, counted against ``Limits.apply_bytes``: even an empty entry takes time to apply."""
APPLY_INSTANCE_BYTES = 128
"""Cost of each instance that an entry removed or scanned: about the size of a registration."""


class RaftCore(TypedSyncObj):
    """One node's Raft state. All calls come from the engine's thread."""

    def __init__(
        self,
        node_id: str,
        members: tuple[str, ...],
        journal: Journal,
        outbox: Outbox,
        clock: Clock,
        timing: Timing,
        limits: Limits,
        staleness: StalenessBound,
        *,
        apply: Callable[[int, bytes], None],
        may_campaign: Callable[[], bool],
        on_role: Callable[[Role], None],
        send_snapshot: Callable[[str], None],
        on_members_committed: Callable[[], None] = lambda: None,
        on_committed: Callable[[], None] = lambda: None,
        before_large_entry: Callable[[], None] = lambda: None,
        is_sync_late: Callable[[], bool] = lambda: False,
        work: Callable[[], int],
    ) -> None:
        """``members`` are the bootstrap members, used while the log has no configuration entry.

        ``apply`` gets each committed entry as (index, payload). The payload is empty for a leader's no-op. If it
        raises, the node stops. ``may_campaign`` is False while this node must not lead. ``on_role`` gets each new role.
        ``send_snapshot`` gets a follower that needs entries which the log no longer holds. ``on_members_committed`` is
        called when a configuration may have been committed. ``on_committed`` is called before committed entries are
        applied, and ``before_large_entry`` before each entry that may be slow to apply. ``is_sync_late`` returns
        whether a slow fsync is delaying replies. ``work`` returns how many instances the last entry removed or scanned.
        """
        self.journal = journal
        self._founders = members
        self._outbox = outbox
        self._clock = clock
        self._timing = timing
        self._staleness = staleness
        self._apply = apply
        self._work = work
        self._may_campaign = may_campaign
        self._on_role = on_role
        self._send_snapshot = send_snapshot
        self._on_members_committed = on_members_committed
        self._quorum_until = float("-inf")  # a leader has a quorum at least until then
        self._followers_busy_until = float("-inf")
        self._on_committed = on_committed
        self._before_large_entry = before_large_entry
        self._large_bytes = limits.large_bytes
        self._elected_alone = False
        self._apply_bytes = limits.apply_bytes
        self.elections = Elections(self, journal, outbox, clock, timing)
        self.follower = Follower(self, journal, outbox, clock, self.elections, staleness, is_sync_late)
        self.replication = Replication(self, journal, outbox, clock, staleness, self._leader_age_us, timing, limits)
        super().__init__(node_id, journal, timing, limits, self._outgoing)
        self.apply_configuration()

    # -- state -------------------------------------------------------------------------------------------------------

    @property
    def leader_ready(self) -> bool:
        """Whether this node is the leader and has applied the first entry of its term. Only then does its state include
        every acknowledged write (hazard G4)."""
        return self.role == "leader" and self._SyncObj__raftLastApplied >= self._SyncObj__noopIDx

    def age_us(self) -> int:
        """Return an upper bound on the staleness of the applied state in microseconds, or ``UNKNOWN_US``.

        A leader's own bound counts only once it is ready. Before that it may lack entries of earlier leaders: after a
        restart it stays at its snapshot until its first entry commits. The bound that it established as a follower
        remains valid.
        """
        now = self._clock()
        return min(self._leader_age_us(now), self._staleness.follower_age_us(now))

    def _leader_age_us(self, now: float) -> int:
        """Return the staleness bound that a leader reports to its followers."""
        return self._staleness.leader_age_us(now) if self.leader_ready else UNKNOWN_US

    def _retain_leader_bound(self) -> None:
        """Retain the leader's staleness bound as its leadership ends. Otherwise the bound would be unknown until the
        next leader's first round trip."""
        if self.leader_ready and not self.behind:
            self._staleness.retain_leader_bound()

    # -- driving -----------------------------------------------------------------------------------------------------

    @property
    def configuration(self) -> Configuration:
        """The active cluster configuration: the newest one in the log, committed or not."""
        return self.journal.configurations.newest or self.founding

    @property
    def founding(self) -> Configuration:
        """The bootstrap configuration, which applies while the log has no configuration entry."""
        return initial_configuration(self.journal.founders or self._founders)

    @property
    def joined(self) -> bool:
        """Whether this node was added to the cluster after bootstrap."""
        return bool(self.journal.founders) and self.node_id not in self.journal.founders

    def possible_configurations(self) -> list[Configuration]:
        """Return the last committed configuration and all later ones in the log."""
        return [members or self.founding for members in self.journal.configurations.since(self.commit_index)]

    def apply_configuration(self) -> None:
        """Apply the active configuration to the library, the staleness bound and replication."""
        self.set_members(self.configuration)
        self._quorum_until = float("-inf")
        self._staleness.set_members(self.voters - {self.node_id}, self.quorum - 1)
        self.replication.set_members(self.peers())

    def restore(self, index: int) -> None:
        """Continue after entry ``index``, which a snapshot covers.

        The library's stored commit index is not used, because it may point beyond the log (hazards D7, H).
        """
        self._SyncObj__raftLastApplied = max(self.applied_index, index)
        self._SyncObj__raftCommitIndex = max(self.commit_index, index)
        self._on_members_committed()

    def recommit(self, index: int) -> None:
        """Restore the commit index from before a restart, so that no leader can overwrite entries up to ``index``."""
        self._SyncObj__raftCommitIndex = max(self.commit_index, index)

    def tick(self) -> None:
        """Run the library: elections, commitment, applying, heartbeats. Raises what ``apply`` raises."""
        now = self._clock()
        self.elections.begin_transfer()
        if self.unfinished or now >= self.due_at(now):
            # After a stall, the library would call the journal's one-second timer once per missed second, in quick
            # succession, and the journal would wrongly conclude that it is idle. So skip the missed seconds.
            self._SyncObj__startTime = max(self._SyncObj__startTime, now - self._SyncObj__numOneSecondDumps - 0.1)
            is_waiting = now < self._followers_busy_until
            self.set_quorum_timeout(float("inf") if is_waiting else self.elections.timeout)
            self._onTick(0.0)
            if self._elected_alone:
                self._elected_alone = False
                super()._SyncObj__onBecomeLeader()
            self.replication.rewind_closed_windows()
            self._staleness.on_applied(self._SyncObj__raftLastApplied)

    def set_timeout_extension(self, timeout_extension: float) -> None:
        """Lengthen the election timeouts and the quorum timeout by ``timeout_extension`` seconds."""
        if timeout_extension != self.elections.timeout_extension:
            self.elections.set_timeout_extension(timeout_extension)
            self._quorum_until = float("-inf")

    def on_stalled(self) -> None:
        """As leader, send the overdue heartbeat at once, and give the followers time to respond to it."""
        if self.role == "leader" and self._clock() > self._SyncObj__newAppendEntriesTime:
            self.send_append_entries()
            self.replication.rewind_closed_windows()
            self._followers_busy_until = self._clock() + 2 * self._timing.heartbeat_ms / 1000

    @property
    def behind(self) -> bool:
        """Whether a committed entry is still to be applied."""
        return self._SyncObj__raftCommitIndex > self._SyncObj__raftLastApplied

    @property
    def unfinished(self) -> bool:
        """True if the next tick may commit or apply an entry."""
        commit_index = self._SyncObj__raftCommitIndex
        if commit_index > self._SyncObj__raftLastApplied:
            return True
        if self.role != "leader" or self.journal.last_index <= commit_index:
            return False
        # One acknowledgement is enough here, because this check only avoids needless ticks. The library decides whether
        # there is a quorum.
        for node in self._SyncObj__otherNodes:
            if self._SyncObj__raftMatchIndex[node] > commit_index:
                return True
        return not self._SyncObj__otherNodes

    def due_at(self, now: float) -> float:
        """Return the monotonic time at which a tick is needed even if no message arrives.

        These are the deadlines that the library checks in each tick. The leader's quorum deadline is cached, because
        later responses can only extend it.
        """
        second = self._SyncObj__startTime + self._SyncObj__numOneSecondDumps
        if self.role != "leader":
            return min(second, self._SyncObj__raftElectionDeadline) if self.has_vote else second
        if now >= self._quorum_until:
            times = [at for node, at in self._SyncObj__lastResponseTime.items() if node.name in self.voters]
            answered = sorted(times, reverse=True)[: self.quorum - 1]
            fallback = self.elections.timeout
            self._quorum_until = answered[-1] + fallback if answered else float("inf")
        return min(second, self._SyncObj__newAppendEntriesTime, max(self._quorum_until, self._followers_busy_until))

    def append(self, payload: bytes, kind: bytes = REGULAR) -> int:
        """Append one entry as leader and return its index.

        This bypasses the library's command queue. If the process stalls for a heartbeat period, that queue holds a
        command until the next one arrives, even into a later term.
        """
        if self.role != "leader":
            raise SafetyViolation(f"a {self.role} must not append an entry")
        self.journal.add(kind + payload, self.journal.last_index + 1, self.term)
        return self.journal.last_index

    def drop_prefix(self, index: int) -> None:
        """Delete entries below ``index``, which a snapshot covers."""
        self._SyncObj__deleteEntriesTo(index)

    def on_connected(self, peer: str) -> None:
        self._SyncObj__onNodeConnected(self._nodes[peer])
        self.replication.inflights.forget(peer)

    def on_disconnected(self, peer: str) -> None:
        self._SyncObj__onNodeDisconnected(self._nodes[peer])
        self.replication.inflights.forget(peer)

    # -- messages out ------------------------------------------------------------------------------------------------

    def _outgoing(self, node: PeerNode, message: dict[str, Any]) -> None:
        """Translate a message from the library and send it. Votes and acknowledgements wait for fsync."""
        peer = node.name
        match message["type"]:
            case "append_entries" if "serialized" in message:
                self._send_snapshot(peer)
            case "append_entries":
                self.replication.send(peer, message)
            case "next_node_idx":
                self.follower.send_reply(peer)
            case "request_vote":
                request = VoteRequest(
                    message["term"], message["last_log_index"], message["last_log_term"], self.elections.transfer
                )
                self._outbox.send_when_durable(peer, request)
            case "response_vote":
                self._outbox.send_when_durable(peer, VoteGranted(message["term"]))
            case other:
                raise SafetyViolation(f"the core wants to send {other!r}, which has no place in this protocol")

    # -- overridden methods of PySyncObj -----------------------------------------------------------------------------

    def _SyncObj__connectedToAnyone(self) -> bool:
        """Decide whether to start an election. The library calls this once the election deadline has passed."""
        return self._may_campaign() and self.elections.may_campaign()

    def _SyncObj__onBecomeLeader(self) -> None:
        """In a single-node cluster, defer becoming leader to the end of the tick. The rest of the tick would commit the
        no-op entry before it is on disk."""
        if self.alone:
            self._elected_alone = True
        else:
            super()._SyncObj__onBecomeLeader()

    def _SyncObj__doApplyCommand(self, command: bytes) -> None:
        """Apply one entry. The library would unpickle it, and swallow or repeat errors (hazards F1, F3, K)."""
        kind = command[:1]
        if kind not in (REGULAR, NO_OP, MEMBERS):
            raise SafetyViolation(f"entry {self.applied_index + 1} has the foreign command type {kind.hex()}")
        self._apply(self.applied_index + 1, command[1:] if kind == REGULAR else b"")
        if kind == MEMBERS:
            self._on_members_committed()

    def _SyncObj__applyLogEntries(self) -> bool:
        """Apply committed entries, at most ``Limits.apply_bytes`` per call.

        A restarted node may have hundreds of thousands of registrations to apply, and would otherwise read no messages
        for seconds. The engine calls again while ``behind`` is true.
        """
        journal, room = self.journal, self._apply_bytes
        if self.behind:
            self._on_committed()
        while room > 0 and self.behind:
            command = journal[self.applied_index + 1 - journal.first_index][0]
            if len(command) >= self._large_bytes:
                self._before_large_entry()
            self._SyncObj__doApplyCommand(command)
            self._SyncObj__raftLastApplied += 1
            room -= len(command) + APPLY_ENTRY_BYTES + self._work() * APPLY_INSTANCE_BYTES
        return False

    def _checkCommandsToApply(self) -> None:
        """Do nothing: ``append`` bypasses the library's command queue, so it is always empty."""

    def _SyncObj__getCurrentLogIndex(self) -> int:
        return self.journal.last_index

    def _SyncObj__getPrevLogIndexTerm(self, next_index: int) -> tuple[int | None, int | None]:
        """Return the index and term of the entry before ``next_index``, without the library's copy of a slice."""
        term = self.journal.term_at(next_index - 1)
        return (None, None) if term is None else (next_index - 1, term)

    def _SyncObj__tryLogCompaction(self) -> None:
        """Do nothing: ``snapshotting`` compacts the log. The library's way is not atomic (hazards D2, D6)."""

    def _SyncObj__setCurrentTerm(self, term: int, voted_for: str | None) -> None:
        if term != self.term:
            self._retain_leader_bound()
            self._staleness.on_new_term()
        super()._SyncObj__setCurrentTerm(term, voted_for)

    def _become(self, role: Role) -> None:
        self._retain_leader_bound()
        super()._become(role)
        self._quorum_until = self._followers_busy_until = float("-inf")
        self.elections.on_role(role)
        self.replication.clear()
        self._on_role(role)
