"""Members come and go (``artemis.consensus.membership``, ``member_changes``): the log says who they are."""

from __future__ import annotations

from dataclasses import replace

import pytest

from artemis.consensus.members import ChangeVerb, ConfigChange
from artemis.consensus.messages import MembersReply, StateDigest, TimeoutNow, VoteGranted
from artemis.consensus.settings import Limits
from artemis.errors import ArtemisError, InvalidInput, Unavailable
from tests.simulation.harness.cluster import Cluster
from tests.simulation.harness.directed import (
    cluster_without_id,
    converge,
    engine_of,
    followers_of,
    leader_of,
    names_on,
    settle,
    settled_cluster,
    write,
)
from tests.simulation.harness.world import Violation
from tests.support.membership import changed, cluster_of, join, leave, voters_on

SMALL_LOG = Limits(snapshot_log_entries=10, snapshot_trailing_entries=1)


def decided(cluster: Cluster, leader: str, change: ConfigChange) -> str:
    """What the leader makes of a change at once."""
    replies: list[MembersReply] = []
    engine, process = engine_of(cluster, leader), cluster.machines[leader].process
    assert process is not None
    process.run(lambda: replies.append(engine.changes.handle_request(1, change)))
    return f"{replies[0].result}: {replies[0].reason}"


@pytest.mark.slow
def test_a_new_member_takes_the_state_and_gets_a_vote_when_it_has_kept_up() -> None:
    cluster = settled_cluster("join")
    assert write(cluster, "n1", "a")
    assert changed(cluster, "n1", "add", "n4") is None
    cluster.add_machine("n4")
    cluster.start("n4")
    cluster.world.run_for(8)
    assert names_on(cluster, "n4") == {"a"}
    assert all(voters_on(cluster, name) == {"n1", "n2", "n3"} for name in cluster.members)
    cluster.world.run_for(8)
    assert all(voters_on(cluster, name) == set(cluster.members) for name in cluster.members)
    assert write(cluster, "n4", "b")
    converge(cluster, "a", "b")


@pytest.mark.slow
def test_a_read_replica_never_gets_a_vote_and_answers_like_the_others() -> None:
    cluster = cluster_of("replica")
    assert changed(cluster, "n1", "add", "n4") is None
    cluster.add_machine("n4")
    cluster.settings.timing = replace(cluster.settings.timing, promotion_ms=None)
    cluster.start("n4")
    cluster.world.run_for(30)
    assert voters_on(cluster, leader_of(cluster)) == {"n1", "n2", "n3"}
    assert write(cluster, "n4", "a")
    leader = leader_of(cluster)
    cluster.kill(leader)
    assert cluster.world.run_until_true(lambda: cluster.leader() not in (None, leader), within=10)
    assert write(cluster, "n4", "b")
    cluster.start(leader)
    converge(cluster, "a", "b")


def test_a_new_member_in_quarantine_gets_no_vote_and_does_not_stop() -> None:
    cluster = cluster_of("quarantine")
    assert changed(cluster, "n1", "add", "n4") is None
    cluster.add_machine("n4")
    cluster.start("n4")
    assert cluster.world.run_until_true(lambda: engine_of(cluster, "n4").readiness.status().ready, within=10)
    cluster.watch.damaged.add("n4")
    engine_of(cluster, "n4").digests.quarantined = "its state differs"
    cluster.world.run_for(3)
    assert engine_of(cluster, "n4").readiness.stopped is None
    assert voters_on(cluster, leader_of(cluster)) == {"n1", "n2", "n3"}


@pytest.mark.slow
def test_a_member_without_a_vote_counts_for_nothing() -> None:
    """Neither for a commit nor for an election, although it answers."""
    cluster = settled_cluster("learner")
    assert changed(cluster, "n1", "add", "n4") is None
    cluster.add_machine("n4")
    cluster.start("n4")
    cluster.world.run_for(3)
    leader = leader_of(cluster)
    term = engine_of(cluster, leader).core.term
    for name in [name for name in ("n1", "n2", "n3") if name != leader]:
        cluster.kill(name)
    assert not write(cluster, leader, "lost", 2_000)
    assert not write(cluster, "n4", "lost too", 2_000)
    cluster.world.run_for(20)
    assert cluster.leader() is None
    assert engine_of(cluster, "n4").core.term == term
    assert voters_on(cluster, leader) == {"n1", "n2", "n3"}


