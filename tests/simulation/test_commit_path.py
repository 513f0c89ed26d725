"""What a commit costs and waits for, in virtual time: its steps, its messages, and their order."""

from __future__ import annotations

import pytest

from artemis.catalog.commands import Renew
from artemis.consensus.engine import APPLY_WAIT_S
from artemis.consensus.leadership import ANNOUNCE_RENEWALS_S, ANNOUNCE_S
from artemis.consensus.messages import AppendEntries
from artemis.consensus.timer import LATE_S, STALL_S
from artemis.outcomes import Renewed
from tests.simulation.harness.clients import FOREVER_MS, register
from tests.simulation.harness.cluster import Cluster
from tests.simulation.harness.directed import SERVICE, engine_of, followers_of, leader_of, names_on, settle
from tests.simulation.harness.network import NetworkSettings
from tests.simulation.harness.settings import Settings
from tests.simulation.harness.world import World

HOP_S = 0.0002
SYNC_S = 0.0006
"""A disk job takes half of this, and its completion up to the other half."""
WRITES = 40


def new_cluster(members=3):
    network = NetworkSettings(latency_min=HOP_S / 2, latency_max=HOP_S)
    settings = Settings(members=members, network=network, disk_job_min=SYNC_S / 2, disk_job_max=SYNC_S / 2)
    cluster = Cluster(World("commit path"), settings)
    cluster.start_all()
    settle(cluster)
    cluster.world.run_for(1.0)
    return cluster


def record(engine):
    """Return a live list of what an engine does from now on."""
    events = []
    send, advance, on_synced = engine.outbox.send, engine._advance, engine.durability.on_synced

    def recorded_send(peer, message):
        if isinstance(message, AppendEntries) and message.quiet:
            events.append("announce")
        send(peer, message)

    engine.outbox.send = recorded_send
    engine._advance = lambda: (events.append("step"), advance())
    engine.durability.on_synced = lambda: (events.append("synced"), on_synced())
    engine.applier.copies.append(lambda index, payload: events.append("apply"))
    return events


def run_until(cluster, condition):
    """Stop within a fraction of a network hop after ``condition`` becomes true."""
    deadline = cluster.world.now + 1
    while not condition():
        assert cluster.world.now < deadline
        cluster.world.run_for(HOP_S / 10)


def commit(cluster, node, command):
    """Return the seconds until ``node`` has the outcome of ``command``."""
    world, ends = cluster.world, []
    began = world.now
    engine_of(cluster, node).proposals.propose(command, None, 2_000, lambda outcome: ends.append(world.now))
    run_until(cluster, lambda: ends)
    return ends[0] - began


def change(number):
    return register(SERVICE, (f"i{number}",), FOREVER_MS)


@pytest.mark.slow
@pytest.mark.parametrize("members", [1, 3, 5])
def test_a_write_waits_only_for_the_network_and_the_disks_and_soon_reaches_every_member(members):
    cluster = new_cluster(members)
    rng = cluster.world.stream("writes")
    for number in range(5 * WRITES):
        # Two syncs, because a step of the lease clock may have begun one.
        assert commit(cluster, rng.choice(cluster.members), change(number)) <= 4 * HOP_S + 2 * SYNC_S
        if rng.random() < 0.3:
            cluster.world.run_for(ANNOUNCE_S + LATE_S + 2 * HOP_S + SYNC_S)
            assert len({engine.state.registry.revision for engine in cluster.engines()}) == 1


def test_a_single_change_is_announced_before_the_leader_applies_it():
    cluster = new_cluster()
    events = record(engine_of(cluster, leader_of(cluster)))
    commit(cluster, leader_of(cluster), change(0))
    assert events.index("announce") < events.index("apply")


def test_events_that_leave_no_work_get_no_step():
    cluster = new_cluster()
    leader, follower = (record(engine_of(cluster, node)) for node in (leader_of(cluster), followers_of(cluster)[0]))
    for number in range(WRITES):
        commit(cluster, leader_of(cluster), change(number))
    assert leader.count("step") <= 2 * WRITES + 3, "one to append, and one to apply"
    assert follower.count("step") <= WRITES + 3


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("is_renewal", "pause_s", "is_announced"),
    [
        (False, 0, False),
        (False, 2 * ANNOUNCE_S, True),
        (True, 2 * ANNOUNCE_S, False),
        (True, 2 * ANNOUNCE_RENEWALS_S, True),
    ],
)
def test_only_commits_of_back_to_back_writes_wait_for_the_next_entry(is_renewal, pause_s, is_announced):
    cluster = new_cluster()
    events = record(engine_of(cluster, leader_of(cluster)))
    announced = 0
    for number in range(WRITES):
        events.clear()
        commit(cluster, leader_of(cluster), Renew((1,)) if is_renewal else change(number))
        announced += "announce" in events
        cluster.world.run_for(pause_s)
    assert announced == pytest.approx(WRITES if is_announced else 0, abs=4)


