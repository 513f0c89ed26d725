"""Helpers for scripted scenarios: create a cluster, write to it, find its leader, and check convergence."""

from __future__ import annotations

from collections import Counter

import pytest

from artemis import snapshot
from artemis.consensus.engine import Engine
from artemis.consensus.settings import Limits, Timing
from artemis.errors import Unavailable
from tests.simulation.harness.clients import FOREVER_MS, Answer, elements_of, register
from tests.simulation.harness.cluster import Cluster
from tests.simulation.harness.invariants import ObservedEngine
from tests.simulation.harness.network import NetworkSettings
from tests.simulation.harness.settings import Settings
from tests.simulation.harness.world import World

SERVICE = "s"


def new_cluster(seed: str, members: int = 3, limits: Limits | None = None) -> Cluster:
    """Create a cluster without starting any node."""
    return Cluster(World(seed), Settings(members=members, limits=limits or Limits()))


def settled_cluster(seed: str, members: int = 3, limits: Limits | None = None) -> Cluster:
    cluster = new_cluster(seed, members, limits)
    cluster.start_all()
    settle(cluster)
    return cluster


def cluster_without_id(seed: str, members: int = 3) -> Cluster:
    """A settled cluster that gets no id until ``settings.upgraded_at`` is lowered."""
    cluster = Cluster(World(seed), Settings(members=members, upgraded_at=float("inf")))
    cluster.start_all()
    settle(cluster)
    return cluster


def quick_cluster(seed: str, members: int = 3) -> Cluster:
    """A settled cluster in one data centre, with the timing of real nodes."""
    network = NetworkSettings(latency_min=0.0001, latency_max=0.0003)
    cluster = Cluster(World(seed), Settings(members=members, network=network, timing=Timing()))
    cluster.start_all()
    settle(cluster)
    return cluster


def settle(cluster: Cluster) -> None:
    """Run until all nodes agree on a leader and have applied the whole log."""
    assert cluster.world.run_until_true(cluster.settled, within=30), [e.readiness.status() for e in cluster.engines()]


def engine_of(cluster: Cluster, node: str) -> ObservedEngine:
    engine = cluster.engine(node)
    assert engine is not None
    return engine


def leader_of(cluster: Cluster) -> str:
    leader = cluster.leader()
    assert leader is not None
    return leader


def followers_of(cluster: Cluster) -> list[str]:
    return [name for name in cluster.members if name != leader_of(cluster)]


def write(cluster: Cluster, node: str, name: str, timeout_ms: int = 5_000) -> bool:
    """Register ``name`` through ``node``, and return whether the write was acknowledged."""
    answers: list[Answer] = []
    command = register(SERVICE, (name,), FOREVER_MS)
    try:
        engine_of(cluster, node).proposals.propose(command, None, timeout_ms, answers.append)
    except Unavailable:
        return False
    assert cluster.world.run_until_true(lambda: bool(answers), within=timeout_ms / 1000 + 1)
    return not isinstance(answers[0], Exception)


def names_on(cluster: Cluster, node: str) -> set[str]:
    """Return the names registered by ``write`` that ``node`` has applied."""
    return set(elements_of(engine_of(cluster, node).state.registry, SERVICE))


def converge(cluster: Cluster, *names: str) -> None:
    """Heal all faults, then assert that all nodes have byte-identical state with exactly these names."""
    cluster.calm()
    settle(cluster)
    for node in cluster.members:
        assert names_on(cluster, node) == set(names), node
    states = {b"".join(snapshot.encode(engine.state.registry.freeze())) for engine in cluster.engines()}
    assert len(states) == 1


def counted_steps(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Return a live count of the calls to ``Engine._advance`` from now on, by node."""
    steps: Counter[str] = Counter()
    step = Engine._advance

    def counted(engine: Engine) -> None:
        steps[engine.node_id] += 1
        step(engine)

    monkeypatch.setattr(Engine, "_advance", counted)
    return steps