@pytest.mark.slow
def test_a_cluster_grows_from_three_to_five_and_shrinks_again() -> None:
    cluster = cluster_of("3-5-3", limits=SMALL_LOG)
    names = []
    for step, node in enumerate(("n4", "n5", "n1", "n2")):
        for number in range(8):
            names.append(f"{step}-{number}")
            assert write(cluster, cluster.members[-1], names[-1])
        (leave if node in cluster.members else join)(cluster, node)
    assert cluster.members == ("n3", "n4", "n5")
    cluster.kill("n4")
    assert cluster.world.run_until_true(lambda: cluster.leader() is not None, within=10)
    assert write(cluster, "n5", "last", 10_000)
    converge(cluster, *names, "last")


def test_one_member_grows_to_three() -> None:
    cluster = cluster_of("1-3", members=1)
    assert write(cluster, "n1", "a")
    join(cluster, "n2")
    join(cluster, "n3")
    cluster.kill("n1")
    assert cluster.world.run_until_true(lambda: cluster.leader() is not None, within=10)
    assert write(cluster, "n2", "b", 10_000)
    converge(cluster, "a", "b")


@pytest.mark.slow
def test_the_configuration_survives_a_restart_from_the_log_and_from_a_snapshot() -> None:
    cluster = cluster_of("restart", limits=SMALL_LOG)
    join(cluster, "n4")
    for number in range(2):
        cluster.power_cut(*cluster.members)
        cluster.start_all()
        settle(cluster)
        assert all(voters_on(cluster, name) == {"n1", "n2", "n3", "n4"} for name in cluster.members)
        for each in range(30):
            assert write(cluster, "n1", f"{number}-{each}")
    assert all(engine.journal.configurations.newest_index < engine.journal.first_index for engine in cluster.engines())


def test_a_configuration_counts_from_the_log_and_not_from_its_commit() -> None:
    """A leader that is cut off appends one. It is in force there, also after a restart, until it is truncated."""
    cluster = cluster_of("truncated")
    join(cluster, "n4")
    old = leader_of(cluster)
    others = [name for name in cluster.members if name != old]
    for name in others:
        cluster.network.cut(old, name)
        cluster.network.cut(name, old)
    removed = others[0]
    assert isinstance(changed(cluster, old, "remove", removed, 1_500), Unavailable)
    assert voters_on(cluster, old) == set(cluster.members) - {removed}
    cluster.kill(old)
    cluster.start(old)
    cluster.world.run_for(1)
    assert voters_on(cluster, old) == set(cluster.members) - {removed}
    assert cluster.world.run_until_true(lambda: leader_of(cluster) in others, within=10)
    assert write(cluster, others[1], "a", 10_000)
    converge(cluster, "a")
    assert voters_on(cluster, old) == set(cluster.members)


def test_a_removed_member_is_told_when_it_returns() -> None:
    cluster = cluster_of("told later", limits=SMALL_LOG)
    join(cluster, "n4")
    cluster.kill("n2")
    assert cluster.world.run_until_true(lambda: cluster.leader() is not None, within=10)
    assert changed(cluster, "n1", "remove", "n2") is None
    assert changed(cluster, "n1", "remove", "n2") is None
    for number in range(30):
        assert write(cluster, "n1", f"{number}")
    cluster.start("n2")
    assert cluster.world.run_until_true(lambda: "n2" not in cluster.members, within=10)
    settle(cluster)


def test_a_member_that_leaves_before_it_has_the_log_is_told() -> None:
    """After a restart it only knows the founders, and they are gone."""
    cluster = cluster_without_id("short log", members=1)
    join(cluster, "n2")
    leave(cluster, "n1")
    assert changed(cluster, "n2", "add", "n3") is None
    cluster.add_machine("n3")
    cluster.start("n3")
    cluster.world.run_for(0.01)
    assert cluster.world.run_until_true(lambda: engine_of(cluster, "n3").bootstrap.done, within=10, step=0.0002)
    cluster.network.cut("n2", "n3")
    cluster.network.cut("n3", "n2")
    assert changed(cluster, "n2", "remove", "n3") is None
    assert engine_of(cluster, "n3").journal.configurations.newest is None
    cluster.kill("n3")
    cluster.network.heal_all()
    cluster.start("n3")
    assert cluster.world.run_until_true(lambda: "n3" not in cluster.members, within=10)


