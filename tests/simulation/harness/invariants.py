"""Safety invariants that must hold throughout a run, under any network, disk or clock fault.

Each is checked at the event that could break it: when an entry is appended or applied, when a vote or acknowledgement
is sent, and, for terms and indexes, after every event-loop iteration. Failures are reported to ``World.violate``.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field

from artemis import snapshot
from artemis.changes import Change, Compacted
from artemis.consensus.engine import Engine
from artemis.consensus.messages import AppendReply, LogEntry, Message, StateDigest, VoteGranted, VoteRequest
from artemis.consensus.status import Role
from artemis.consensus.storage.journal import Journal
from artemis.registry import Registry
from tests.simulation.harness.world import World

LEASE_STEP_MS_MAX = 500
LEASE_STAMP_ERROR_MS = 200

AGE_SLACK_US = 2_000
"""Tolerance of the staleness check. A loop iteration reads the clock several times, and a long one advances it."""


@dataclass(slots=True)
class _Memory:
    """The checker's record of one node, preserved across restarts."""

    engine: ObservedEngine | None = None
    term: int = 0
    """Highest term the node has sent to a peer. Terms are persisted before sending, so it must survive a restart."""
    acknowledged: tuple[int, int, int | None] = (0, 0, None)
    """(term, index, entry's term) of the latest entry that the node acknowledged to the leader of that term."""
    commit_index: int = 0
    applied_index: int = 0
    life_term: int = 0
    positions: tuple[object, ...] = ()
    """Term, indexes and journal position at the last loop iteration, used to skip checks when nothing changed."""
    dead_journal: Journal | None = None
    """The node's log when its process last exited. Entries up to ``synced_index`` are on its disk."""
    votes: dict[tuple[int, int], str] = field(default_factory=dict)
    burned_journals: tuple[Journal, ...] = ()
    """Logs on this machine's replaced disks. Acknowledgements sent before the replacement still count for a quorum."""


