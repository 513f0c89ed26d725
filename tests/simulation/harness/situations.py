"""Coverage probes: count the rare situations that the engine's guards exist for, without affecting the run.

Line coverage says little here, because a run reaches the engine's lines in its first second. What matters is whether,
for example, a vote was requested after a restart, or power was lost during a snapshot write. A situation that never
occurs is untested, so a long ``soak`` reports it and fails.
"""

from __future__ import annotations

from functools import partial

from artemis.commands import Proposal, decode_entry
from artemis.consensus.members import Configuration
from artemis.consensus.messages import (
    AppendEntries,
    AppendReply,
    Forward,
    Message,
    PreVoteRequest,
    SnapshotChunk,
    TermHint,
    TimeoutNow,
    VoteGranted,
    VoteRequest,
)
from artemis.consensus.status import Role
from tests.simulation.harness.cluster import Cluster, Machine
from tests.simulation.harness.invariants import Invariants, ObservedEngine
from tests.simulation.harness.scenario import Run

SITUATIONS = (
    # elections
    "pre-vote refused because a leader is heard",
    "vote refused because a leader is heard",
    "second vote of a term refused after a restart",
    "vote after a restart",
    "leader steps down without a majority",
    "leader deposed by a term hint",
    "leadership transferred",
    # logs
    "truncation with a conflict",
    "acknowledgement of another term ignored",
    "acknowledgement held for the leader's own disk",
    "append below the start of the log",
    "send window closed",
    "torn end cut at start",
    "promise lost with the power before it left",
    "power cut while the log is compacted",
    "disk fails and the node gives way",
    "disk works again and the node comes back",
    # snapshots
    "snapshot installed",
    "snapshot not newer than the state",
    "snapshot receiver ends in the middle",
    "snapshot transfer broken by a link",
    "snapshot transfer ended by a leader change",
    "power cut while a snapshot is written",
    "kill while a snapshot is written",
    # proposals
    "leader change with forwarded proposals in flight",
    "proposal re-sent after a link reset",
    "forward for another leadership dropped",
    "leader ends with proposals in its queue",
    "duplicate proposal skipped by the state machine",
    "proposal of an earlier start refused",
    "expired proposal refused",
    "repeated request answered with its first outcome",
    # reads and leases
    "read barrier restarted by a leader change",
    "read barrier restarted by a new link",
    "lease ended during a partition",
    "stall noticed, sockets read first",
    # membership
    "rejoined with a replaced disk",
    "rejoin interrupted",
    "older copy of the data refused",
    "new member gets its vote",
    "member removed",
    "removed member told",
    "configuration truncated",
    "name of a removed member used again",
    "member replaced by its next incarnation",
    "foreign node at a member's address",
)


LOOKED_AT = frozenset(
    (AppendEntries, AppendReply, Forward, PreVoteRequest, VoteRequest, TermHint, TimeoutNow, SnapshotChunk)
)


