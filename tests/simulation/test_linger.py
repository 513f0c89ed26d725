"""Proposals that may linger share an entry across nodes, and delay nothing else."""

from artemis.outcomes import Registered
from tests.simulation.directed import leader_of
from tests.simulation.test_idle import resting
from tests.simulation.test_schedules import FOREVER_MS, engine_of, register

LINGER_MS = 200


def propose(cluster, node, linger_ms, done):
    began = cluster.world.now
    command = register("s", (f"{node}-{began}",), FOREVER_MS)

    def resolve(outcome):
        done.append((outcome, cluster.world.now - began))

    engine_of(cluster, node).proposals.propose(command, None, 3_000, resolve, linger_ms=linger_ms)


def test_lingering_proposals_of_all_nodes_share_one_entry():
    cluster, done = resting(), []
    journal = engine_of(cluster, leader_of(cluster)).journal
    before = journal.last_index
    for node in cluster.members:
        propose(cluster, node, LINGER_MS, done)
        cluster.world.run_for(0.04)
    assert cluster.world.run_until_true(lambda: len(done) == 3, within=1.0)
    assert journal.last_index == before + 1
    assert all(isinstance(outcome, Registered) for outcome, _ in done)
    assert 0.95 * LINGER_MS <= 1000 * max(took for _, took in done) < LINGER_MS + 80


def test_an_ordinary_proposal_takes_the_lingering_ones_along():
    cluster, done = resting(), []
    first, second, _ = cluster.members
    propose(cluster, first, 2_000, done)
    cluster.world.run_for(0.04)
    propose(cluster, second, 0, done)
    assert cluster.world.run_until_true(lambda: len(done) == 2, within=0.1)


def test_a_lingering_proposal_survives_the_loss_of_the_leader():
    cluster, done = resting(), []
    leader = leader_of(cluster)
    propose(cluster, next(node for node in cluster.members if node != leader), LINGER_MS, done)
    cluster.world.run_for(0.04)
    cluster.kill(leader)
    assert cluster.world.run_until_true(lambda: bool(done), within=3.0)
    assert isinstance(done[0][0], Registered)


def test_writes_time_out_while_a_proposal_lingers_behind_a_full_pipeline():
    cluster, done = resting(), []
    leader = leader_of(cluster)
    engine = engine_of(cluster, leader)
    for node in set(cluster.members) - {leader}:
        cluster.pause(node)
    for linger_ms in (0, 0, 5):
        command = register("s", (f"i-{cluster.world.now}",), FOREVER_MS)
        engine.proposals.propose(command, None, 50, done.append, linger_ms=linger_ms)
        cluster.world.run_for(0.002)
    for _ in range(40):
        engine.timer.wake()  # as each request at a busy node does
        cluster.world.run_for(0.002)
    assert engine.core.role == "leader"
    assert len(done) == 3