class Invariants:
    def __init__(self, world: World) -> None:
        self.world = world
        self.leaders: dict[int, str] = {}
        self.entries: dict[tuple[int, int], tuple[bytes, int]] = {}
        """(index, term) -> (bytes, term of the entry before it)."""
        self.committed: dict[int, tuple[int, bytes]] = {}
        """index -> (term, payload), as seen by the first node to apply the entry."""
        self.states: dict[int, tuple[int, int, int, int]] = {}
        """index -> (revision, lease clock, digest, leases held by protection) after it was applied."""
        self.record_bytes_from: int | None = None
        """When set, ``state_bytes`` records every node's full state after each entry from this index on."""
        self.state_bytes: dict[int, dict[str, bytes]] = {}
        """index -> node -> encoded state."""
        self.on_deleted: list[Callable[[str], None]] = []
        """Called with the id of each deleted instance, when the first node applies the deletion."""
        self.on_changed: list[Callable[[Change], None]] = []
        """Called with each registry change, when the first node applies it."""
        self.on_state: list[Callable[[str, Registry], None]] = []
        """Called with the node's name and registry for every state that a node reaches."""
        self.on_turn: list[Callable[[], None]] = []
        """Called after every event-loop iteration of any node."""
        self.may_have_dropped_forwards = False
        """Whether a leader kept its term through a long stall, and so may have dropped forwarded proposals
        (``Leadership.on_forward``).
        """
        self.situations: Counter[str] = Counter()
        """Coverage counters: how often each situation occurred in this run (see the ``situations`` module)."""
        self._revision = 0
        self.highest_committed = 0
        self._committed_in: dict[int, int] = {}
        """term -> the highest index that was first applied by a node in that term."""
        self.age_drift: float | None = None
        """Maximum deviation of clock rates from 1. None disables the staleness and lease clock checks."""
        self._had_grace = False
        self._lease_step = (0.0, 0)
        """(time, lease clock) when the last step of the lease clock was first applied anywhere."""
        self._first_applied_at: dict[int, float] = {}
        self.snapshots_installed = 0
        self.truncations = 0
        self.damaged: set[str] = set()
        """Nodes whose state was corrupted on purpose. Their states and the resulting digest mismatches are ignored."""
        self._nodes = defaultdict[str, _Memory](_Memory)

    # process lifecycle

    def started(self, engine: ObservedEngine) -> None:
        node = self._nodes[engine.node_id]
        node.engine, node.dead_journal = engine, None
        node.life_term, node.positions = engine.core.term, ()
        node.commit_index, node.applied_index = engine.core.commit_index, engine.core.applied_index
        name = engine.node_id
        if engine.core.term < node.term:
            self._violate(name, f"restarted in term {engine.core.term}, but it had told others of term {node.term}")
        journal = engine.journal
        for position in range(len(journal)):
            self._entry_known(name, journal, journal[position])
        self._watch_log(name, journal)
        if engine.state.registry.applied_index:
            self._state(name, engine.core.applied_index, engine.state.registry)
        self.after_turn(engine)

    def disk_replaced(self, name: str) -> None:
        """Reset the record of a node that lost its disk, and with it its log and anything it had received.

        Its votes for other nodes remain binding. Votes for itself are forgotten, since no other node counted them.
        """
        node = self._nodes[name]
        votes = {key: candidate for key, candidate in node.votes.items() if candidate != name}
        burned = () if node.dead_journal is None else (node.dead_journal,)
        self._nodes[name] = _Memory(votes=votes, burned_journals=(*node.burned_journals, *burned))

    def ended(self, name: str) -> None:
        node = self._nodes[name]
        if node.engine is not None:
            node.dead_journal = node.engine.journal
            node.engine = None

    # logs

    def _watch_log(self, name: str, journal: Journal) -> None:
        add, truncate = journal.add, journal.deleteEntriesFrom

        def watched_add(command: bytes, idx: int, term: int) -> None:
            add(command, idx, term)
            self._entry_known(name, journal, (command, idx, term))

        def watched_truncate(entryFrom: int) -> None:
            if entryFrom < len(journal):
                self.truncations += 1
                index = journal[entryFrom][1]
                committed = self.committed.get(index)
                if committed is not None and committed[0] == journal[entryFrom][2]:
                    self._violate(name, f"deletes the committed entry {index} of term {committed[0]} from its log")
            truncate(entryFrom)

        journal.add = watched_add  # type: ignore[method-assign]
        journal.deleteEntriesFrom = watched_truncate  # type: ignore[method-assign]

    def _entry_known(self, name: str, journal: Journal, entry: LogEntry) -> None:
        """Log matching: index and term determine the entry and the one before it, in any log at any time."""
        command, index, term = entry
        before = journal.term_at(index - 1)
        known = self.entries.get((index, term))
        if known is None:
            self.entries[(index, term)] = (command, -1 if before is None else before)
            return
        if known[0] != command:
            self._violate(name, f"entry {index} of term {term} differs from the one seen before")
        if before is not None and known[1] != before:
            if known[1] >= 0:
                self._violate(name, f"entry {index} of term {term} follows term {before}, elsewhere term {known[1]}")
            self.entries[(index, term)] = (command, before)

    # leadership

    def role_changed(self, engine: ObservedEngine, role: Role) -> None:
        name, term = engine.node_id, engine.core.term
        self.world.note(f"{name} {role} of term {term}")
        if role != "leader":
            return
        other = self.leaders.setdefault(term, name)
        if other != name:
            self._violate(name, f"leads term {term}, and so did {other}")
        # Leader completeness: the log holds everything committed in earlier terms. Later terms are excluded, because a
        # paused candidate may count its votes after a newer leader has committed more.
        top = max((index for earlier, index in self._committed_in.items() if earlier < term), default=0)
        if top and engine.core.applied_index < top:
            found = engine.journal.term_at(top)
            if found != self.committed[top][0]:
                self._violate(name, f"leads term {term} without the committed entry {top} (has term {found} there)")

    # votes and acknowledgements

    def sent(self, engine: ObservedEngine, peer: str, message: Message) -> None:
        node = self._nodes[engine.node_id]
        if isinstance(message, AppendReply | VoteGranted | VoteRequest):
            self._has_what_it_had(engine, peer)
        if isinstance(message, AppendReply):
            if message.success:
                self._acknowledged(engine, node, message.term, message.next_index - 1)
        elif isinstance(message, VoteGranted):
            self._voted(engine, node, message.term, peer)
        elif isinstance(message, VoteRequest):
            self._voted(engine, node, message.term, engine.node_id)
        elif isinstance(message, StateDigest) and message.index > engine.journal.synced_index:
            stored = engine.snapshots.store.latest  # an installed snapshot is durable before the journal is reset
            if stored is None or message.index > stored.index:
                self._violate(engine.node_id, f"reports entry {message.index}, which is not on its disk")

    def _has_what_it_had(self, engine: ObservedEngine, peer: str) -> None:
        """Check that a node sends no vote, vote request or append reply to a peer that knows its log was rolled
        back.
        """
        receiver = self._nodes[peer].engine
        had = 0 if receiver is None else receiver.rollback_detector.indexes.get(engine.node_id, 0)
        if had > engine.journal.last_index:
            last = engine.journal.last_index
            self._violate(engine.node_id, f"makes a promise to {peer}, which knows that it had entry {had}, not {last}")

    def _acknowledged(self, engine: ObservedEngine, node: _Memory, term: int, index: int) -> None:
        node.term = max(node.term, term)
        if term != engine.core.term:
            return  # the term changed while the reply waited for the disk, so the current leader does not rely on it
        known_term, known_index, _ = node.acknowledged
        if term > known_term or (term == known_term and index > known_index):
            journal = engine.journal
            if index > journal.last_index:
                self._violate(engine.node_id, f"acknowledges entry {index}, its log ends at {journal.last_index}")
            node.acknowledged = (term, index, journal.term_at(index))

    def _voted(self, engine: ObservedEngine, node: _Memory, term: int, candidate: str) -> None:
        node.term = max(node.term, term)
        voted = node.votes.setdefault((engine.identities.own(candidate).incarnation, term), candidate)
        if voted != candidate:
            self._violate(engine.node_id, f"votes for {candidate} in term {term} after voting for {voted}")

    # applying

    def applier(self, engine: ObservedEngine, index: int, payload: bytes) -> None:
        name, node = engine.node_id, self._nodes[engine.node_id]
        if index != node.applied_index + 1:
            self._violate(name, f"applies entry {index} after {node.applied_index}")
        node.applied_index = index
        term = engine.journal.term_at(index)
        if term is None:
            self._violate(name, f"applies entry {index}, which its log does not hold")
            return
        first = self.committed.setdefault(index, (term, payload))
        if first != (term, payload):
            self._violate(name, f"applies another entry {index} (term {term}, not {first[0]}) than the first applier")
        elif index > self.highest_committed:
            self.highest_committed = index
            self._committed_in[engine.core.term] = index
            self._first_applied_at[index] = self.world.now
            self._durable_on_a_quorum(engine, index, term)
        elif self.world.now < self._first_applied_at.get(index, 0.0):
            # The node recorded as first had run ahead in virtual time during a long callback.
            self._first_applied_at[index] = self.world.now

    def applied(self, engine: ObservedEngine, index: int) -> None:
        self._state(engine.node_id, index, engine.state.registry)
        if self.age_drift is not None and engine.state.registry.clock_ms >= self._lease_step[1]:
            self._lease_clock_moved(engine, index, self.age_drift)
        if engine.state.registry.revision > self._revision:
            self._tell_changes(engine.state.registry)
        if self.record_bytes_from is not None and index >= self.record_bytes_from:
            by_node = self.state_bytes.setdefault(index, {})
            by_node[engine.node_id] = b"".join(snapshot.encode(engine.state.registry.freeze()))

    def _lease_clock_moved(self, engine: ObservedEngine, index: int, drift: float) -> None:
        """Check that a lease clock step does not charge lease owners for time in which they could not renew.

        A step may cover the time since the previous step was committed, plus that commit's latency up to
        ``LEASE_STAMP_ERROR_MS``. It must never exceed ``LEASE_STEP_MS_MAX``.
        """
        (before, clock_ms), now = self._lease_step, self.world.now
        moved_ms = engine.state.registry.clock_ms - clock_ms
        if not moved_ms:
            # The node recorded as first may have run ahead in virtual time during a long callback.
            self._lease_step = (min(before, now), clock_ms)
            return
        # Use the time at which applying began: the entry was committed by then, however long it took to apply.
        self._lease_step = (self._first_applied_at.get(index, now), engine.state.registry.clock_ms)
        most_ms = min(LEASE_STEP_MS_MAX, (now - before) * 1000 * (1 + drift) + LEASE_STAMP_ERROR_MS + 2)
        # A slow quorum has an expiry grace period. A step may then also cover commit latency, up to that period.
        grace_ms = engine.state.registry.grace_ms
        if grace_ms or self._had_grace:
            most_ms = LEASE_STEP_MS_MAX + grace_ms
        self._had_grace = grace_ms > 0
        if moved_ms > most_ms:
            self._violate(engine.node_id, f"moves the lease clock by {moved_ms} ms, at most {most_ms:.0f} are allowed")

    def installed(self, engine: ObservedEngine, index: int) -> None:
        node = self._nodes[engine.node_id]
        if node.engine is not engine:
            return  # startup recovery: ``started`` checks the resulting state
        self.snapshots_installed += 1
        self.world.note(f"{engine.node_id} installs a snapshot up to {index}")
        if index <= node.applied_index:
            self._violate(engine.node_id, f"goes back from entry {node.applied_index} to a snapshot at {index}")
        node.applied_index = index
        self._state(engine.node_id, index, engine.state.registry)

    def _state(self, name: str, index: int, registry: Registry) -> None:
        """State-machine safety: one state per index."""
        if name in self.damaged:
            return
        state = (registry.revision, registry.clock_ms, registry.digest, registry.held(None))
        first = self.states.setdefault(index, state)
        if first != state:
            self._violate(name, f"is in state {state} at entry {index}, another node was in {first}")
        for look in self.on_state:
            look(name, registry)

    def _tell_changes(self, registry: Registry) -> None:
        """Notify observers of new registry changes. Called only for the first node to apply them, so once per
        change.
        """
        changes = registry.changes_since(self._revision)
        self._revision = registry.revision
        if not isinstance(changes, Compacted):
            for change in changes:
                for observer in self.on_changed:
                    observer(change)
                if change.type == "delete":
                    for told in self.on_deleted:
                        told(change.instance.instance_id)

    def _durable_on_a_quorum(self, engine: ObservedEngine, index: int, term: int) -> None:
        """Check that an entry is durable on a quorum of a configuration that was in effect when it was committed.

        Configurations are collected from all running nodes, because a follower may not have the relevant one yet.
        """
        holders = {member for member, node in self._nodes.items() if self._on_disk(node, index, term)}
        logs = [node.engine or engine for node in self._nodes.values()]
        known = {members for log in logs for members in log.journal.configurations.since(index)}
        for members in known:
            voters = (members or engine.core.founding).voters
            if len(holders & voters) > len(voters) // 2:
                return
        text = f"applies entry {index} of term {term}, which is on the disks of {sorted(holders)} only"
        self._violate(engine.node_id, text)

    @staticmethod
    def _on_disk(node: _Memory, index: int, term: int) -> bool:
        journals = (node.dead_journal if node.engine is None else node.engine.journal, *node.burned_journals)
        return any(journal is not None and Invariants._holds(journal, index, term) for journal in journals)

    @staticmethod
    def _holds(journal: Journal, index: int, term: int) -> bool:
        if journal.first_index > index:
            return True  # compacted into a snapshot, which was durable before the log was trimmed
        return journal.synced_index >= index and journal.term_at(index) == term

    # after every event-loop iteration

    def after_turn(self, engine: ObservedEngine) -> None:
        core, name = engine.core, engine.node_id
        node = self._nodes[name]
        term, commit_index, applied_index = core.term, core.commit_index, core.applied_index
        positions = (term, commit_index, applied_index, engine.journal.lsn, node.acknowledged)
        if positions != node.positions:
            node.positions = positions
            self._positions(engine, node, term, commit_index, applied_index)
        if self.age_drift is not None and applied_index < self.highest_committed:
            self._age(engine, applied_index, self.age_drift)
        if core.role == "leader" and engine.leadership.was_busy:
            self.may_have_dropped_forwards = True
        differs = engine.digests.reason()
        if differs is not None and not self.damaged:
            self._violate(name, f"calls its state wrong, which nobody damaged: {differs}")
        for look in self.on_turn:
            look()

    def _positions(
        self, engine: ObservedEngine, node: _Memory, term: int, commit_index: int, applied_index: int
    ) -> None:
        name = engine.node_id
        if term < node.life_term or commit_index < node.commit_index:
            self._violate(name, f"goes back from term {node.life_term}, commit {node.commit_index}")
        if applied_index > commit_index:
            self._violate(name, f"applied {applied_index}, committed {commit_index}")
        node.life_term, node.commit_index = term, commit_index
        acked_term, acked_index, entry_term = node.acknowledged
        if acked_term == term and acked_index >= engine.journal.first_index:
            found = engine.journal.term_at(acked_index)
            if found != entry_term and entry_term is not None:
                self._violate(name, f"acknowledged entry {acked_index} in this term {term} and lacks it (has {found})")

    def _age(self, engine: ObservedEngine, applied_index: int, drift: float) -> None:
        """Check that a lagging node reports a staleness of at least the time since its next entry was first applied."""
        since = self._first_applied_at.get(applied_index + 1)
        if since is None:
            return  # no apply time is known: the first node to pass that entry did so by installing a snapshot
        lacking_us = (self.world.now - since) * 1e6
        if engine.core.age_us() < lacking_us * (1 - 3 * drift) - AGE_SLACK_US:
            age_ms = engine.core.age_us() // 1000
            self._violate(engine.node_id, f"says it is {age_ms} ms old, and lacks an entry for {lacking_us / 1000:.0f}")

    def _violate(self, name: str, text: str) -> None:
        self.world.violate(f"{name} {text}")


