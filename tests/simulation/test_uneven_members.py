"""Members that are slow in different ways: scripted cases that the generated runs rarely or never draw."""

from functools import partial
from itertools import combinations
from random import Random

import pytest

from artemis.api.load.verdict import OverloadDetector, Pressure
from artemis.consensus.members import ConfigChange
from artemis.errors import Unavailable
from artemis.leases.evidence import Renewal
from tests.simulation.harness.clients import FOREVER_MS, elements_of, key, register
from tests.simulation.harness.conditions import Conditions
from tests.simulation.harness.directed import engine_of, followers_of, leader_of, quick_cluster, write
from tests.simulation.harness.progress import (
    DEFAULT_TIMEOUT_MS,
    EXTENSION_MS_MAX,
    RenewingClient,
    await_leader,
    lack_of_progress,
    propose,
    send_requests,
    timed_write,
)


def move_away(cluster, names, seconds, jitter=0.0):
    """Give ``names`` this round trip to all other members, and wait until they have measured it."""
    links = {pair: seconds for pair in combinations(cluster.members, 2) if set(pair) & set(names)}
    Conditions(links=links, jitter=jitter).apply(cluster)
    cluster.world.run_for(8)
    assert await_leader(cluster, 20)


def failures(cluster, seconds):
    return [problem for problem in send_requests(cluster, seconds) if "not ready" not in problem]


@pytest.mark.slow
@pytest.mark.parametrize("round_trip", [2.0, 0.3])
def test_distant_members_elect_a_leader_in_one_term(round_trip):
    cluster = quick_cluster("distant")
    move_away(cluster, followers_of(cluster)[:1], round_trip)
    term = engine_of(cluster, leader_of(cluster)).core.term
    cluster.kill(leader_of(cluster))
    assert await_leader(cluster, 1.5 + 8 * round_trip)
    assert engine_of(cluster, leader_of(cluster)).core.term == term + 1
    assert not lack_of_progress(cluster, 3)


def election(seed):
    """Kill the leader of a bare quorum with drawn disks and links. Returns the terms, seconds and best commit time."""
    rng = Random(seed)
    cluster = quick_cluster(f"election {seed}", 3 + seed % 2 * 2)
    conditions = Conditions(jitter=rng.choice((0.0, 0.4)))
    conditions.draw_links(rng, cluster.members)
    conditions.draw_disks(rng, cluster.members)
    conditions.apply(cluster)
    if len(cluster.members) == 5 and rng.random() < 0.7:
        cluster.kill(followers_of(cluster)[0])
    cluster.world.run_for(7)
    assert await_leader(cluster, 60)
    term, started = engine_of(cluster, leader_of(cluster)).core.term, cluster.world.now
    cluster.kill(leader_of(cluster))
    assert cluster.world.run_until_true(lambda: any(each.core.leader_ready for each in cluster.engines()), 90, 0.05)
    terms = engine_of(cluster, leader_of(cluster)).core.term - term
    return terms, cluster.world.now - started, conditions.commit_seconds(cluster)


@pytest.mark.slow
def test_elections_between_uneven_members_rarely_fail():
    failed = 0
    for seed in range(20):
        terms, seconds, commit = election(seed)
        failed += terms - 1
        assert failed <= 2
        assert seconds <= terms * (4 + 6 * commit), seed


@pytest.mark.slow
def test_a_member_that_hears_nobody_does_not_hold_up_an_election():
    cluster = quick_cluster("deaf", 5)
    cluster.network.settings.stall = 1000
    move_away(cluster, cluster.members, 0.3)
    deaf = min(followers_of(cluster))
    cluster.kill(leader_of(cluster))
    for name in cluster.members:
        cluster.network.cut(name, deaf)
    cluster.world.run_for(0.2)
    engine_of(cluster, deaf).core.elections.campaign_now()
    assert cluster.world.run_until_true(lambda: cluster.leader() is not None, 5)


