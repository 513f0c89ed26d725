"""A node of another cluster that runs under a member's name and address while that member is down."""

from __future__ import annotations

from functools import partial

from artemis.consensus.engine import Engine
from artemis.consensus.environment import Environment
from tests.simulation.harness.clients import FOREVER_MS, register
from tests.simulation.harness.cluster import CLUSTER_NAME, WALL_MS, Cluster, Machine
from tests.simulation.harness.network import SimTransport
from tests.simulation.harness.process import Process
from tests.simulation.harness.queues import VirtualDiskQueue
from tests.simulation.harness.settings import Settings
from tests.simulation.harness.world import World

TERM = 100_000
"""Higher than any term of a run, so that a message of the foreign node would depose the leader."""


def _other_cluster(size):
    """Return a stopped cluster with the same names, a higher term, and a write of its own."""
    other = Cluster(World("foreign"), Settings(members=size))
    other.start_all()
    assert other.world.run_until_true(other.settled, within=30)
    other.engine("n1").core.elections.on_term_hint(TERM)
    other.world.run_for(3)
    other.engine("n1").proposals.propose(register("foreign", ("f",), FOREVER_MS), None, 5_000, lambda _: None)
    other.world.run_for(3)
    for name in other.members:
        other.stop(name)
    return other


class ForeignNodes:
    """Runs at most one foreign node at a time. The invariants check only its effect on the real members."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._other = None
        self._process = None
        cluster.on_starting.append(self.end)

    def start(self, name):
        cluster = self._cluster
        if self._other is None:
            self._other = _other_cluster(cluster.settings.members)
            cluster.watch.on_turn.append(self._check_terms)
        if self._process is not None or name not in self._other.machines or cluster.machines[name].running:
            return
        cluster.world.note(f"a node of another cluster starts as {name}")
        cluster.watch.situations["foreign node at a member's address"] += 1
        machine, rng = Machine(cluster, name), cluster.world.stream(f"foreign/{name}")
        disk = self._other.machines[name].disk.copy()
        self._process = process = Process(cluster.world, name, machine.clock, rng, 0.0, lambda: None)
        environment = Environment(
            clock=machine.clock,
            rng=rng,
            scheduler=process,
            disk=disk,
            disk_queue=VirtualDiskQueue(process, disk, machine.speed),
            snapshot_queue=VirtualDiskQueue(process, disk, machine.speed),
            transport=SimTransport(cluster.network, process, name),
            addresses={peer: (peer, 1) for peer in self._other.members},
            wall_ms=lambda: WALL_MS,
        )
        process.run(partial(self._boot, name, environment))

    def _boot(self, name, environment):
        settings = self._other.settings
        Engine(
            node_id=name,
            members=self._other.members,
            cluster=CLUSTER_NAME,
            env=environment,
            timing=settings.timing,
            limits=settings.limits,
            on_fatal=lambda _reason: None,
        ).start()

    def _check_terms(self):
        for engine in self._cluster.engines():
            if TERM <= engine.core.term < 2 * TERM:
                self._cluster.world.violate(f"{engine.node_id} has taken the term of another cluster")

    def end(self, name):
        if self._process is not None and self._process.name == name:
            self._process.alive = False
            self._process = None
            self._cluster.network.process_ended(name, power=False)
