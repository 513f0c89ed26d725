"""Moments that seeds practically never reach, played by hand: each shows what one guard is for."""

from __future__ import annotations

from functools import partial

import pytest

from artemis.commands import Proposal, encode_proposal
from artemis.consensus.messages import Forward, ReadProbeReply, VoteGranted, VoteRequest
from artemis.consensus.proposals import CLOCK_BEHIND_MS
from artemis.outcomes import Registered
from artemis.registry import Registry
from tests.simulation.harness.clients import FOREVER_MS, Answer, register
from tests.simulation.harness.cluster import Cluster
from tests.simulation.harness.directed import converge, engine_of, followers_of, leader_of, quick_cluster, write
from tests.simulation.harness.network import Connection
from tests.simulation.harness.settings import Settings
from tests.simulation.harness.world import Violation, World
from tests.support.member import Member


def started(name: str) -> Cluster:
    cluster = Cluster(World(name), Settings())
    cluster.start_all()
    assert cluster.world.run_until_true(cluster.settled, within=30)
    return cluster


def propose(cluster: Cluster, node: str, name: str) -> list[Answer]:
    answers: list[Answer] = []
    engine = cluster.engine(node)
    assert engine is not None
    engine.proposals.propose(register("s", (name,), FOREVER_MS), None, 5_000, answers.append)
    return answers


def test_a_rejoined_member_has_no_vote_left_in_the_term_it_took_over() -> None:
    """The data it lost may have held a vote of that very term; a second one could elect a second leader."""
    member = Member()
    member.core.elections.adopt_term(5, "n2")
    member.sync()
    member.time += 60
    member.core.elections.on_vote_request("n3", VoteRequest(5, 100, 5, False))
    member.sync()
    assert not [message for _, message in member.take_sent() if isinstance(message, VoteGranted)]


def test_a_node_whose_apply_raises_stops(monkeypatch: pytest.MonkeyPatch) -> None:
    """The library applies an entry again whose apply raised, or goes on behind it (hazard F)."""
    cluster = started("apply raises")

    def broken(self: Registry, index: int, entry: object) -> list[None]:
        raise KeyError(index)

    monkeypatch.setattr(Registry, "apply", broken)
    propose(cluster, cluster.leader() or "n1", "x")
    with pytest.raises(Violation, match=r"stops itself: EntryFailed: .*KeyError"):
        cluster.world.run_for(5)


def test_what_was_forwarded_for_another_term_is_not_taken() -> None:
    """A proposal of the same node that came before it may have been dropped with the earlier leadership."""
    cluster = started("late forward")
    leader = cluster.agreed_leader()
    assert leader is not None
    follower = next(name for name in cluster.members if name != leader.node_id)
    engine = cluster.engine(follower)
    assert engine is not None
    late = encode_proposal(
        Proposal(follower, engine.journal.incarnation, 9, None, 1 << 60, register("s", ("late",), 1))
    )
    leader.on_message(follower, Forward(leader.core.term - 1, engine.journal.incarnation, ((9, late),)))
    answers = propose(cluster, follower, "x")
    assert cluster.world.run_until_true(lambda: bool(answers), within=6)
    assert isinstance(answers[0], Registered)


@pytest.mark.slow
def test_a_new_leader_does_not_vouch_for_what_it_has_not_applied() -> None:
    """A restarted leader has applied nothing yet, and a quorum may respond before its first entry is on its disk.

    That depends on the random disk speeds, and happens in nearly half of the attempts.
    """
    for attempt in range(8):
        cluster = started(f"restart of all {attempt}")
        for number in range(5):
            answers = propose(cluster, "n1", f"i{number}")
            assert cluster.world.run_until_true(lambda answers=answers: bool(answers), within=6)  # type: ignore[misc]
        cluster.watch.age_drift = cluster.settings.clock_drift
        cluster.power_cut(*cluster.members)
        for machine in cluster.machines.values():
            machine.speed.stalled = machine.rng.uniform(0.1, 0.4)
        cluster.start_all()
        assert cluster.world.run_until_true(partial(all_ready, cluster), within=30)