class WatchfulEngine(ObservedEngine):
    """An ``ObservedEngine`` that also counts the ``SITUATIONS`` it encounters."""

    _role_before: Role = "follower"
    _led_term = -1
    _told_in_term = -1
    _dropped_at_lsn = 0
    _rejoined = False
    _disk_failed = False

    def observe(self, watch: Invariants) -> None:
        super().observe(watch)
        journal, windows = self.journal, self.core.replication.inflights
        self._restarted = not journal.recovery.created
        if journal.recovery.cut_bytes:
            self._meet("torn end cut at start")
        admit, drop, reopen = windows.admit, journal.deleteEntriesTo, self.core.replication.on_synced
        forward, after_stall, disk_failed = (
            self.proposals.forward,
            self.timer.after_stall,
            self.outbox.drop,
        )
        send, apply = self.outbox.send, self.applier.apply
        change, truncate = self.membership.append, journal.configurations.truncate

        def watched_admit(peer: str, first_index: int, last_index: int, size: int) -> bool:
            admitted = admit(peer, first_index, last_index, size)
            if not admitted:
                self._meet("send window closed")
            return admitted

        def watched_drop(entryTo: int) -> None:
            drop(entryTo)
            self._dropped_at_lsn = journal.lsn

        def watched_synced() -> None:
            if self.core.replication._deferred_acks:
                self._meet("acknowledgement held for the leader's own disk")
            reopen()

        def watched_forward() -> None:
            before = self.proposals.pending._sent_to
            left = before is not None and self.outbox.links_up.get(before[1]) != before[2] and self._proposals_left()
            forward()
            after = self.proposals.pending._sent_to
            if left and before is not None and after is not None and before[:2] == after[:2] and before[2] != after[2]:
                self._meet("proposal re-sent after a link reset")

        def watched_stall() -> bool:
            before = self.timer.grace_until
            listens = after_stall()
            if self.timer.grace_until != before:
                self._meet("stall noticed, sockets read first")
            return listens

        def watched_disk() -> None:
            self._disk_failed = True
            self._meet("disk fails and the node gives way")
            disk_failed()

        def watched_send(peer: str, message: Message) -> None:
            if isinstance(message, VoteGranted) and self._restarted:
                self._meet("vote after a restart")
            send(peer, message)

        def watched_apply(index: int, payload: bytes) -> None:
            if payload and index > self.watch.highest_committed:  # each entry once, by its first applier
                entry = decode_entry(payload)
                for proposal in entry.proposals:
                    self._look_at_proposal(proposal, max(entry.clock_ms, self.state.registry.clock_ms))
            apply(index, payload)

        def watched_change(config: Configuration) -> None:
            before, size = self.core.voters, len(self.core.configuration.members)
            change(config)
            if self.core.voters < before and len(config.members) == size:
                self._meet("member replaced by its next incarnation")
            elif len(self.core.voters) != len(before):
                self._meet("member removed" if self.core.voters < before else "new member gets its vote")

        def watched_truncate(index: int) -> None:
            if journal.configurations.newest_index >= index:
                self._meet("configuration truncated")
            truncate(index)

        self.membership.append = watched_change  # type: ignore[method-assign]
        journal.configurations.truncate = watched_truncate  # type: ignore[method-assign]
        self.timer.after_stall = watched_stall  # type: ignore[method-assign]
        self.outbox.drop = watched_disk  # type: ignore[method-assign]
        self.outbox.send = watched_send
        self.applier.apply = watched_apply  # type: ignore[method-assign]
        windows.admit = watched_admit  # type: ignore[method-assign]
        journal.deleteEntriesTo = watched_drop  # type: ignore[method-assign]
        self.core.replication.on_synced = watched_synced  # type: ignore[method-assign]
        self.proposals.forward = watched_forward  # type: ignore[method-assign]

    def _meet(self, situation: str) -> None:
        self.watch.situations[situation] += 1

    # messages

    def on_message(self, peer: str, message: Message) -> None:
        if type(message) in LOOKED_AT and self.bootstrap.done and not self.timer.stopped:
            self._look_at(message)
        super().on_message(peer, message)

    def _look_at(self, message: Message) -> None:
        core = self.core
        match message:
            case AppendEntries(prev_index=prev_index, term=term):
                if term == core.term and prev_index < self.journal.first_index:
                    self._meet("append below the start of the log")
            case AppendReply(term=term):
                if term != core.term and core.role == "leader":
                    self._meet("acknowledgement of another term ignored")
            case Forward(term=term):
                if term != core.term or core.role != "leader":
                    self._meet("forward for another leadership dropped")
            case PreVoteRequest(term=term):
                if core.elections.has_live_leader and term >= core.term:
                    self._meet("pre-vote refused because a leader is heard")
            case VoteRequest(term=term, transfer=transfer):
                if core.elections.has_live_leader and not transfer:
                    self._meet("vote refused because a leader is heard")
                elif term == core.term and self._restarted and self.journal.getVotedForNodeId() is not None:
                    self._meet("second vote of a term refused after a restart")
            case TermHint(term=term):
                if core.role == "leader" and term > core.term:
                    self._meet("leader deposed by a term hint")
            case TimeoutNow(term=term):
                self._told_in_term = term
            case SnapshotChunk(index=index, index_term=term):
                if self.snapshots._has_entry(index, term):
                    self._meet("snapshot not newer than the state")
            case _:
                pass

    # leadership

    def _on_role(self, role: Role) -> None:
        if self.observed:
            term = self.core.term
            if role == "follower" and self._role_before == "leader" and term == self._led_term:
                self._meet("leader steps down without a majority")
            if role == "leader" and self._told_in_term == term - 1:
                self._meet("leadership transferred")
            if self._role_before == "leader" and any(feed.offset for feed in self.snapshots._transfers.values()):
                self._meet("snapshot transfer ended by a leader change")
            self._led_term = term if role == "leader" else -1
            self._role_before = role
        super()._on_role(role)

    def _notice_leadership(self) -> None:
        if self._reads_unanswered():
            self._meet("read barrier restarted by a leader change")
        handed = self.proposals.pending._sent_to
        if handed is not None and handed[1] != self.node_id and self._proposals_left():
            self._meet("leader change with forwarded proposals in flight")
        super()._notice_leadership()

    def _reads_unanswered(self) -> bool:
        return any(round_.index is None for round_ in self.reads.barriers._rounds.values())

    def _proposals_left(self) -> bool:
        return any(pending.sent for pending in self.proposals.pending._pending.values())

    # links, time, disks

    def on_connected(self, peer: str) -> None:
        if peer == self.core.leader_id and self._reads_unanswered():
            self._meet("read barrier restarted by a new link")
        super().on_connected(peer)

    def on_disconnected(self, peer: str) -> None:
        feed = self.snapshots._transfers.get(peer)
        if feed is not None and feed.offset:
            self._meet("snapshot transfer broken by a link")
        super().on_disconnected(peer)

    def _advance(self) -> None:
        super()._advance()
        if self._disk_failed and self.durability.healthy:
            self._disk_failed = False
            self._meet("disk works again and the node comes back")
        if self.bootstrap.rejoined and not self._rejoined and self.bootstrap.done:
            self._rejoined = True
            self._meet("rejoined with a replaced disk")

    # the state machine

    def _look_at_proposal(self, proposal: Proposal, clock_ms: int) -> None:
        session, request = self.state.registry.last_proposal(proposal.origin), proposal.request
        if session is not None and proposal.incarnation < session.incarnation:
            self._meet("proposal of an earlier start refused")
        elif session is not None and (proposal.incarnation, proposal.seq) <= (session.incarnation, session.seq):
            self._meet("duplicate proposal skipped by the state machine")
        elif request is not None and self.state.registry.outcome_of(request) is not None:
            self._meet("repeated request answered with its first outcome")
        elif clock_ms > proposal.expires_at_ms:
            self._meet("expired proposal refused")


