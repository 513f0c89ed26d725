"""Membership changes in a simulated cluster."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from artemis.consensus.members import Address, ChangeVerb, ConfigChange
from artemis.consensus.settings import Limits
from artemis.errors import ArtemisError
from tests.simulation.harness.cluster import Cluster, Machine
from tests.simulation.harness.directed import engine_of, leader_of, new_cluster, settle


def cluster_of(seed: str, members: int = 3, limits: Limits | None = None) -> Cluster:
    """Return a settled cluster that promotes learners after half a second."""
    cluster = new_cluster(seed, members, limits)
    cluster.settings.timing = replace(cluster.settings.timing, promotion_ms=500)
    cluster.start_all()
    settle(cluster)
    return cluster


def changed(cluster: Cluster, via: str, verb: ChangeVerb, node: str, timeout_ms: int = 5_000) -> ArtemisError | None:
    """Submit a membership change through the node ``via``. Return its error, or None on success."""
    answers: list[ArtemisError | None] = []
    address: Address | None = (node, 1) if verb == "add" else None
    engine, process = engine_of(cluster, via), cluster.machines[via].process
    assert process is not None
    process.run(partial(engine.changes.submit, ConfigChange(verb, node, address), timeout_ms, answers.append))
    assert cluster.world.run_until_true(lambda: bool(answers), within=timeout_ms / 1000 + 1)
    return answers[0]


def voters_on(cluster: Cluster, node: str) -> set[str]:
    return set(engine_of(cluster, node).core.voters)


def join(cluster: Cluster, node: str) -> None:
    """Add and start a member, and wait until it is promoted to voter."""
    assert changed(cluster, cluster.members[0], "add", node) is None
    cluster.add_machine(node)
    cluster.start(node)
    assert cluster.world.run_until_true(lambda: voters_on(cluster, leader_of(cluster)) >= {node}, within=30)
    settle(cluster)


def leave(cluster: Cluster, node: str) -> None:
    """Remove a running member, and wait until it has stopped."""
    via = next(name for name in cluster.members if name != node)
    assert changed(cluster, via, "remove", node) is None
    assert cluster.world.run_until_true(lambda: node not in cluster.members, within=10)
    settle(cluster)


def start_unobserved(cluster, name, disk):
    """Start a node of another cluster. Its log must not be compared with those of the members."""
    machine = cluster.machines[name] = Machine(cluster, name)
    machine.disk, machine.peers, machine.is_foreign = disk, ("n1", "n2", "n3"), True
    cluster.start(name)
    return machine