def all_ready(cluster: Cluster) -> bool:
    return all(engine.readiness.status().ready for engine in cluster.engines())


def test_an_answer_to_an_earlier_leadership_confirms_no_read() -> None:
    """Rounds are numbered anew in each leadership; the late answer was given before others could have led."""
    cluster = started("late answers")
    leader = cluster.agreed_leader()
    assert leader is not None
    followers = [name for name in cluster.members if name != leader.node_id]
    for name in followers:
        cluster.network.cut(leader.node_id, name)
        cluster.network.cut(name, leader.node_id)
    passed: list[object] = []
    leader.reads.barrier(5_000, passed.append)
    cluster.world.run_for(0.05)
    for number in range(1, 1000):
        leader.on_message(followers[0], ReadProbeReply(leader.core.term - 1, number))
    cluster.world.run_for(0.05)
    assert leader.core.role == "leader"
    assert not passed


class SlowlyReading(Member):
    """Its clock moves on while it is read, so that a loop which waits for the clock ends."""

    read_seconds = 0.0005

    def now(self) -> float:
        self.time += self.read_seconds
        return self.time


def test_an_entry_is_appended_although_the_process_stands_still_meanwhile() -> None:
    member = SlowlyReading()
    term = member.lead()
    member.read_seconds = 0.2
    index = member.core.append(b"x")
    assert member.journal[-1] == (b"\x00x", index, term)


def test_a_follower_that_needs_a_snapshot_costs_one_question_per_turn() -> None:
    """Told that there is no snapshot yet, the library asks again until a heartbeat period is over (hazard N3)."""
    member = SlowlyReading()
    member.lead_with_n3_far_behind()
    member.core.replication.broadcast()
    assert member.snapshots_for == ["n3"]


@pytest.mark.slow
@pytest.mark.parametrize("origin_stops", [False, True], ids=["its node gives up", "its node stops too"])
def test_a_forward_that_waited_for_a_stopped_leader_has_no_effect(origin_stops: bool) -> None:
    """Nobody takes the leader's place, and the lease clock stands still with it."""
    cluster = started("an old forward")
    leader, (origin, third) = leader_of(cluster), followers_of(cluster)
    cluster.pause(leader)
    cluster.pause(third)
    engine_of(cluster, origin).proposals.propose(register("s", ("old",), FOREVER_MS), None, 2_000, lambda _: None)
    cluster.world.run_for(0.2)
    if origin_stops:
        cluster.pause(origin)
    cluster.world.run_for(20.0)
    for node in (leader, origin, third):
        cluster.resume(node)
    assert cluster.world.run_until_true(lambda: write(cluster, third, "new"), within=10)
    converge(cluster, "new")


@pytest.mark.slow
@pytest.mark.parametrize("leases", [(), ("other",)], ids=["empty registry", "with a lease"])
@pytest.mark.parametrize("link", ["cut", "slow"])
def test_a_forward_that_the_network_held_back_has_no_effect(
    link: str, leases: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leader keeps its majority, so only the lease clock can tell that the budget is over. On the slow link,
    answers keep arriving."""
    cluster = quick_cluster("a forward under way")
    leader, origin = leader_of(cluster), followers_of(cluster)[0]
    for name in leases:
        assert write(cluster, leader, name)
    fly, held = Connection._fly, 2.0 + CLOCK_BEHIND_MS / 1000 + 0.1
    if link == "slow":
        monkeypatch.setattr(
            Connection, "_fly", lambda self, data, usual: fly(self, data, held if self.source == origin else usual)
        )
    cluster.world.run_for(5.0)
    if link == "cut":
        cluster.network.cut(origin, leader)
    engine_of(cluster, origin).proposals.propose(register("s", ("old",), FOREVER_MS), None, 2_000, lambda _: None)
    cluster.world.run_for(held)
    cluster.network.heal_all()
    registry = engine_of(cluster, leader).state.registry
    assert cluster.world.run_until_true(lambda: registry.last_proposal(origin) is not None, within=1), "it arrives"
    converge(cluster, *leases)
