"""Who may join (``artemis.consensus.bootstrap``): no member that may have lost its votes or acknowledged entries."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import pytest

from artemis.consensus.bootstrap import Bootstrap
from artemis.consensus.members import ConfigChange
from artemis.consensus.messages import IntroductionReply
from artemis.errors import Unavailable
from tests.simulation.harness.clients import FOREVER_MS, register
from tests.simulation.harness.directed import (
    cluster_without_id,
    engine_of,
    followers_of,
    leader_of,
    names_on,
    new_cluster,
    settle,
    settled_cluster,
    write,
)
from tests.simulation.harness.world import Violation


def test_a_cluster_begins_when_all_its_members_run() -> None:
    """Two new members do not know whether the third has data and they lost theirs."""
    cluster = new_cluster("founding")
    cluster.start("n1")
    cluster.start("n2")
    cluster.world.run_for(20)
    assert cluster.leader() is None
    assert any("waiting for n3" in reason for reason in engine_of(cluster, "n1").readiness.status().reasons)
    cluster.start("n3")
    settle(cluster)


@pytest.mark.parametrize("kind", ["write", "barrier", "revision", "members"])
def test_a_member_that_waits_for_admission_refuses_within_the_time_budget(kind: str) -> None:
    cluster = new_cluster("not admitted")
    cluster.start("n1")
    engine, answers = engine_of(cluster, "n1"), list[object]()
    ask: dict[str, Callable[[int, Callable[[object], None]], None]] = {
        "write": partial(engine.proposals.propose, register("s", ("x",), FOREVER_MS), None),
        "barrier": engine.reads.barrier,
        "revision": partial(engine.reads.applied, 1),
        "members": partial(engine.changes.submit, ConfigChange("remove", "n2")),
    }
    for budget_ms in range(10, 500, 35):
        ask[kind](budget_ms, answers.append)
        cluster.world.run_for(budget_ms / 1000 + 0.03)
        assert answers, f"no response within {budget_ms} ms"
        refusal = answers.pop()
        assert isinstance(refusal, Unavailable)
        assert refusal.definite


def test_a_founder_that_was_slow_is_admitted_by_the_others() -> None:
    cluster = new_cluster("slow founder")
    cluster.start_all()
    cluster.world.run_for(0.05)
    cluster.network.cut("n3", "n1")
    cluster.network.cut("n3", "n2")
    cluster.network.cut("n1", "n3")
    cluster.network.cut("n2", "n3")
    cluster.world.run_for(5)
    cluster.kill("n3")
    cluster.network.heal_all()
    cluster.start("n3")
    settle(cluster)


def test_a_member_whose_data_is_gone_does_not_start() -> None:
    cluster = settled_cluster("gone")
    assert write(cluster, "n1", "a")
    cluster.kill("n2")
    cluster.replace_disk("n2")
    cluster.start("n2")
    with pytest.raises(Violation, match=r"n2 stops itself: .* knows this member with other data.*--rejoin"):
        cluster.world.run_for(5)


def test_a_restart_does_not_make_a_lost_member_new() -> None:
    """Its second start finds a journal; only an admitted one takes part."""
    cluster = settled_cluster("gone twice")
    for name in ("n1", "n3"):
        cluster.network.cut("n2", name)
        cluster.network.cut(name, "n2")
    cluster.kill("n2")
    cluster.replace_disk("n2")
    for _ in range(2):
        cluster.start("n2")
        cluster.world.run_for(3)
        cluster.kill("n2")
    cluster.network.heal_all()
    cluster.start("n2")
    with pytest.raises(Violation, match="n2 stops itself"):
        cluster.world.run_for(5)


@pytest.mark.sample(1)
@pytest.mark.parametrize("members", [3, 5])
def test_a_rejoining_member_takes_the_state_and_then_takes_part(members: int) -> None:
    cluster = settled_cluster(f"rejoin {members}", members)
    for number in range(10):
        assert write(cluster, "n1", f"i{number}")
    cluster.kill("n2")
    cluster.replace_disk("n2", rejoin=True)
    cluster.start("n2")
    settle(cluster)
    assert names_on(cluster, "n2") == {f"i{number}" for number in range(10)}
    # It counts again: with it a majority is left when others stop.
    for name in cluster.members[2 : 2 + members // 2]:
        cluster.kill(name)
    assert cluster.world.run_until_true(lambda: write(cluster, "n1", "late"), within=20)
    cluster.start_all()
    settle(cluster)


def test_a_rejoining_member_says_that_it_waits_for_a_majority_of_the_others() -> None:
    cluster = settled_cluster("rejoin without a majority")
    assert write(cluster, "n1", "a")
    cluster.kill("n3")
    cluster.kill("n2")
    cluster.replace_disk("n2", rejoin=True)
    cluster.start("n2")
    cluster.world.run_for(5)
    reasons = engine_of(cluster, "n2").readiness.status().reasons
    assert any("waiting for a leader that a quorum confirms" in reason for reason in reasons)
    assert not any("new cluster" in reason for reason in reasons)
    cluster.start("n3")
    settle(cluster)
    assert names_on(cluster, "n2") == {"a"}


def test_the_state_may_come_before_the_names_of_the_founders(monkeypatch: pytest.MonkeyPatch) -> None:
    """A reply to an introduction waits for its sender's disk, so the leader's state can arrive first.

    A member admitted at that point would record itself as the only founder. Its next start would then fail, because the
    stored members differ from the configured ones.
    """
    cluster = cluster_without_id("state before names")
    assert write(cluster, "n1", "a")
    held: list[tuple[Bootstrap, str, IntroductionReply]] = []
    heard = Bootstrap.on_introduction_reply
    with monkeypatch.context() as patch:
        patch.setattr(Bootstrap, "on_introduction_reply", lambda *reply: held.append(reply))
        cluster.kill("n2")
        cluster.replace_disk("n2", rejoin=True)
        cluster.start("n2")
        cluster.world.run_for(3)
        assert held
        assert not engine_of(cluster, "n2").bootstrap.done
    for reply in held:
        heard(*reply)
    settle(cluster)
    cluster.kill("n2")
    cluster.start("n2")
    settle(cluster)
    assert set(engine_of(cluster, "n2").journal.founders) == set(cluster.members)


@pytest.mark.slow
def test_a_rejoining_member_helps_nobody_who_lacks_what_it_acknowledged() -> None:
    """n1 and n2 hold a write that n3 missed; n2's disk is replaced while n1 is down. n2 and n3 are a majority by
    number, and must not elect."""
    cluster = settled_cluster("lost acknowledgement")
    cluster.kill("n3")
    assert cluster.world.run_until_true(lambda: write(cluster, "n1", "precious"), within=20)
    cluster.kill("n2")
    cluster.kill("n1")
    cluster.replace_disk("n2", rejoin=True)
    cluster.start("n2")
    cluster.start("n3")
    cluster.world.run_for(20)
    assert cluster.leader() is None
    cluster.start("n1")
    settle(cluster)
    assert all(names_on(cluster, name) == {"precious"} for name in cluster.members)


def test_a_rejoining_member_hears_of_all_before_it_has_a_vote() -> None:
    """A member votes for a partitioned candidate, and then loses its disk.

    If it voted again in that term, two candidates could each collect a quorum, and the term would have two leaders.
    """
    cluster = cluster_without_id("lost vote", members=5)
    assert write(cluster, "n1", "a")
    leader = leader_of(cluster)
    candidate, voter, *rest = followers_of(cluster)
    for name in (leader, *rest):
        cluster.network.cut(name, candidate)
        cluster.network.cut(candidate, name)
    elections = engine_of(cluster, candidate).core.elections
    elections.transfer = True
    elections.campaign_now()
    assert cluster.world.run_until_true(lambda: len(elections._voters[1]) == 1, within=5), "its vote has arrived"
    term = engine_of(cluster, candidate).core.term
    cluster.network.cut(voter, candidate)
    cluster.network.cut(candidate, voter)
    cluster.kill(voter)
    cluster.replace_disk(voter, rejoin=True)
    cluster.start(voter)
    waits = f"waits until it has heard of {candidate}"
    assert cluster.world.run_until_true(
        lambda: any(waits in reason for reason in engine_of(cluster, voter).readiness.status().reasons), within=20
    )
    assert names_on(cluster, voter) == {"a"}
    # After a restart, the member must reach the same waiting state, although nothing was committed meanwhile.
    cluster.kill(voter)
    cluster.start(voter)
    assert cluster.world.run_until_true(
        lambda: any(waits in reason for reason in engine_of(cluster, voter).readiness.status().reasons), within=20
    )
    cluster.network.heal_all()
    settle(cluster)
    assert engine_of(cluster, voter).core.term >= term


def test_other_settings_do_not_change_the_members() -> None:
    """Else each of two halves of a cluster could see a majority."""
    cluster = cluster_without_id("members")
    for name in cluster.members:
        cluster.kill(name)
        cluster.machines[name].peers = ("n1", "n2", "n3", "n4", "n5")
    cluster.start_all()
    settle(cluster)
    assert all(engine.core.voters == {"n1", "n2", "n3"} for engine in cluster.engines())
