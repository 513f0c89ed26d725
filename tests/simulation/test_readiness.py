"""A node says when it is not well (P8): reasons appear when something is wrong and go when it is mended."""

from __future__ import annotations

import pytest

from artemis.api.config.settings import HttpSettings
from artemis.api.protocols.admin.probes import is_ready
from artemis.consensus.readiness import BEHIND_S, STUCK_S
from artemis.consensus.status import NodeStatus
from artemis.consensus.timer import STALL_NOT_READY_S
from artemis.errors import Unavailable
from tests.simulation.harness.clients import FOREVER_MS, register
from tests.simulation.harness.directed import converge, engine_of, followers_of, leader_of, settled_cluster, write


def test_a_settled_cluster_has_nothing_to_say() -> None:
    cluster = settled_cluster("well")
    assert cluster.world.run_until_true(
        lambda: not any(engine.readiness.status().reasons for engine in cluster.engines()), 5
    )
    assert all(engine.readiness.status().apply_lag_ms < 1_000 for engine in cluster.engines())


def test_a_node_that_is_cut_off_says_so_within_an_election_timeout_and_later_how_old_it_is() -> None:
    cluster = settled_cluster("cut off")
    alone, other = followers_of(cluster)
    engine = engine_of(cluster, alone)
    assert cluster.world.run_until_true(lambda: not engine.readiness.status().reasons, within=2)
    for name in cluster.members:
        if name != alone:
            cluster.network.cut(alone, name)
            cluster.network.cut(name, alone)
    assert cluster.world.run_until_true(lambda: "no leader" in engine.readiness.status().reasons, within=1.0)
    assert cluster.world.run_until_true(
        lambda: any("ms old" in reason for reason in engine.readiness.status().reasons), within=BEHIND_S + 1
    )
    assert write(cluster, other, "during")
    converge(cluster, "during")
    assert cluster.world.run_until_true(lambda: not engine.readiness.status().reasons, within=2)


def test_a_leader_that_is_cut_off_says_how_old_it_is_also_when_it_leads_no_more() -> None:
    cluster = settled_cluster("cut off leader")
    leader = leader_of(cluster)
    engine = engine_of(cluster, leader)
    assert cluster.world.run_until_true(lambda: not engine.readiness.status().reasons, within=2)
    for name in cluster.members:
        if name != leader:
            cluster.network.cut(leader, name)
            cluster.network.cut(name, leader)
    cluster.world.run_for(3.0)
    assert engine.readiness.status().role != "leader"
    assert 2_800 <= engine.readiness.status().apply_lag_ms <= 3_300


def test_a_leader_that_was_paused_knows_its_age_before_it_hears_of_the_next_one() -> None:
    cluster = settled_cluster("paused leader")
    leader = leader_of(cluster)
    engine = engine_of(cluster, leader)
    assert cluster.world.run_until_true(lambda: not engine.readiness.status().reasons, within=2)
    cluster.pause(leader)
    cluster.world.run_for(3.0)
    assert leader_of(cluster) != leader
    cluster.resume(leader)
    assert cluster.world.run_until_true(lambda: engine.readiness.status().role != "leader", within=1)
    assert engine.readiness.status().apply_lag_ms < 4_000


def test_a_node_that_hears_its_leader_and_lags_in_the_log_is_not_ready() -> None:
    """Contact alone proves nothing: heartbeats arrive, but what is committed cannot be applied."""
    cluster = settled_cluster("lag")
    follower, other = followers_of(cluster)
    engine = engine_of(cluster, follower)
    assert cluster.world.run_until_true(lambda: not engine.readiness.status().reasons, within=2)
    tick = engine.core.tick
    engine.core.tick = lambda: None  # type: ignore[method-assign]
    assert write(cluster, other, "during")
    assert cluster.world.run_until_true(
        lambda: any("ms old" in reason for reason in engine.readiness.status().reasons), within=BEHIND_S + 2
    )
    assert engine.readiness.status().known_leader
    engine.core.tick = tick  # type: ignore[method-assign]
    converge(cluster, "during")
    assert cluster.world.run_until_true(lambda: not engine.readiness.status().reasons, within=2)


