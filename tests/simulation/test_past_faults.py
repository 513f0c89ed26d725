"""A disturbance that has ended leaves no trace."""

from __future__ import annotations

import pytest

from artemis.consensus.raft.follower import Follower
from artemis.errors import Unavailable
from tests.simulation.harness.clients import FOREVER_MS, register
from tests.simulation.harness.directed import (
    SERVICE,
    engine_of,
    followers_of,
    leader_of,
    names_on,
    quick_cluster,
    settle,
    write,
)
from tests.simulation.harness.failover import FAILOVERS, check_failover
from tests.simulation.harness.run import simulate_failover
from tests.support.membership import changed


def pause(cluster, names, *lengths):
    for seconds in lengths:
        for name in names:
            cluster.pause(name)
        cluster.world.run_for(seconds)
        for name in names:
            cluster.resume(name)
        cluster.world.run_for(0.1)


def propose(cluster, node, name, timeout_ms):
    outcomes = []
    command = register(SERVICE, (name,), FOREVER_MS)
    engine_of(cluster, node).proposals.propose(command, None, timeout_ms, outcomes.append)
    return outcomes


def start_slow_entry(cluster, seconds_by_node):
    """Propose the write "slow", and make the next entry take the given nodes so many seconds to apply."""
    remaining = dict(seconds_by_node)
    for name in remaining:

        def delay(_index, _payload, name=name):
            if name in remaining:
                engine_of(cluster, name).applier.before_fan_out()  # as for any entry that may take long
                cluster.world.now += remaining.pop(name)

        engine_of(cluster, name).applier.copies.append(delay)
    propose(cluster, leader_of(cluster), "slow", 8_000)


@pytest.mark.ci_sample(4)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(15))
def test_a_failover_after_generated_faults_serves_as_in_a_fresh_cluster(seed):
    simulate_failover(seed, 12)


@pytest.mark.slow
@pytest.mark.parametrize("members", [3, 5])
@pytest.mark.parametrize("kind", FAILOVERS)
def test_a_fresh_cluster_meets_the_limits_of_a_failover(kind, members):
    check_failover(quick_cluster("fresh", members), kind)


@pytest.mark.sample(1)
@pytest.mark.parametrize("members", [3, 5])
@pytest.mark.parametrize("kind", FAILOVERS)
def test_a_stall_before_its_term_makes_no_leader_drop_writes(monkeypatch, kind, members):
    # Followers up to version 0.6.0 send no such echo, so the leader must not depend on it.
    monkeypatch.setattr(Follower, "echo_before_forward", lambda self, leader: None)
    cluster = quick_cluster("paused", members)
    pause(cluster, cluster.members, 0.7, 0.7, 1.4)
    assert all(engine.timer.stalls.count == 0 for engine in cluster.engines()), "the first two pauses explain the third"
    cluster.world.run_for(8)
    check_failover(cluster, kind)


@pytest.mark.sample(1)
@pytest.mark.parametrize("is_delayed", [False, True], ids=["in the socket", "in the network"])
def test_a_write_that_expired_during_a_stall_of_the_next_leader_has_no_effect(is_delayed):
    cluster = quick_cluster("expired")
    start_slow_entry(cluster, dict.fromkeys(cluster.members, 1.4))
    cluster.world.run_for(6)
    cluster.resign(leader_of(cluster))
    cluster.world.run_for(1)
    leader, (follower, other) = leader_of(cluster), followers_of(cluster)
    term = engine_of(cluster, leader).core.term

    start_slow_entry(cluster, {leader: 2.4, follower: 1.1, other: 1.1})
    cluster.world.run_for(1.3)
    if is_delayed:
        cluster.network.cut(follower, leader)
    outcomes = propose(cluster, follower, "late", 800)
    cluster.world.run_for(1.2)
    assert isinstance(outcomes[0], Unavailable)
    assert not outcomes[0].definite, "it was sent"
    cluster.network.heal_all()
    cluster.world.run_for(1)

    assert write(cluster, follower, "next")
    assert names_on(cluster, follower) == {"slow", "next"}
    assert engine_of(cluster, leader).core.term == term


@pytest.mark.slow
@pytest.mark.parametrize("absence", ["killed", "not added", "disconnected", "cut off", "paused"])
def test_a_member_that_missed_a_stall_of_its_leader_can_write_at_once(absence):
    cluster = quick_cluster("absent")
    leader, absent = leader_of(cluster), followers_of(cluster)[0]
    term = engine_of(cluster, leader).core.term
    assert write(cluster, absent, "before")
    cluster.world.run_for(0.3)
    if absence == "killed":
        cluster.kill(absent)
    elif absence == "paused":
        cluster.pause(absent)
    elif absence == "not added":
        absent = "n4"
    else:
        cluster.network.cut(leader, absent)
    if absence == "disconnected":
        cluster.network.reset(absent, leader)

    start_slow_entry(cluster, {name: 1.4 for name in cluster.members if name != absent})
    cluster.world.run_for(2.5)
    if absence == "not added":
        assert changed(cluster, leader, "add", absent) is None
        cluster.add_machine(absent)
    cluster.calm()

    # Other writes keep the member's disk busy, so that its own overtakes the acknowledgements that wait for a sync.
    cluster.machines[absent].speed.stalled = 0.02
    outcomes = propose(cluster, absent, "after", 3_000)
    while not outcomes:
        propose(cluster, leader, "other", 3_000)
        cluster.world.run_for(0.01)
    assert not isinstance(outcomes[0], Exception)
    assert engine_of(cluster, leader).core.term == term


def test_a_single_node_that_was_paused_keeps_leading_when_a_member_is_added():
    cluster = quick_cluster("single", 1)
    core = engine_of(cluster, "n1").core
    term = core.term
    pause(cluster, ["n1"], 2)
    cluster.world.run_for(6)
    assert changed(cluster, "n1", "add", "n2") is None
    cluster.world.run_for(0.5)
    assert (core.role, core.term) == ("leader", term)


def test_a_transfer_that_a_member_could_not_accept_does_not_let_it_depose_the_leader_later(monkeypatch):
    cluster = quick_cluster("declined")
    leader, follower = leader_of(cluster), followers_of(cluster)[0]
    term = engine_of(cluster, leader).core.term
    with monkeypatch.context() as patch:
        patch.setattr(engine_of(cluster, follower).durability, "reason", lambda: "the disk is full")
        cluster.resign(leader, successor=follower)
        cluster.world.run_for(1)
    cluster.world.run_for(1)
    cluster.network.cut(leader, follower)
    cluster.world.run_for(1.5)
    cluster.calm()
    settle(cluster)
    assert engine_of(cluster, leader).core.term == term