@pytest.mark.slow
@pytest.mark.parametrize(("own", "others", "members"), [(1.3, 0.35, 3), (1.3, 0.35, 5), (0.3, 0, 3), (4.0, 0.05, 3)])
def test_all_requests_succeed_while_a_slower_leader_gives_way(own, others, members):
    cluster = quick_cluster("slower leader", members)
    slow = leader_of(cluster)
    Conditions(disks=dict.fromkeys(cluster.members, others) | {slow: own}).apply(cluster)
    assert not failures(cluster, 6)
    assert leader_of(cluster) != slow


@pytest.mark.slow
def test_a_recovered_disk_counts_for_the_next_change_of_leader():
    cluster = quick_cluster("slowness moves")
    for _ in range(2):
        slow = leader_of(cluster)
        Conditions(disks={slow: 1.5}).apply(cluster)
        assert not failures(cluster, 7.5)
        assert leader_of(cluster) != slow


@pytest.mark.slow
@pytest.mark.parametrize(("round_trip", "distant"), [(2.0, 1), (0.4, 2), (1.0, 2), (2.0, 2)])
def test_a_write_that_times_out_on_a_slow_link_is_applied_and_starts_no_hold(round_trip, distant):
    cluster = quick_cluster("impatient")
    assert write(cluster, "n1", "keeps the lease clock running")
    move_away(cluster, followers_of(cluster)[:distant], round_trip)
    node = followers_of(cluster)[0]
    detector = OverloadDetector()
    pressure = Pressure()
    pressure.failed.add(Renewal(key("s", "i0")), 1)
    for number in range(10):
        assert not write(cluster, node, f"i{number}", 250)
        status = engine_of(cluster, node).readiness.status()
        assert detector.evidence([pressure], status) is None
    cluster.world.run_for(3 * round_trip)
    assert len(elements_of(engine_of(cluster, node).state.registry, "s")) == 11


def test_the_first_write_after_an_idle_period_succeeds_on_slow_disks():
    cluster = quick_cluster("idle")
    Conditions(disks=dict.fromkeys(followers_of(cluster), 1.9)).apply(cluster)
    assert timed_write(cluster, leader_of(cluster), register("s", ("a",), FOREVER_MS)) < 4
    assert not write(cluster, leader_of(cluster), "with a timeout of its own", 1800)


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [20, 21, 22, 23])
def test_a_short_lease_survives_the_start_and_the_end_of_a_slow_period(seconds):
    cluster = quick_cluster("short lease")
    RenewingClient(cluster, "n1", "a")
    cluster.world.run_for(1)
    Conditions(disks=dict.fromkeys(cluster.members, 2.0)).apply(cluster)
    cluster.world.run_for(seconds)
    cluster.calm()
    send_requests(cluster, 6, interval=0.03)
    assert elements_of(engine_of(cluster, "n1").state.registry, "renewed") == {"a"}


@pytest.mark.sample(1)
@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("peers", ["paused", "cut off"])
@pytest.mark.parametrize("sync_seconds", [1.0, 0.0])
def test_a_minority_with_slow_disks_refuses_writes_on_time(sync_seconds, peers, role):
    """Linearizable reads too, and with fast disks: the extension that slow disks cause ends with the quorum."""
    cluster = quick_cluster("minority")
    Conditions(disks=dict.fromkeys(cluster.members, sync_seconds)).apply(cluster)
    send_requests(cluster, 2)
    alone = leader_of(cluster) if role == "leader" else followers_of(cluster)[0]
    engine = engine_of(cluster, alone)
    assert bool(engine.pace.allowance) == bool(sync_seconds)
    for name in cluster.members:
        if name != alone and peers == "paused":
            cluster.pause(name)
        elif name != alone:
            cluster.network.cut(name, alone)
            cluster.network.cut(alone, name)

    started, results = cluster.world.now, []
    propose(cluster, alone, register("s", ("a",), FOREVER_MS), results.append)
    read = partial(engine.reads.barrier, DEFAULT_TIMEOUT_MS, results.append, extension_ms_max=EXTENSION_MS_MAX)
    cluster.machines[alone].process.run(read)
    assert cluster.world.run_until_true(lambda: len(results) == 2, within=35)
    assert all(isinstance(result, Unavailable) for result in results), results
    assert cluster.world.now - started < 1.9


