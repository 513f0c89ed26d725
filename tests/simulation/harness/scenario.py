"""A complete simulation run: run clients under faults, heal the cluster, wait for convergence, and check the result."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from unittest.mock import patch

from artemis.changes import Compacted
from artemis.traffic import sweep
from tests.simulation.harness import history as histories
from tests.simulation.harness.actions import Actions
from tests.simulation.harness.clients import SERVICES, Client, Door
from tests.simulation.harness.cluster import Cluster
from tests.simulation.harness.faults import Faults, Nemesis
from tests.simulation.harness.history import History, Operation
from tests.simulation.harness.invariants import ObservedEngine
from tests.simulation.harness.lease_owners import SERVICE as LEASED
from tests.simulation.harness.lease_owners import TTL_MS_MAX, LeaseOwner, LeaseReader
from tests.simulation.harness.linearizability import contradictions, uncertified
from tests.simulation.harness.operators import Operator, Visibility
from tests.simulation.harness.settings import Settings
from tests.simulation.harness.world import World

CALM_SECONDS_MAX = 90.0
"""Time allowed for all nodes to catch up once faults end. Redialing takes up to 1 s and an election 2 s. A 70 kB
snapshot takes 40 s with the smallest chunks on the slowest network.
"""

ENDING_SECONDS = 3.0
"""Time for faults in progress to finish: a leadership transfer takes up to 0.5 s, and the restart after it up to 2
s.
"""

POLL_S = 0.05
"""Polling interval while waiting for a condition."""

EXPIRY_SLACK = 1.5
"""Seconds past its TTL by which a healthy cluster must have removed a dead instance. The guarantee is one second."""


@dataclass(frozen=True, slots=True)
class Report:
    """Statistics of a run, which show whether it exercised enough to be meaningful."""

    digest: str
    seconds: float
    events: int
    messages: int
    terms: int
    committed: int
    restarts: int
    snapshots_installed: int
    truncations: int
    faults: dict[str, int]
    acknowledged: int
    linearizable_reads: int
    unknown: int

    def __str__(self) -> str:
        faults = " ".join(f"{kind}={count}" for kind, count in sorted(self.faults.items()))
        return (
            f"{self.seconds:.0f} s, {self.events} events, {self.messages} messages, {self.terms} leaderships,"
            f" {self.committed} entries, {self.restarts} restarts, {self.snapshots_installed} snapshots installed,"
            f" {self.truncations} truncations; {self.acknowledged} writes acknowledged, {self.unknown} unknown,"
            f" {self.linearizable_reads} linearizable reads; {faults or 'no faults'}; trace {self.digest}"
        )


class Run:
    """One simulation run. Call ``run``, or call ``start`` and ``finish`` with custom steps in between."""

    def __init__(
        self, seed: int | str, settings: Settings, engine_class: type[ObservedEngine] = ObservedEngine
    ) -> None:
        self.world = World(seed)
        self.settings = settings
        self.cluster = Cluster(self.world, settings, engine_class)
        self.door = Door(self.cluster)
        self.history = History()
        self.clients = [
            Client(f"c{number}", self.door, self.history, settings.think) for number in range(settings.clients)
        ]
        drift = None if "clock-rate" in settings.faults else settings.clock_drift
        self.cluster.watch.age_drift = drift
        self.owners = [LeaseOwner(f"owner{number}", self.door, drift) for number in range(settings.lease_owners)]
        self.cluster.watch.on_deleted.extend(owner.on_deleted for owner in self.owners)
        self.lease_reader = LeaseReader(self.door, self.owners, max(0.5, settings.think))
        self.operators = [Operator(str(number), self.door, settings.think) for number in range(settings.operators)]
        if self.operators:
            self.cluster.watch.on_state.append(Visibility(self.door).look)
        self._goal = 0
        self.undecided = 0
        """Number of services whose linearizability search hit its step limit."""
        self.actions = Actions(self.cluster)
        self.nemesis: Faults = Nemesis(
            self.actions, self.cluster, settings.faults, settings.fault_pause, settings.fault_length
        )

    def run(self, seconds: float) -> Report:
        """Run under faults for ``seconds``, then heal the cluster and run the final checks. Raises ``Violation``."""
        # So low that even a few instances are processed over several log entries.
        with patch.object(sweep, "SEARCHED_MAX", 4):
            self.start()
            self.world.run_for(seconds)
            self.finish()
        return self.report()

    def start(self) -> None:
        self.cluster.start_all()
        for client in self.clients:
            client.start()
        for owner in self.owners:
            owner.start()
        for operator in self.operators:
            operator.start()
        if self.owners:
            self.lease_reader.start()
        self.nemesis.start()

    def finish(self) -> None:
        """Stop faults and clients, wait for convergence, and run the final checks."""
        self.nemesis.stop()
        self.lease_reader.stop()
        for owner in self.owners:
            owner.stop()
        for operator in self.operators:
            operator.stop()
        for client in self.clients:
            client.stop()
        self.cluster.calm()
        self.world.run_for(ENDING_SECONDS)
        self._require(self._caught_up, "the nodes do not agree after all faults ended")
        self._require(lambda: all(client.idle for client in self.clients), "a request was never answered")
        if self.owners:
            self.world.run_for(TTL_MS_MAX / 1000 + EXPIRY_SLACK)
        for engine in self.cluster.engines():
            if engine.state.registry.service(LEASED) is not None:
                self._violate(f"{engine.node_id} still has instances whose owners died")
        self._read_everywhere()
        self._compare_states()
        self._applied_once()
        found = histories.check(self.history)
        found += self._unexplained()
        if not self.operators:  # the sequential specification does not model management commands
            found += uncertified(self.history, self.cluster.watch)
        if found:
            self._violate(histories.violations_text(found))

    def _unexplained(self) -> list[str]:
        """Return the violations found by the linearizability search, excluding searches that hit the step limit.

        The search has no practical cost bound. ``uncertified`` covers the undecided cases: a committed log that agrees
        with every response is itself a linearization.
        """
        found = contradictions(self.history)
        decided = [text for text in found if ": undecided after" not in text]
        self.undecided = len(found) - len(decided)
        return decided

    def report(self) -> Report:
        watch = self.cluster.watch
        writes = [operation for operation in self.history.operations if operation.kind in ("add", "remove")]
        return Report(
            digest=self.world.trace.digest,
            seconds=self.world.now,
            events=self.world.events,
            messages=self.cluster.network.messages,
            terms=len(watch.leaders),
            committed=watch.highest_committed,
            restarts=sum(machine.lives - 1 for machine in self.cluster.machines.values()),
            snapshots_installed=watch.snapshots_installed,
            truncations=watch.truncations,
            faults=dict(self.nemesis.done),
            acknowledged=sum(1 for operation in writes if operation.outcome == "ok"),
            linearizable_reads=self.history.ok("read"),
            unknown=sum(1 for operation in writes if operation.outcome == "info"),
        )

    def _read_everywhere(self) -> None:
        """Read every service on every node. Each read must succeed and include all acknowledged writes."""
        for name in self.cluster.members:
            reader = Client(f"last reader of {name}", self.door, self.history, 1.0, budgets_ms=(10_000,), home=name)
            reader.stop()
            for service in SERVICES:
                self._must_succeed(reader, reader.read(service, "read"))

    def _write_last(self) -> None:
        """Check that the cluster accepts writes again. This also advances the log, which is idle without leases."""
        writer = Client("last writer", self.door, self.history, 1.0, budgets_ms=(10_000,))
        writer.stop()
        self._must_succeed(writer, writer.add(SERVICES[0], 1))

    def _must_succeed(self, client: Client, operation: Operation) -> None:
        self._require(lambda: client.idle, f"{operation} was never answered")
        if operation.outcome != "ok":
            self._violate(f"{operation} failed on a cluster without faults")

    def _all_known(self) -> bool:
        """Return whether the configuration includes every expected member, and retry an addition that was lost."""
        leader = self.cluster.leader()
        engine = None if leader is None else self.cluster.engine(leader)
        if engine is None or not engine.core.leader_ready:
            return False
        known = engine.core.configuration
        self.cluster.end_stranded(engine.core.possible_configurations()[0].removed)
        waiting = {each.node_id for each in self.cluster.engines() if not each.bootstrap.done}
        wanted = [name for name in self.cluster.members if name in waiting or name not in known.removed]
        unknown = [name for name in wanted if known.find(name) is None]
        if unknown and engine.changes.idle:
            self.cluster.change_members("add", unknown[0])
        return not unknown

    def _caught_up(self) -> bool:
        """Whether all nodes agree on a leader and have applied its log as of when that agreement was first observed."""
        leader = self.cluster.agreed_leader() if self._all_known() else None
        if leader is None:
            self._goal = 0
            return False
        self._goal = self._goal or leader.journal.last_index
        return all(engine.core.applied_index >= self._goal for engine in self.cluster.engines())

    def _compare_states(self) -> None:
        """Check that all nodes have byte-identical state at the same index.

        The lease clock keeps changing the state, so it is captured as each node applies the next entries.
        """
        watch = self.cluster.watch
        leader = self.cluster.agreed_leader()
        watch.record_bytes_from = leader.journal.last_index + 1 if leader is not None else 0
        states = watch.state_bytes
        self._write_last()

        def compared() -> bool:
            return any(len(by_node) == len(self.cluster.members) for by_node in states.values())

        self._require(compared, "no entry was applied by all nodes")
        watch.record_bytes_from = None
        for index, by_node in states.items():
            if len(set(by_node.values())) > 1:
                self._violate(f"the nodes' states differ in their snapshot bytes at entry {index}")

    def _applied_once(self) -> None:
        """Check that no write was applied twice. Elements are unique, so any in-place update indicates a duplicate."""
        engine = self.cluster.engines()[0]
        changes = engine.state.registry.changes_since(0)
        if isinstance(changes, Compacted):
            changes = engine.state.registry.changes_since(changes.oldest)
        assert not isinstance(changes, Compacted)
        twice = [c.instance.instance_id for c in changes if c.type == "change" and c.instance.service_id in SERVICES]
        if twice:
            self._violate(f"applied more than once: {', '.join(twice[:5])}")

    def _require(self, condition: Callable[[], bool], otherwise: str) -> None:
        if not self.world.run_until_true(condition, CALM_SECONDS_MAX, POLL_S):
            self._violate(f"{otherwise} (waited {CALM_SECONDS_MAX:.0f} s)")

    def _violate(self, text: str) -> None:
        self.world.violate(text)
        self.world.run_for(0.001)
