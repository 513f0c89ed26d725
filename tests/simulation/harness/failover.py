"""Checks that after any faults and a quiet period, failover works as quickly as in a fresh cluster.

Faults can leave state behind, such as an inflated timeout. The safety checks miss this, because a request that times
out breaks no invariant. The final checks of a run miss it too, because they never replace the leader.
"""

from __future__ import annotations

from functools import partial
from random import Random

from artemis.consensus.durability import RECENT_SYNCS_S
from artemis.consensus.settings import Limits, Timing
from artemis.outcomes import Refused
from tests.simulation.harness.actions import Actions
from tests.simulation.harness.clients import FOREVER_MS, register
from tests.simulation.harness.cluster import Cluster, Machine
from tests.simulation.harness.directed import SERVICE, engine_of, leader_of
from tests.simulation.harness.faults import Nemesis
from tests.simulation.harness.scenario import Report, Run
from tests.simulation.harness.settings import FAULT_KINDS, Settings, log_uniform

FAILOVERS = ("kill", "stop", "transfer")

QUIET_SECONDS = RECENT_SYNCS_S
"""Length of the quiet period: the longest time for which a node should remember a latency measurement."""

TIMEOUT_MS = 8_000

SERVE_SECONDS = 0.4
"""Time allowed to elect a leader and serve the waiting requests. It is shorter than the election timeout, so a
leadership transfer that waits for that timeout fails the check.
"""

ELECTIONS_MAX = 3
"""Number of election rounds that the time limit allows for, because votes can split even in a fresh cluster."""


def check_failover(cluster: Cluster, kind: str) -> None:
    """Replace the leader while a write and a read wait at every survivor. Raises ``Violation`` if one fails or is late.

    ``kind`` is one of ``FAILOVERS``. The time limits are those of a fresh cluster with fast disks and links.
    """
    world = cluster.world
    leader = leader_of(cluster)
    term = engine_of(cluster, leader).core.term
    started = world.now
    if kind == "kill":
        cluster.kill(leader)
    else:
        cluster.resign(leader, stop=kind == "stop")

    survivors = [name for name in cluster.members if name != leader or kind == "transfer"]
    completed: list[str] = []

    def complete(request: str, outcome: object) -> None:
        completed.append(request)
        if isinstance(outcome, Exception | Refused):
            world.violate(f"failover ({kind} {leader}): the {request} failed: {outcome}")

    for name in survivors:
        engine = engine_of(cluster, name)
        command = register(SERVICE, (f"{name}-{term}",), FOREVER_MS)
        engine.proposals.propose(command, None, TIMEOUT_MS, partial(complete, f"write at {name}"))
        engine.reads.barrier(TIMEOUT_MS, partial(complete, f"read at {name}"))
    world.run_until_true(lambda: len(completed) == 2 * len(survivors), within=TIMEOUT_MS / 1000 + 1)

    seconds = world.now - started
    elections = max(engine.core.term for engine in cluster.engines()) - term
    limit = SERVE_SECONDS
    if kind == "kill":
        limit += min(elections, ELECTIONS_MAX) * cluster.settings.timing.election_timeout_ms_max / 1000
    if seconds > limit:
        world.violate(f"failover ({kind} {leader}): took {seconds:.2f} s, but at most {limit:.2f} s in a fresh cluster")
    world.run_for(0)


class StallingNemesis(Nemesis):
    """A nemesis that also injects long stalls: repeated process pauses, and log entries that are slow to apply."""

    def __init__(self, actions: Actions, cluster: Cluster) -> None:
        settings = cluster.settings
        super().__init__(actions, cluster, settings.faults, settings.fault_pause, settings.fault_length)
        self._faults["pauses"] = self._pauses
        self._faults["slow-entry"] = self._slow_entry
        self._next_entry_seconds: dict[str, float] = {}
        cluster.on_booted.append(self._delay_entries)

    def stop(self) -> None:
        super().stop()
        self._next_entry_seconds.clear()

    def _pauses(self) -> None:
        """Pause some members, or all, several times in a row."""
        rng, members = self._rng, self._cluster.members
        victims = rng.sample(members, rng.randint(1, len(members)))
        delay = 0.0
        for _ in range(rng.randint(2, 5)):
            seconds = rng.uniform(0.2, 2.0)
            for name in victims:
                self._world.after(delay, partial(self._pause_for, name, seconds))
            delay += seconds + log_uniform(rng, 0.02, 0.5)

    def _pause_for(self, name: str, seconds: float) -> None:
        if not self._stopped:
            self._actions.do("pause", node=name)
            self._actions.later(seconds, "resume", node=name)

    def _slow_entry(self) -> None:
        """Make the next entry slow to apply on every member, on some up to twice as slow as on others."""
        seconds = self._rng.uniform(0.2, 2.5)
        self._world.note(f"the next entry takes up to {seconds:.3f} s")
        self._next_entry_seconds = {name: seconds * self._rng.uniform(0.5, 1) for name in self._cluster.members}

    def _delay_entries(self, machine: Machine) -> None:
        def delay(_index: int, payload: bytes | None) -> None:
            if payload is not None and machine.name in self._next_entry_seconds:
                machine.engine.applier.before_fan_out()  # as the applier does before an entry with many changes
                self._world.now += self._next_entry_seconds.pop(machine.name)

        machine.engine.applier.copies.append(delay)


def _draw_settings(rng: Random, members: int) -> Settings:
    """Draw settings with few fault kinds. With many, restarts would erase the in-memory effects of other faults."""
    kinds = rng.sample(FAULT_KINDS, rng.randint(1, 4))
    if "members" in kinds:
        # Together with membership changes, the loss of synced data exceeds what Raft tolerates.
        kinds = [kind for kind in kinds if kind not in ("replace-disk", "older-copy")]
    kinds += [kind for kind in ("pauses", "slow-entry") if rng.random() < 0.4]
    return Settings(
        members=members,
        timing=Timing(promotion_ms=1_000),
        limits=Limits(snapshot_log_entries=60, snapshot_trailing_entries=20),
        clients=2,
        lease_owners=0,
        think=0.5,
        faults=tuple(kinds),
        fault_pause=log_uniform(rng, 0.5, 2.0),
        fault_length=log_uniform(rng, 0.3, 3.0),
    )


class FailoverRun(Run):
    """A run under generated faults, followed by a quiet period and one failover of each kind."""

    def __init__(self, seed: int, members: int | None = None) -> None:
        """Unless ``members`` is given, the cluster has five members for every third seed, and three otherwise."""
        self._rng = Random(f"failover {seed}")
        if members is None:
            members = 5 if seed % 3 == 0 else 3
        super().__init__(seed, _draw_settings(self._rng, members))
        self.nemesis = StallingNemesis(self.actions, self.cluster)

    def run(self, seconds: float) -> Report:
        """Inject faults for ``seconds``. With 0, the failovers are those of a fresh cluster. Raises ``Violation``."""
        super().run(seconds)
        cluster = self.cluster
        cluster.restart_after = None
        while len(cluster.members) < 3:  # a smaller cluster has no quorum without its leader
            self.actions.do("add-member", node=f"n{len(cluster.machines) + 1}")
            self._require(self._caught_up, "a new member does not catch up")
        self.world.run_for(QUIET_SECONDS)
        for kind in self._rng.sample(FAILOVERS, len(FAILOVERS)):
            self.world.run_for(self._rng.random())
            check_failover(cluster, kind)
            cluster.start_all()
            self._require(self._caught_up, "the former leader does not catch up")
            self.world.run_for(self.settings.network.redial_max)
        return self.report()
