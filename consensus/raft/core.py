"""PySyncObj behind guards: one node's Raft state.

Three parts handle the messages: ``elections``, ``following`` (this node and its leader) and ``replication`` (this node
as leader, and its followers). This file drives the library and overrides the methods that it calls.

Rules for changes in this package:

1. PySyncObj decides elections, log matching, commitment and the order of applying. Guards filter its input, rewrite its
   output, and stop the node if it cannot continue correctly. They add no second protocol.
2. Guards do no IO, do not wait, and know nothing of proposals and reads.
3. Each guard names the hazard that it prevents. ``DESIGN.md`` lists the letters.

Without guards the library truncates matching entries, accepts commit indexes that nothing verified, counts
acknowledgements of other terms, and lets a returning node depose a healthy leader. Each loses acknowledged writes or
availability, even with perfect disks.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from artemis.consensus.durability import Outbox
from artemis.consensus.members import MEMBERS, Members, founding
from artemis.consensus.messages import VoteGranted, VoteRequest
from artemis.consensus.raft.append_check import SafetyViolation
from artemis.consensus.raft.elections import Elections
from artemis.consensus.raft.following import Following
from artemis.consensus.raft.freshness import Freshness
from artemis.consensus.raft.replication import Replication
from artemis.consensus.raft.syncobj import Member, TypedSyncObj
from artemis.consensus.settings import Bounds, Timing
from artemis.consensus.status import UNKNOWN_US, Role
from artemis.consensus.storage.journal import Journal
from artemis.consensus.world import Clock

REGULAR = b"\x00"
NO_OP = b"\x01"
APPLY_ENTRY_BYTES = 256
"""Added to the size of each entry when ``Bounds.apply_bytes`` is counted: an entry without proposals is work too."""
APPLY_INSTANCE_BYTES = 128
"""Added for each instance that an entry ended or searched: about what a registration counts."""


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
        bounds: Bounds,
        freshness: Freshness,
        *,
        apply: Callable[[int, bytes], None],
        may_campaign: Callable[[], bool],
        on_role: Callable[[Role], None],
        send_snapshot: Callable[[str], None],
        on_members_committed: Callable[[], None] = lambda: None,
        work: Callable[[], int],
    ) -> None:
        """``members``: the founders, for a log that names no members.

        Callbacks connect the core to the engine.

        ``apply`` gets each committed entry as (index, payload). The payload is empty for a leader's no-op. If it
        raises, the node stops. ``may_campaign`` is False while this node must not lead. ``on_role`` gets each new role.
        ``send_snapshot`` gets a follower that needs entries which the log no longer holds. ``on_members_committed`` is
        called when a configuration may have been committed. ``work`` gives ``Registry.work``.
        """
        self.journal = journal
        self._founders = members
        self._outbox = outbox
        self._clock = clock
        self._timing = timing
        self._freshness = freshness
        self._apply = apply
        self._work = work
        self._may_campaign = may_campaign
        self._on_role = on_role
        self._send_snapshot = send_snapshot
        self._on_members_committed = on_members_committed
        self._majority_until = float("-inf")  # as leader: it has one until then at least
        self._elected_alone = False
        self._apply_bytes = bounds.apply_bytes
        self.elections = Elections(self, journal, outbox, clock, timing)
        self.following = Following(self, journal, outbox, clock, self.elections, freshness)
        self.replication = Replication(self, journal, outbox, clock, freshness, self._vouched_us, timing, bounds)
        super().__init__(node_id, journal, timing, bounds, self._outgoing)
        self.follow_log()

    # -- state -------------------------------------------------------------------------------------------------------

    @property
    def leader_ready(self) -> bool:
        """True if this node leads and has applied the first entry of its term. Only then does it know everything that
        was ever acknowledged (hazard G4)."""
        return self.role == "leader" and self._SyncObj__raftLastApplied >= self._SyncObj__noopIDx

    def age_us(self) -> int:
        """Upper bound for the age of the applied state in microseconds, proven by round trips, or ``UNKNOWN_US``.

        A leader vouches for its state only when it is ready. Before that it may lack entries of earlier leaders: after
        a restart it stands at its snapshot until its first entry is committed. What it proved as a follower remains
        true, also until the first round trip of its own term.
        """
        now = self._clock()
        return min(self._vouched_us(now), self._freshness.follower_age_us(now))

    def _vouched_us(self, now: float) -> int:
        """The age that a leader reports to its followers."""
        return self._freshness.leader_age_us(now) if self.leader_ready else UNKNOWN_US

    def _keep_proof(self) -> None:
        """Remember the proven age when a leadership ends. Else it is unknown until the next leader's first round
        trip."""
        if self.leader_ready and not self.behind:
            self._freshness.keep_proof()

    # -- driving -----------------------------------------------------------------------------------------------------

    @property
    def members(self) -> Members:
        """The configuration in force."""
        return self.journal.configurations.newest or self.founding

    @property
    def founding(self) -> Members:
        """The configuration of a log that names no members."""
        return founding(self.journal.founders or self._founders)

    @property
    def joined(self) -> bool:
        """True if this member takes part and did not found the cluster."""
        return bool(self.journal.founders) and self.node_id not in self.journal.founders

    def configurations_in_doubt(self) -> list[Members]:
        """The last committed configuration, and all later ones in the log."""
        return [members or self.founding for members in self.journal.configurations.since(self.commit_index)]

    def follow_log(self) -> None:
        """Another configuration is in force."""
        self.follow(self.members)
        self._majority_until = float("-inf")
        self._freshness.follow(self.voters - {self.node_id}, self.quorum - 1)
        self.replication.follow(self.peers())

    def restore(self, index: int) -> None:
        """Continue after entry ``index``, which a snapshot covers.

        The library's stored commit index is not used, because it may point beyond the log (hazards D7, H).
        """
        self._SyncObj__raftLastApplied = max(self.applied_index, index)
        self._SyncObj__raftCommitIndex = max(self.commit_index, index)
        self._on_members_committed()

    def recommit(self, index: int) -> None:
        """Apply the log up to entry ``index``, which was committed before this start. No leader can replace it then."""
        self._SyncObj__raftCommitIndex = max(self.commit_index, index)

    def tick(self) -> None:
        """Run the library: elections, commitment, applying, heartbeats. Raises what ``apply`` raises."""
        now = self._clock()
        if self.unfinished or now >= self.due_at(now):
            self._onTick(0.0)
            if self._elected_alone:
                self._elected_alone = False
                super()._SyncObj__onBecomeLeader()
            self.replication.rewind_closed_windows()
            self._freshness.on_applied(self._SyncObj__raftLastApplied)

    @property
    def behind(self) -> bool:
        """True if a committed entry is not applied yet."""
        return bool(self._SyncObj__raftCommitIndex > self._SyncObj__raftLastApplied)

    @property
    def unfinished(self) -> bool:
        """True if the next tick may commit or apply an entry."""
        return self.behind or (self.role == "leader" and self.journal.last_index > self._SyncObj__raftCommitIndex)

    def due_at(self, now: float) -> float:
        """When a tick is needed although nothing arrived, in monotonic seconds. The library checks these times in
        every tick. The leader's majority is computed from the answers so far; later answers only extend it."""
        second = self._SyncObj__startTime + self._SyncObj__numOneSecondDumps
        if self.role != "leader":
            return min(second, self._SyncObj__raftElectionDeadline) if self.has_vote else second
        if now >= self._majority_until:
            times = [at for node, at in self._SyncObj__lastResponseTime.items() if node.name in self.voters]
            answered = sorted(times, reverse=True)[: self.quorum - 1]
            fallback = self._timing.election_timeout_ms_min / 1000
            self._majority_until = answered[-1] + fallback if answered else float("inf")
        return min(second, self._SyncObj__newAppendEntriesTime, self._majority_until)

    def append(self, payload: bytes, kind: bytes = REGULAR) -> int:
        """As leader: append one entry and return its index.

        The library's queue of commands is not used. If the process stands still for a heartbeat period, it keeps the
        command until the next one comes, even into a later term.
        """
        if self.role != "leader":
            raise SafetyViolation(f"a {self.role} must not append an entry")
        self.journal.add(kind + payload, self.journal.last_index + 1, self.term)
        return self.journal.last_index

    def drop_prefix(self, index: int) -> None:
        """Delete entries below ``index``, which a snapshot covers."""
        self._SyncObj__deleteEntriesTo(index)

    def on_connected(self, peer: str) -> None:
        """The link to ``peer`` is up."""
        self._SyncObj__onNodeConnected(self._nodes[peer])
        self.replication.windows.forget(peer)

    def on_disconnected(self, peer: str) -> None:
        """The link to ``peer`` is down."""
        self._SyncObj__onNodeDisconnected(self._nodes[peer])
        self.replication.windows.forget(peer)

    # -- messages out ------------------------------------------------------------------------------------------------

    def _outgoing(self, node: Member, message: dict[str, Any]) -> None:
        """Translate a message of the library, and send it. Promises wait for the disk."""
        peer = node.name
        match message["type"]:
            case "append_entries" if "serialized" in message:
                self._send_snapshot(peer)
            case "append_entries":
                self.replication.send(peer, message)
            case "next_node_idx":
                self.following.answer(peer)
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
        """Called when the election deadline has passed: may this node start an election?"""
        return self._may_campaign() and self.elections.may_campaign()

    def _SyncObj__onBecomeLeader(self) -> None:
        """Delay the leadership of a lone member to the end of the tick. The rest of the tick would commit its first
        entry before it is on disk."""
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
        """Apply at most ``Bounds.apply_bytes``. A restarted node may have several 100,000 registrations to apply, and
        would read no messages for seconds. The engine steps again for the rest (``behind``)."""
        journal, room = self.journal, self._apply_bytes
        while room > 0 and self.behind:
            command = journal[self.applied_index + 1 - journal.first_index][0]
            self._SyncObj__doApplyCommand(command)
            self._SyncObj__raftLastApplied += 1
            room -= len(command) + APPLY_ENTRY_BYTES + self._work() * APPLY_INSTANCE_BYTES
        return False

    def _checkCommandsToApply(self) -> None:
        """Do nothing: the library looks for waiting commands in every tick, but there are none (``append``)."""

    def _SyncObj__getCurrentLogIndex(self) -> int:
        return self.journal.last_index

    def _SyncObj__tryLogCompaction(self) -> None:
        """Do nothing: ``snapshotting`` compacts the log. The library's way is not atomic (hazards D2, D6)."""

    def _SyncObj__setCurrentTerm(self, term: int, voted_for: str | None) -> None:
        if term != self.term:
            self._keep_proof()
            self._freshness.forget_leadership()
        super()._SyncObj__setCurrentTerm(term, voted_for)

    def _become(self, role: Role) -> None:
        self._keep_proof()
        super()._become(role)
        self._majority_until = float("-inf")
        self.elections.on_role(role)
        self.replication.clear()
        self._on_role(role)