@pytest.mark.slow
def test_a_stuck_apply_is_noticed_and_names_the_entry() -> None:
    cluster = settled_cluster("stuck")
    follower, other = followers_of(cluster)
    engine = engine_of(cluster, follower)
    tick = engine.core.tick
    engine.core.tick = lambda: None  # type: ignore[method-assign]
    assert write(cluster, other, "during")
    committed = engine.core.commit_index
    assert cluster.world.run_until_true(
        lambda: any(
            "is committed and has not been applied" in reason and str(engine.core.applied_index + 1) in reason
            for reason in engine.readiness.status().reasons
        ),
        within=STUCK_S + 1,
    ), (committed, engine.readiness.status())
    engine.core.tick = tick  # type: ignore[method-assign]
    converge(cluster, "during")
    assert cluster.world.run_until_true(lambda: not engine.readiness.status().reasons, within=2)


def test_a_node_that_stood_still_says_so_for_a_while() -> None:
    cluster = settled_cluster("stall")
    follower = followers_of(cluster)[0]
    engine = engine_of(cluster, follower)
    cluster.pause(follower)
    cluster.world.run_for(2.0)
    cluster.resume(follower)
    assert cluster.world.run_until_true(
        lambda: any("event loop stalled" in reason for reason in engine.readiness.status().reasons), within=1
    )
    assert cluster.world.run_until_true(lambda: not engine.readiness.status().reasons, within=STALL_NOT_READY_S + 1)


def test_a_cut_off_leader_says_so_within_an_election_timeout() -> None:
    cluster = settled_cluster("cut off leader")
    leader = leader_of(cluster)
    engine = engine_of(cluster, leader)
    assert cluster.world.run_until_true(lambda: engine.readiness.status().known_leader, within=1)
    for name in cluster.members:
        if name != leader:
            cluster.network.cut(leader, name)
            cluster.network.cut(name, leader)
    seconds = cluster.settings.timing.election_timeout_ms_max / 1000
    assert cluster.world.run_until_true(lambda: not engine.readiness.status().known_leader, within=seconds)
    assert "no leader" in engine.readiness.status().reasons


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(5))
def test_the_others_stay_ready_while_they_elect_a_leader(seed: int) -> None:
    """A balancer that drops nodes which are not ready would drop all of them."""
    cluster = settled_cluster(f"change of leader {seed}")
    gone, names = leader_of(cluster), followers_of(cluster)
    others = [engine_of(cluster, name) for name in names]
    assert cluster.world.run_until_true(lambda: not any(each.readiness.status().reasons for each in others), within=3)
    for name in names:
        cluster.network.cut(gone, name)
        cluster.network.cut(name, gone)
    seen: list[NodeStatus] = []

    def note() -> bool:
        seen.extend(each.readiness.status() for each in others)
        return False

    cluster.world.run_until_true(note, within=3)
    assert [status for status in seen if not is_ready(status, HttpSettings().request_timeout_ms)] == []
    assert any(not status.known_leader for status in seen)
    assert seen[-1].known_leader


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["slow link", "slow disk", "cut off"])
def test_a_follower_that_is_far_behind_refuses_writes_at_once(cause):
    """It would forward the write and never see the outcome, which leaves the client with ``unknown``."""
    cluster = settled_cluster(cause)
    leader, name = leader_of(cluster), followers_of(cluster)[0]
    follower = engine_of(cluster, name)
    if cause == "slow link":
        deliver = follower.on_message
        follower.on_message = lambda *message: cluster.world.after(8, lambda: deliver(*message))
    elif cause == "slow disk":
        cluster.machines[name].speed.stalled = 30.0
    else:
        cluster.network.cut(leader, name)
    for number in range(10):
        assert write(cluster, leader, f"i{number}")
        cluster.world.run_for(1)
    assert any(reason.startswith("state is") for reason in follower.readiness.status().reasons)
    for _ in range(8):  # at different phases of the follower's timer
        results = []
        follower.proposals.propose(register("s", ("late",), FOREVER_MS), None, 1_800, results.append)
        cluster.world.run_for(0.3)
        assert [(type(result), result.definite) for result in results] == [(Unavailable, True)]
