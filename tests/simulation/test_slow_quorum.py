"""A slow quorum is still a quorum: with slow disks or too little CPU there is a leader, and requests succeed."""

from __future__ import annotations

import pytest

from tests.simulation.harness.clients import FOREVER_MS, register
from tests.simulation.harness.cluster import Cluster
from tests.simulation.harness.directed import engine_of, followers_of, leader_of, new_cluster, quick_cluster, write
from tests.simulation.harness.progress import ADAPT_SECONDS, await_leader, lack_of_progress, send_requests
from tests.simulation.harness.slowness import SlowRun

THROTTLED_TIMEOUT_MS = 6000


def slow_disks(cluster: Cluster, names, seconds: float, jitter: float = 0.0) -> None:
    for name in names:
        cluster.machines[name].speed.stalled = seconds
        cluster.machines[name].speed.jitter = jitter


def throttle(cluster: Cluster, names) -> None:
    for name in names:
        cluster.throttle(name, 0.9)
    cluster.world.run_for(ADAPT_SECONDS)
    assert await_leader(cluster, within=15)


@pytest.mark.slow
@pytest.mark.parametrize("members", [3, 1, 5])
@pytest.mark.parametrize("seconds", [0.6, 0.3, 1.0, 2.0])
def test_a_write_on_slow_disks_takes_two_syncs(members: int, seconds: float) -> None:
    cluster = quick_cluster("slow disks", members)
    slow_disks(cluster, cluster.members, seconds)
    assert not lack_of_progress(cluster, 6, int(2000 * seconds) + 200)


@pytest.mark.sample(1)
@pytest.mark.parametrize("members", [3, 5])
@pytest.mark.parametrize("seconds", [0.6, 2.0])
def test_members_with_slow_disks_bootstrap_and_replace_a_dead_leader(members: int, seconds: float) -> None:
    cluster = new_cluster("slow from the start", members)
    slow_disks(cluster, cluster.members, seconds)
    cluster.start_all()
    assert await_leader(cluster, within=2 + 15 * seconds)
    cluster.kill(leader_of(cluster))
    assert await_leader(cluster, within=2 + 6 * seconds)
    assert write(cluster, cluster.running[0], "after", 10_000)


@pytest.mark.slow
def test_rival_candidates_wait_for_the_vote_that_decides_between_them() -> None:
    for seed in range(10):
        cluster = quick_cluster(f"rivals {seed}")
        slow_disks(cluster, cluster.members, 1.5)
        former = engine_of(cluster, leader_of(cluster))
        term = former.core.term
        former.core.elections.step_down()
        assert await_leader(cluster, within=10)
        assert former.core.term == term + 1


def test_a_slow_leader_stays_while_every_quorum_needs_it() -> None:
    cluster = quick_cluster("needed")
    cluster.kill(followers_of(cluster)[0])
    slow_disks(cluster, [leader_of(cluster)], 0.7)
    assert not lack_of_progress(cluster, 4, 1800)


def test_a_slow_leader_gives_way_to_faster_members_once() -> None:
    cluster = quick_cluster("gives way")
    slow_disks(cluster, [leader_of(cluster)], 0.7)
    assert not send_requests(cluster, 2, 1800)
    assert not lack_of_progress(cluster, 3, 100)


@pytest.mark.slow
def test_jitter_on_all_disks_does_not_move_the_leadership() -> None:
    cluster = quick_cluster("jitter")
    slow_disks(cluster, cluster.members, 0.8, jitter=1.0)
    send_requests(cluster, 10, 5000)
    assert not lack_of_progress(cluster, 120, 5000)


def test_a_transfer_waits_for_the_votes_of_slow_members() -> None:
    cluster = quick_cluster("transfer")
    former = leader_of(cluster)
    successor = min(followers_of(cluster))
    slow_disks(cluster, set(cluster.members) - {successor}, 2.0)
    cluster.resign(former)
    assert cluster.world.run_until_true(lambda: cluster.leader() == successor, within=5)


def test_a_leader_steps_down_if_the_disks_of_its_followers_hang() -> None:
    cluster = quick_cluster("hung followers")
    slow_disks(cluster, followers_of(cluster), 1000)
    assert not write(cluster, leader_of(cluster), "lost", 1800)
    assert cluster.world.run_until_true(lambda: cluster.leader() is None, within=5)


@pytest.mark.sample(1)
@pytest.mark.parametrize("members", [3, 1, 5])
def test_members_that_are_short_of_cpu_keep_their_leader_and_stay_ready(members: int) -> None:
    cluster = quick_cluster("throttled", members)
    throttle(cluster, cluster.members)
    assert not lack_of_progress(cluster, 10, THROTTLED_TIMEOUT_MS)


