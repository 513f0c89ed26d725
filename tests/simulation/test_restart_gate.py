"""If ``artemis status`` passes with three or more voters, stopping any one member keeps the cluster writable."""

import pytest

from tests.simulation.harness.directed import followers_of, leader_of, write
from tests.simulation.harness.gate import DETECTION_S, GateRun, healthy_cluster, verdicts


@pytest.mark.ci_sample(6)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(60))
def test_any_member_can_stop_if_the_gate_passes(seed):
    for victim in range(5):  # the same run for each
        run = GateRun(seed, victim)
        if "kill-after-gate" not in run.run(20).faults or victim == run.voters - 1:
            return


@pytest.mark.slow
@pytest.mark.parametrize(("round_trip", "passes"), [(2.0, True), (3.5, False)])
def test_a_slow_link_between_followers_fails_the_gate_only_beyond_the_supported_distance(round_trip, passes):
    cluster = healthy_cluster("distance", 3)
    cluster.network.set_round_trip(*followers_of(cluster), round_trip)
    cluster.world.run_for(DETECTION_S)
    assert not cluster.world.run_until_true(lambda: set(verdicts(cluster)) != {passes}, 5, step=0.3)


def test_a_one_way_cut_between_followers_fails_the_gate_until_it_heals():
    cluster = healthy_cluster("followers", 3)
    cluster.network.cut(*followers_of(cluster))
    cluster.world.run_for(DETECTION_S)
    assert write(cluster, leader_of(cluster), "b")
    assert not any(verdicts(cluster))
    cluster.network.heal_all()
    assert cluster.world.run_until_true(lambda: all(verdicts(cluster)), DETECTION_S, step=0.2)


@pytest.mark.slow
@pytest.mark.parametrize("learner", [False, True])
@pytest.mark.parametrize("voters", [1, 2, 3, 5])
def test_a_healthy_cluster_always_passes(voters, learner):
    cluster = healthy_cluster("healthy", voters, learner)
    assert not cluster.world.run_until_true(lambda: not all(verdicts(cluster)), 20, step=0.3)
