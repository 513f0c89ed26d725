"""Members return at new addresses while their names resolve to the old ones, as deleted pods do."""

from __future__ import annotations

import pytest

from artemis.api.config.settings import HttpSettings
from artemis.api.protocols.admin.probes import is_ready, serves_stale_reads
from tests.simulation.harness.actions import Actions
from tests.simulation.harness.directed import converge, engine_of, followers_of, leader_of, quick_cluster, settle, write
from tests.simulation.harness.scenario import Run
from tests.simulation.harness.settings import RARE_STEPS, Settings


def status_of(cluster, node):
    return engine_of(cluster, node).readiness.status()


def passes_probe(cluster, node):
    return serves_stale_reads(status_of(cluster, node))


@pytest.mark.sample(1)
@pytest.mark.ci_sample(4)
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("size", [3, 5])
def test_one_survivor_brings_all_members_together(size, seed):
    cluster = quick_cluster(f"new addresses {seed}", size)
    assert write(cluster, "n1", "before")
    survivor = leader_of(cluster) if seed % 2 else followers_of(cluster)[0]
    engine = engine_of(cluster, survivor)
    term, members = engine.core.term, engine.core.configuration
    moved = [name for name in cluster.members if name != survivor]
    for name in moved:
        Actions(cluster).do("new-address", node=name)
    cluster.world.run_for(4.0)
    cluster.start_all()
    assert write(cluster, survivor, "after", timeout_ms=3_000)
    assert cluster.world.run_until_true(lambda: all(passes_probe(cluster, name) for name in moved), within=3)
    assert engine.core.term <= term + 3
    assert engine.core.configuration == members

    cluster.kill(survivor)  # the others must have found each other, although neither knew the other's address
    assert cluster.world.run_until_true(lambda: cluster.leader() is not None, within=5)
    assert write(cluster, moved[0], "without")
    converge(cluster, "before", "after", "without")


def test_a_rolling_restart_keeps_its_quorum_while_names_are_stale():
    cluster = quick_cluster("rolling")
    for name in cluster.members:
        Actions(cluster).do("new-address", node=name)
        settled = [each for each in cluster.members if each != name]
        assert cluster.world.run_until_true(lambda: cluster.leader() is not None, within=5)
        assert write(cluster, settled[0], f"without {name}")
        cluster.start(name)
        if name == cluster.members[-1]:  # all names are stale, and the simulator has no ``AddressCache``
            cluster.network.refresh_name(cluster.members[0])
        assert cluster.world.run_until_true(lambda name=name: passes_probe(cluster, name), within=3)


@pytest.mark.slow
def test_the_probe_waits_for_a_running_voter_but_not_for_one_that_is_down():
    cluster = quick_cluster("unreachable")
    restarted, other = followers_of(cluster)
    cluster.kill(restarted)
    cluster.network.cut(other, restarted)
    cluster.start(restarted)
    cluster.world.run_for(20.0)
    assert is_ready(status_of(cluster, restarted), HttpSettings().request_timeout_ms)
    assert not passes_probe(cluster, restarted)
    assert status_of(cluster, restarted).unreached == (other,)
    cluster.kill(other)
    assert cluster.world.run_until_true(lambda: passes_probe(cluster, restarted), within=10)


@pytest.mark.slow
def test_the_probe_passes_without_a_quorum_until_the_node_restarts():
    cluster = quick_cluster("survivor")
    settle(cluster)
    assert cluster.world.run_until_true(lambda: passes_probe(cluster, "n1"), within=3)
    cluster.kill("n2")
    cluster.kill("n3")
    assert not cluster.world.run_until_true(lambda: not passes_probe(cluster, "n1"), within=20)
    assert not is_ready(status_of(cluster, "n1"), HttpSettings().request_timeout_ms)
    cluster.kill("n1")
    cluster.start("n1")
    assert not cluster.world.run_until_true(lambda: passes_probe(cluster, "n1"), within=10)


@pytest.mark.ci_sample(2)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_new_addresses_among_other_faults(seed):
    faults = ("new-address", "new-address", "new-address", "one-way", "kill", "snapshot")
    run = Run(seed, Settings(members=(3, 5)[seed % 2], clients=2, lease_owners=0, timing=RARE_STEPS, faults=faults))
    run.run(20.0)
    assert run.nemesis.done["new-address"]