def test_the_leader_hands_over_before_it_leaves() -> None:
    cluster = cluster_of("leader leaves")
    leader = leader_of(cluster)
    term = engine_of(cluster, leader).core.term
    assert changed(cluster, leader, "remove", leader) is None
    assert cluster.world.run_until_true(lambda: leader not in cluster.members, within=10)
    settle(cluster)
    assert engine_of(cluster, leader_of(cluster)).core.term == term + 1
    assert write(cluster, cluster.members[0], "a")


@pytest.mark.parametrize("verb", ["remove", "promote"])
def test_a_change_that_would_leave_no_majority_is_refused(verb: ChangeVerb) -> None:
    """n1, n2 and n3 with n3 away: without n2 there is none."""
    cluster = cluster_of(f"majority {verb}")
    away, other = followers_of(cluster)
    leader = leader_of(cluster)
    if verb == "promote":
        assert changed(cluster, leader, "add", "n4") is None
        late = changed(cluster, leader, "promote", "n4", 1_000)  # nobody has ever heard of it
        assert isinstance(late, Unavailable)
        assert "has not caught up" in late.message
        return
    cluster.kill(away)
    cluster.world.run_for(1)
    refused = changed(cluster, leader, verb, other)
    assert isinstance(refused, InvalidInput)
    assert f"without a response from {away}" in refused.message
    assert changed(cluster, leader, verb, away) is None


def test_a_change_is_not_sent_to_a_silent_leader_and_fails_for_certain() -> None:
    cluster = cluster_of("silent leader")
    asked, other = followers_of(cluster)
    cluster.kill(leader_of(cluster))
    cluster.kill(other)
    cluster.world.run_for(3)
    refused = changed(cluster, asked, "add", "n4", 1_000)
    assert isinstance(refused, Unavailable)
    assert refused.definite


def test_a_member_that_was_never_added_waits() -> None:
    cluster = cluster_of("uninvited")
    cluster.add_machine("n4")
    cluster.start("n4")
    cluster.world.run_for(3)
    assert not engine_of(cluster, "n4").bootstrap.done
    assert changed(cluster, "n1", "add", "n4") is None
    settle(cluster)


def test_a_member_that_the_followers_log_does_not_name_can_lead_it() -> None:
    """n3 was away while n4 got its vote and became the leader."""
    cluster = cluster_of("unknown leader")
    cluster.kill("n3")
    assert cluster.world.run_until_true(lambda: cluster.leader() is not None, within=10)
    assert changed(cluster, "n1", "add", "n4") is None
    cluster.add_machine("n4")
    cluster.start("n4")
    assert cluster.world.run_until_true(lambda: "n4" in voters_on(cluster, leader_of(cluster)), within=30)
    cluster.world.run_for(1)
    while (leader := leader_of(cluster)) != "n4":
        engine_of(cluster, leader).outbox.send("n4", TimeoutNow(engine_of(cluster, leader).core.term))
        cluster.world.run_for(2)
    for name in ("n1", "n2"):  # only n4 can tell n3 about itself
        cluster.network.cut(name, "n3")
        cluster.network.cut("n3", name)
    cluster.start("n3")
    cluster.world.run_for(0.1)
    assert cluster.world.run_until_true(lambda: "n4" in voters_on(cluster, "n3"), within=20)
    converge(cluster)


def test_a_leader_commits_an_entry_of_its_own_term_before_a_change() -> None:
    """Otherwise concurrent membership changes of the old and the new leader could commit with disjoint quorums."""
    cluster = cluster_of("own term", members=4)
    old = leader_of(cluster)
    cluster.kill(old)
    assert cluster.world.run_until_true(lambda: cluster.leader() not in (None, old), within=10, step=0.0005)
    new = leader_of(cluster)
    away, _ = (name for name in cluster.members if name not in (old, new))
    cluster.network.cut(away, new)
    cluster.network.cut(new, away)
    assert "an entry of its term" in decided(cluster, new, ConfigChange("remove", old))
    assert isinstance(changed(cluster, new, "remove", old, 300), Unavailable)


def test_the_next_change_waits_until_the_last_is_committed() -> None:
    cluster = cluster_of("two at once", members=5)
    leader = leader_of(cluster)
    first, second, *_ = followers_of(cluster)
    for name in followers_of(cluster):
        cluster.network.cut(leader, name)
    assert "not committed yet" in decided(cluster, leader, ConfigChange("remove", first))
    assert "previous membership change is not committed" in decided(cluster, leader, ConfigChange("remove", second))
    assert voters_on(cluster, leader) == set(cluster.members) - {first}