@pytest.mark.parametrize("is_disk_hung", [False, True])
def test_a_follower_stores_before_it_applies_but_does_not_wait_for_a_hung_disk(is_disk_hung):
    cluster = new_cluster()
    leader, follower = leader_of(cluster), followers_of(cluster)[0]
    commit(cluster, leader, change(1))
    commit(cluster, leader, change(2))
    cluster.world.run_for(2 * SYNC_S)
    assert names_on(cluster, follower) == {"i1"}
    events = record(engine_of(cluster, follower))
    if is_disk_hung:
        cluster.machines[follower].speed.stalled = 60
    engine_of(cluster, leader).proposals.propose(change(0), None, 2_000, lambda outcome: None)
    cluster.world.run_for(2 * HOP_S + APPLY_WAIT_S + LATE_S)
    assert names_on(cluster, follower) == {"i1", "i2"}
    assert events[0] == ("step" if is_disk_hung else "synced")


@pytest.mark.parametrize(("writes", "is_starved", "at_once"), [(1, False, True), (5, False, False), (5, True, True)])
def test_a_read_from_a_peer_gets_its_step_at_once_unless_requests_can_be_batched(writes, is_starved, at_once):
    cluster = new_cluster()
    leader = engine_of(cluster, leader_of(cluster))
    for name in followers_of(cluster):
        cluster.machines[name].speed.stalled = 2 * SYNC_S  # so that an acknowledgement completes the commit
    for _ in range(2 * is_starved):
        leader.timer.stalls.ended(leader._clock(), 2 * STALL_S)
    for number in range(writes):
        leader.proposals.propose(change(number), None, 2_000, lambda outcome: None)
    left_work = []
    leader.after_message = lambda: left_work.append(leader.core.unfinished)
    run_until(cluster, lambda: not len(leader.proposals.pending))
    assert any(left_work) != at_once


def test_a_write_that_could_not_be_forwarded_leaves_with_the_next_message_of_the_leader():
    cluster = new_cluster()
    follower = engine_of(cluster, followers_of(cluster)[0])
    for number in range(5):
        follower.core.elections.leader_heard_at = float("-inf")
        follower.proposals.propose(change(number), None, 2_000, lambda outcome: None)
        run_until(cluster, lambda: follower.core.elections.has_live_leader)
        cluster.world.run_for(4 * HOP_S + 2 * SYNC_S)
        assert len(follower.proposals.pending) == 0


LINGER_MS = 15


def linger(cluster, node, ends, linger_ms=LINGER_MS):
    """Propose a renewal, and later append to ``ends`` when it was applied, and in which entry."""
    engine = engine_of(cluster, node)

    def resolve(outcome):
        assert isinstance(outcome, Renewed)
        ends.append((cluster.world.now, engine.state.registry.applied_index))

    engine.proposals.propose(Renew((1,)), None, 2_000, resolve, linger_ms=linger_ms)


@pytest.mark.parametrize("members", [3, 5])
def test_proposals_of_all_members_share_an_entry_if_they_may_linger(members):
    cluster = new_cluster(members)
    rng = cluster.world.stream("beats")
    for _ in range(5):
        ends = []
        for node in rng.sample(list(cluster.members), members):
            linger(cluster, node, ends)
            cluster.world.run_for(0.002)
        cluster.world.run_for(0.3)
        assert (len(ends), len({index for _, index in ends})) == (members, 1)


def test_no_proposal_waits_for_longer_than_it_may_linger_whatever_else_is_queued():
    cluster = new_cluster()
    rng = cluster.world.stream("proposals")
    proposals = []
    for _ in range(3 * WRITES):
        ends, linger_ms, node = [], rng.choice([0, 4, LINGER_MS, 100]), rng.choice(cluster.members)
        proposals.append((ends, cluster.world.now + linger_ms / 1000))
        linger(cluster, node, ends, linger_ms)
        cluster.world.run_for(rng.uniform(0, 0.02))
    cluster.world.run_for(0.2)
    for [(ended_at, _)], latest in proposals:
        assert ended_at <= latest + 2 * LATE_S + 4 * HOP_S + 2 * SYNC_S


def test_a_single_member_has_nobody_to_linger_for():
    cluster = new_cluster(1)
    ends = []
    linger(cluster, leader_of(cluster), ends)
    cluster.world.run_for(2 * SYNC_S)
    assert ends