def watch(run: Run) -> None:
    """Add the probes for situations that are visible only at cluster level. ``run`` must use ``WatchfulEngine``."""
    cluster = run.cluster
    cluster.on_ending.append(partial(_ending, cluster))
    cluster.watch.on_deleted.append(partial(_deleted, cluster))


def _ending(cluster: Cluster, machine: Machine, power: bool) -> None:
    engine, met = machine.engine, cluster.watch.situations
    if not isinstance(engine, WatchfulEngine) or engine.readiness.stopped is not None:
        return
    store, receiver = engine.snapshots.store, engine.snapshots.store._receiver
    if receiver is not None and receiver.next_offset > 0:
        met["snapshot receiver ends in the middle"] += 1
    if store.writing:
        met["power cut while a snapshot is written" if power else "kill while a snapshot is written"] += 1
    if power and engine._dropped_at_lsn > engine.journal.synced_lsn:
        met["power cut while the log is compacted"] += 1
    if power and len(engine.outbox):
        met["promise lost with the power before it left"] += 1
    if len(engine.proposals.batcher) and engine.core.role == "leader":
        met["leader ends with proposals in its queue"] += 1
    if engine.bootstrap.rejoin_from is not None and not engine.bootstrap.done:
        met["rejoin interrupted"] += 1


def _deleted(cluster: Cluster, element: str) -> None:
    if element.startswith("owner") and cluster.network.cuts:
        cluster.watch.situations["lease ended during a partition"] += 1


def met(run: Run) -> dict[str, int]:
    """Return how often each situation occurred in ``run``, including zero counts."""
    found = run.cluster.watch.situations
    found["truncation with a conflict"] = run.cluster.watch.truncations
    found["snapshot installed"] = run.cluster.watch.snapshots_installed
    unknown = set(found) - set(SITUATIONS)
    if unknown:
        raise KeyError(f"not listed: {', '.join(sorted(unknown))}")
    return {name: found[name] for name in SITUATIONS}