def test_a_vote_of_a_member_without_one_elects_nobody() -> None:
    cluster = cluster_of("vote", limits=SMALL_LOG)
    candidate, other = followers_of(cluster)
    cluster.kill(other)
    cluster.kill(leader_of(cluster))
    elections = engine_of(cluster, candidate).core.elections
    elections.transfer = True
    elections.campaign_now()
    assert cluster.world.run_until_true(lambda: engine_of(cluster, candidate).core.role == "candidate", within=5)
    process = cluster.machines[candidate].process
    assert process is not None
    process.run(lambda: elections.on_vote_granted("n4", VoteGranted(engine_of(cluster, candidate).core.term)))
    assert engine_of(cluster, candidate).core.role == "candidate"


def test_a_read_needs_a_majority_of_the_present_members() -> None:
    cluster = cluster_of("read")
    join(cluster, "n4")
    join(cluster, "n5")
    leader = leader_of(cluster)
    for name in followers_of(cluster)[1:]:
        cluster.network.cut(leader, name)
        cluster.network.cut(name, leader)
    answers: list[ArtemisError | None] = []
    engine_of(cluster, leader).reads.barrier(300, answers.append)
    assert cluster.world.run_until_true(lambda: bool(answers), within=2)
    assert isinstance(answers[0], Unavailable)


def test_an_added_member_whose_data_is_gone_does_not_start() -> None:
    cluster = cluster_of("gone")
    join(cluster, "n4")
    cluster.kill("n4")
    cluster.replace_disk("n4")
    cluster.start("n4")
    with pytest.raises(Violation, match=r"n4 stops itself: .* knows this member with other data.*--rejoin"):
        cluster.world.run_for(5)


@pytest.mark.slow
def test_other_data_under_the_id_of_a_new_member_is_not_remembered() -> None:
    cluster = cluster_of("former")
    engine_of(cluster, "n2").rollback_detector.on_report("n4", StateDigest(1_000, 1, 4))
    assert changed(cluster, "n1", "add", "n4") is None
    engine_of(cluster, "n1").rollback_detector.on_report("n4", StateDigest(1_000, 1, 4))
    cluster.add_machine("n4")
    cluster.start("n4")
    cluster.world.run_for(8)
    assert 0 < engine_of(cluster, followers_of(cluster)[0]).rollback_detector.indexes["n4"] < 1_000


def test_an_added_member_rejoins() -> None:
    cluster = cluster_of("rejoins", limits=SMALL_LOG)
    join(cluster, "n4")
    assert write(cluster, "n1", "a")
    cluster.kill("n4")
    cluster.replace_disk("n4", rejoin=True)
    cluster.start("n4")
    settle(cluster)
    cluster.kill("n4")
    cluster.start("n4")
    converge(cluster, "a")


def test_without_a_leader_a_change_is_refused_within_its_time_budget() -> None:
    cluster = cluster_of("budget")
    leader, (left, other) = leader_of(cluster), followers_of(cluster)
    cluster.kill(leader)
    cluster.kill(other)
    began = cluster.world.now
    assert isinstance(changed(cluster, left, "add", "n4", timeout_ms=250), Unavailable)
    assert cluster.world.now - began < 0.3


@pytest.mark.slow
def test_a_new_leader_does_not_guess_how_far_a_dead_member_is_behind() -> None:
    cluster = cluster_of("behind")
    dead, (left, _) = leader_of(cluster), followers_of(cluster)
    cluster.kill(dead)
    assert write(cluster, left, "a")
    members = engine_of(cluster, leader_of(cluster)).changes.describe().members
    assert [member.node_id for member in members if member.behind is None] == [dead]


@pytest.mark.slow
@pytest.mark.parametrize("lost", [("n5", "n1"), ("n1", "n5"), ("n4", "n5")], ids="-".join)
@pytest.mark.parametrize("together", [False, True], ids=["one after the other", "together"])
def test_members_with_different_settings_rejoin(lost: tuple[str, ...], together: bool) -> None:
    """Each must hear of the other, so their link must not depend on the members in their settings."""
    cluster = cluster_of("two rejoin", limits=SMALL_LOG)
    join(cluster, "n4")
    join(cluster, "n5")
    assert write(cluster, "n1", "a")
    for node in lost:
        cluster.kill(node)
        cluster.replace_disk(node, rejoin=True)
        cluster.start(node)
        if not together:
            settle(cluster)
    converge(cluster, "a")