@pytest.mark.sample(1)
@pytest.mark.parametrize("position", [0, 1])
@pytest.mark.parametrize("fault", ["disk", "link", "frozen", "dead"])
def test_a_stopping_leader_hands_over_to_the_best_successor(fault, position):
    cluster = quick_cluster("successor", 3 if fault == "disk" else 5)
    former, bad = leader_of(cluster), followers_of(cluster)[position]
    if fault == "disk":
        Conditions(disks={bad: 0.3}).apply(cluster)
    elif fault == "link":
        move_away(cluster, [bad], 0.3)
    elif fault == "frozen":
        cluster.pause(bad)
    else:
        cluster.kill(bad)
    assert write(cluster, former, "a")
    cluster.world.run_for(2)
    leader = engine_of(cluster, former).core
    if fault in ("disk", "link"):
        cluster.world.run_until_true(lambda: leader.replication.has_whole_log(bad), 2)
    cluster.resign(former, stop=True)
    assert cluster.world.run_until_true(lambda: cluster.leader() not in (None, former), 0.45)
    assert leader_of(cluster) != bad


@pytest.mark.slow
def test_a_distant_leader_stays_if_an_operator_chose_it():
    cluster = quick_cluster("chosen")
    distant = followers_of(cluster)[0]
    move_away(cluster, [distant], 0.9)
    assert write(cluster, leader_of(cluster), "a")
    engine_of(cluster, leader_of(cluster)).changes.submit(ConfigChange("lead", distant), 5000, lambda _error: None)
    send_requests(cluster, 10)
    assert leader_of(cluster) == distant
    assert not lack_of_progress(cluster, 20)
    cluster.machines[distant].speed.stalled = 4.0
    assert cluster.world.run_until_true(lambda: cluster.leader() not in (None, distant), 10)


@pytest.mark.slow
def test_the_jitter_of_a_distant_member_does_not_cost_it_its_leader():
    cluster = quick_cluster("jitter", 5)
    leader = leader_of(cluster)
    cluster.network.set_round_trip(leader, followers_of(cluster)[0], 2.0, jitter=1.0)
    cluster.world.run_for(8)
    assert not lack_of_progress(cluster, 20)


@pytest.mark.slow
def test_a_distant_member_that_lost_its_data_votes_again():
    cluster = quick_cluster("rejoin")
    distant = followers_of(cluster)[0]
    move_away(cluster, [distant], 2.0)
    assert write(cluster, leader_of(cluster), "a")
    cluster.kill(distant)
    cluster.replace_disk(distant, rejoin=True)
    cluster.start(distant)
    assert await_leader(cluster, 60)
    assert engine_of(cluster, distant).core.has_vote


def test_an_outage_is_not_taken_for_a_slow_link():
    cluster = quick_cluster("outage")
    one, other = followers_of(cluster)
    cluster.network.cut(one, other)
    cluster.world.run_for(4.5)
    cluster.network.heal_all()
    assert not cluster.world.run_until_true(lambda: engine_of(cluster, one).readiness.status().slow_links, 3, 0.1)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(16))
def test_one_outage_extends_no_timeout_after_its_end(seed):
    rng = Random(seed)
    cluster = quick_cluster(f"outage {seed}", rng.choice([3, 5]))
    cluster.world.run_for(rng.uniform(1, 2))
    one, other = rng.sample(list(cluster.members), 2)
    if seed % 2:
        cluster.pause(one)
    else:
        cluster.network.cut(one, other)
    cluster.world.run_for(rng.uniform(1.5, 6))
    cluster.resume(one)
    cluster.network.heal_all()
    assert not cluster.world.run_until_true(lambda: any(each.pace.allowance for each in cluster.engines()), 6)


@pytest.mark.slow
def test_a_slow_cluster_does_not_extend_the_requests_that_waited_for_a_paused_member():
    cluster = quick_cluster("paused")
    move_away(cluster, cluster.members, 0.6)
    paused = engine_of(cluster, followers_of(cluster)[0])
    cluster.pause(paused.node_id)
    cluster.world.run_for(4)
    cluster.resume(paused.node_id)
    cluster.world.run_for(0.01)
    assert not cluster.world.run_until_true(lambda: paused.pace.allowance > 0, 1.9)
    assert cluster.world.run_until_true(lambda: paused.pace.allowance > 0, 1)