class ObservedEngine(Engine):
    """The production engine, with hooks that report its actions to ``Invariants`` without changing its behavior."""

    watch: Invariants
    observed = False

    def observe(self, watch: Invariants) -> None:
        self.watch = watch
        self.observed = True
        send, apply, replace = self.outbox.send, self.applier.apply, self.applier.replace

        def watched_send(peer: str, message: Message) -> None:
            watch.sent(self, peer, message)
            send(peer, message)

        def watched_apply(index: int, payload: bytes) -> None:
            watch.applier(self, index, payload)
            apply(index, payload)
            watch.applied(self, index)

        def watched_replace(registry: Registry, index: int) -> None:
            replace(registry, index)
            watch.installed(self, index)

        self.outbox.send = watched_send
        self.applier.apply = watched_apply  # type: ignore[method-assign]
        self.snapshots.replace_state = watched_replace

    def _on_role(self, role: Role) -> None:
        super()._on_role(role)
        if self.observed:
            self.watch.role_changed(self, role)

    def on_read_finished(self) -> None:
        super().on_read_finished()
        if self.observed and not self.timer.woken:
            self.watch.after_turn(self)  # no ``_advance`` follows, so the iteration ends here

    def _advance(self) -> None:
        super()._advance()
        self.watch.after_turn(self)