@pytest.mark.slow
def test_a_fast_member_allows_for_the_slow_one_that_it_needs() -> None:
    cluster = quick_cluster("one throttled")
    down, slow = followers_of(cluster)
    cluster.kill(down)
    throttle(cluster, [slow])
    assert not lack_of_progress(cluster, 30, THROTTLED_TIMEOUT_MS)


@pytest.mark.slow
@pytest.mark.parametrize("is_starved", [False, True])
def test_a_slow_disk_deepens_the_pipeline_and_a_shortage_of_cpu_does_not(is_starved: bool) -> None:
    cluster = quick_cluster("pipeline")
    leader = engine_of(cluster, leader_of(cluster))
    slow_disks(cluster, cluster.members, 1.0)
    for _ in range(2 * is_starved):
        leader.timer.stalls.ended(leader.core._clock(), 0.2)
    for number in range(8):
        leader.proposals.propose(register("orders", (f"i{number}",), FOREVER_MS), None, 5_000, lambda outcome: None)
        cluster.world.run_for(0.08)
    assert (leader.proposals.batcher.in_flight <= 2) == is_starved


def test_a_longer_stall_among_many_costs_neither_leadership_nor_readiness() -> None:
    cluster = quick_cluster("longer stall")
    throttle(cluster, cluster.members)
    leader = engine_of(cluster, leader_of(cluster))
    cluster.throttle(leader.node_id, 0)
    cluster.world.run_for(1)
    cluster.pause(leader.node_id)
    cluster.world.run_for(1.3)
    cluster.resume(leader.node_id)
    cluster.world.run_for(0.1)
    assert (leader.core.role, leader.readiness.status().reasons) == ("leader", ())


def test_fast_members_replace_a_leader_that_is_short_of_cpu() -> None:
    cluster = quick_cluster("throttled leader")
    slow = leader_of(cluster)
    cluster.throttle(slow, 0.4)
    cluster.world.run_for(3)
    cluster.throttle(slow, 0.95)
    assert cluster.world.run_until_true(lambda: cluster.leader() not in (slow, None), within=15)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_failover_is_fast_again_soon_after_a_slow_period(seed: int) -> None:
    cluster = quick_cluster(f"recovered {seed}")
    slow_disks(cluster, cluster.members, 0.6)
    throttle(cluster, cluster.members)
    cluster.calm()
    cluster.world.run_for(7)
    cluster.kill(leader_of(cluster))
    assert await_leader(cluster, within=1.1)


@pytest.mark.slow
def test_the_status_tells_a_slow_disk_from_a_shortage_of_cpu() -> None:
    cluster = quick_cluster("status", 5)
    disk, cpu, *_ = followers_of(cluster)
    slow_disks(cluster, [disk], 0.6)
    cluster.throttle(cpu, 0.9)
    send_requests(cluster, 8, 5000)
    leader = engine_of(cluster, leader_of(cluster))
    own_views = [engine.readiness.status() for engine in cluster.engines()]
    for statuses in (own_views, leader.readiness.status().peers):
        assert [(each.node_id, each.sync_ms // 100) for each in statuses if each.slow_disk] == [(disk, 6)]
        assert [each.node_id for each in statuses if each.short_of_cpu] == [cpu]
    cluster.calm()
    cluster.world.run_for(20)
    assert not any(peer.slow_disk or peer.short_of_cpu for peer in leader.readiness.status().peers)


@pytest.mark.ci_sample(2)
@pytest.mark.slow
@pytest.mark.parametrize(("seed", "members"), [(seed, 3 + seed % 2 * 2) for seed in range(40)])
def test_a_quorum_makes_progress_under_generated_slowness(seed: int, members: int) -> None:
    SlowRun(seed, members).run(15)


@pytest.mark.slow
def test_a_hung_disk_does_not_pile_up_messages_and_its_recovery_causes_no_election() -> None:
    cluster = quick_cluster("hung follower", 3)
    leader = leader_of(cluster)
    hung, healthy = followers_of(cluster)
    term = engine_of(cluster, leader).core.term
    slow_disks(cluster, [hung], 40.0)
    assert write(cluster, leader, "during")
    slow_disks(cluster, [hung], 0.0)
    cluster.world.run_for(35)
    assert len(engine_of(cluster, hung).outbox) < 10
    cluster.world.run_for(7)
    cluster.kill(healthy)
    assert write(cluster, leader, "after")
    assert engine_of(cluster, leader).core.term == term
