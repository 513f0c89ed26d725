"""Cluster ids and member incarnations (``artemis.consensus.credentials``, ``identities``, ``joins``)."""

from __future__ import annotations

from dataclasses import replace

import pytest

from artemis.consensus.credentials import Credentials
from artemis.consensus.messages import Introduction
from artemis.errors import InvalidInput
from tests.simulation.harness.directed import (
    cluster_without_id,
    converge,
    engine_of,
    followers_of,
    leader_of,
    names_on,
    new_cluster,
    settle,
    settled_cluster,
    write,
)
from tests.simulation.harness.foreign import ForeignNodes
from tests.simulation.harness.world import Violation
from tests.support.membership import changed, cluster_of, join, leave, start_unobserved, voters_on


def status_of(cluster, name):
    return engine_of(cluster, name).readiness.status()


def cluster_ids(cluster):
    return {engine.identities.cluster_id for engine in cluster.engines()}


def isolate(cluster, *names):
    for name in names:
        for other in set(cluster.members) - set(names):
            cluster.network.cut(name, other)
            cluster.network.cut(other, name)


def disk_of_a_former_cluster(name, *, has_id=True):
    """The data of ``name`` in a cluster n1-n3 that wrote more than any cluster of these tests."""
    former = settled_cluster("former") if has_id else cluster_without_id("former")
    assert all(write(former, "n1", f"former-{number}") for number in range(40))
    former.world.run_for(3)
    former.kill(name)
    return former.machines[name].disk


# Cluster ids


def test_each_bootstrap_draws_an_id_that_all_members_keep():
    one, other = cluster_of("one"), cluster_of("other")
    (cluster_id,) = cluster_ids(one)
    assert len(cluster_id) == 16
    assert cluster_ids(other) != {cluster_id}
    join(one, "n4")
    for name in one.members:
        one.take_snapshot(name)
    one.world.run_for(1)
    one.power_cut(*one.members)
    converge(one)
    assert cluster_ids(one) == {cluster_id}


def test_an_existing_cluster_gets_its_id_once_all_members_can_read_it():
    cluster = cluster_without_id("upgrade")
    assert write(cluster, "n1", "a")
    away = followers_of(cluster)[0]
    cluster.kill(away)
    leader = leader_of(cluster)
    cluster.kill(leader)
    cluster.start(leader)
    cluster.world.run_for(2)
    cluster.settings.upgraded_at = 0.0
    cluster.world.run_for(5)
    assert cluster_ids(cluster) == {b""}
    converge(cluster, "a")
    assert cluster.world.run_until_true(lambda: len(cluster_ids(cluster)) == 1 and b"" not in cluster_ids(cluster), 5)


def test_a_member_that_missed_the_id_is_recognised_by_its_journal():
    cluster = cluster_without_id("missed")
    away = followers_of(cluster)[0]
    cluster.kill(away)
    cluster.settings.upgraded_at = 0.0
    cluster.world.run_for(3)
    assert cluster_ids(cluster) == {engine_of(cluster, leader_of(cluster)).identities.cluster_id} != {b""}
    assert write(cluster, leader_of(cluster), "a")
    converge(cluster, "a")


def test_a_member_that_was_removed_before_the_id_is_still_told():
    cluster = cluster_without_id("left before the id")
    leader, away = leader_of(cluster), followers_of(cluster)[0]
    cluster.kill(away)
    assert changed(cluster, leader, "remove", away) is None
    cluster.settings.upgraded_at = 0.0
    cluster.world.run_for(2)
    assert b"" not in cluster_ids(cluster)
    cluster.start(away)
    assert cluster.world.run_until_true(lambda: away not in cluster.members, within=5)


@pytest.mark.slow
@pytest.mark.parametrize("has_id", [True, False], ids=["with an id", "of an older version"])
@pytest.mark.parametrize("when", ["before", "after"])
def test_a_former_member_neither_stops_nor_blocks_the_new_cluster(when, has_id):
    """n1 starts a new cluster and n2 joins it. The former n3 starts before or after that."""
    disk = disk_of_a_former_cluster("n3", has_id=has_id)
    cluster = cluster_of("new", members=1)
    assert write(cluster, "n1", "new")
    if when == "before":
        start_unobserved(cluster, "n3", disk)
    term = engine_of(cluster, "n1").core.term
    assert changed(cluster, "n1", "add", "n2") is None
    cluster.add_machine("n2")
    cluster.start("n2")
    assert cluster.world.run_until_true(lambda: "n2" in voters_on(cluster, "n1"), within=10)
    if when == "after":
        start_unobserved(cluster, "n3", disk)
    cluster.world.run_for(10)
    assert write(cluster, "n2", "later")
    cluster.world.run_for(1)
    assert [names_on(cluster, name) for name in ("n1", "n2")] == [{"new", "later"}] * 2
    assert engine_of(cluster, "n1").core.term == term
    former = cluster.machines["n3"]
    assert not former.running
    assert "data_dir belongs to another cluster than n1, n2" in former.stop_reason


def test_a_former_member_joins_as_its_message_advises():
    cluster = cluster_of("advice", members=1)
    join(cluster, "n2")
    former = start_unobserved(cluster, "n3", disk_of_a_former_cluster("n3"))
    assert cluster.world.run_until_true(lambda: not former.running, within=5)
    assert "artemis member add" in former.stop_reason
    assert "--rejoin" in former.stop_reason
    assert changed(cluster, "n1", "add", "n3") is None
    cluster.add_machine("n3")
    cluster.replace_disk("n3", rejoin=True)
    assert write(cluster, "n1", "new")
    converge(cluster, "new")


def test_a_node_of_another_cluster_does_not_depose_the_leader():
    cluster = cluster_of("depose")
    leader, victim = leader_of(cluster), followers_of(cluster)[0]
    term = engine_of(cluster, leader).core.term
    cluster.kill(victim)
    ForeignNodes(cluster).start(victim)
    warning = f"the node at the address of {victim} belongs to another cluster, and is rejected"
    assert cluster.world.run_until_true(lambda: warning in status_of(cluster, leader).warnings, within=3)
    cluster.world.run_for(5)
    assert status_of(cluster, leader).ready
    assert (leader_of(cluster), engine_of(cluster, leader).core.term) == (leader, term)
    assert write(cluster, leader, "a")
    converge(cluster, "a")


@pytest.mark.slow
def test_a_running_member_is_not_stopped_by_a_quorum_of_foreign_nodes():
    disks = {name: disk_of_a_former_cluster(name) for name in ("n2", "n3")}
    cluster = cluster_of("outnumbered")
    assert write(cluster, "n1", "a")
    own = {name: cluster.machines[name] for name in disks}
    for name, disk in disks.items():
        cluster.kill(name)
        start_unobserved(cluster, name, disk)
    cluster.world.run_for(10)
    assert any("belongs to another cluster than n2, n3" in reason for reason in status_of(cluster, "n1").reasons)
    for name, machine in own.items():
        cluster.kill(name)
        cluster.machines[name] = machine
    converge(cluster, "a")


@pytest.mark.slow
def test_an_open_link_is_closed_when_its_ends_enter_different_clusters():
    """The former n3 dials n2 while n2 is still empty, and keeps telling it how much it had stored."""
    disk = disk_of_a_former_cluster("n3")
    cluster = cluster_of("open link", members=1)
    cluster.network.cut("n3", "n1")
    start_unobserved(cluster, "n3", disk)
    cluster.add_machine("n2")
    cluster.start("n2")
    cluster.world.run_for(5)
    assert "n3" in engine_of(cluster, "n2").outbox.links_up
    assert changed(cluster, "n1", "add", "n2") is None
    assert cluster.world.run_until_true(lambda: status_of(cluster, "n2").ready, within=5)
    cluster.world.run_for(2)
    assert "n3" not in engine_of(cluster, "n2").outbox.links_up


# Bootstrap


def grown_from_one(seed):
    cluster = cluster_of(seed, members=1)
    join(cluster, "n2")
    join(cluster, "n3")
    assert write(cluster, "n1", "a")
    return cluster


def test_all_members_warn_while_one_could_bootstrap_alone():
    cluster = cluster_of("alone", members=1)
    assert not status_of(cluster, "n1").warnings
    join(cluster, "n2")
    for name in cluster.members:
        (warning,) = status_of(cluster, name).warnings
        assert warning.startswith("n1 would bootstrap")
        assert "without --bootstrap" in warning
        assert status_of(cluster, name).bootstrap_warnings == (warning,)
    cluster.kill("n1")
    cluster.machines["n1"].bootstrap = False
    converge(cluster)
    assert not any(status_of(cluster, name).warnings for name in cluster.members)


@pytest.mark.slow
@pytest.mark.parametrize("setting", ["no bootstrap", "rejoin"])
def test_an_empty_node_that_may_not_bootstrap_waits_for_its_cluster(setting):
    cluster = grown_from_one("wait")
    cluster.power_cut(*cluster.members)
    cluster.replace_disk("n1", rejoin=setting == "rejoin")
    machine = cluster.machines["n1"]
    machine.bootstrap, machine.auto_rejoin = setting == "rejoin", setting != "rejoin"
    cluster.start("n1")
    assert not write(cluster, "n1", "lost", 3_000)
    assert any("waiting for a member of its cluster" in reason for reason in status_of(cluster, "n1").reasons)
    converge(cluster, "a")


def test_without_a_rejoin_setting_that_node_stops_and_advises_one():
    cluster = grown_from_one("advises")
    cluster.kill("n1")
    cluster.replace_disk("n1")
    cluster.machines["n1"].bootstrap = False
    cluster.start("n1")
    with pytest.raises(Violation, match=r"n1 stops itself: .* knows this member with other data.*--rejoin"):
        cluster.world.run_for(5)


def test_with_auto_rejoin_a_lone_node_listens_for_its_cluster_before_it_bootstraps():
    cluster = grown_from_one("listens")
    cluster.kill("n1")
    cluster.replace_disk("n1")
    cluster.machines["n1"].auto_rejoin = True
    converge(cluster, "a")


# Incarnations


def add_again(cluster, name, via):
    assert changed(cluster, via, "add", name) is None
    cluster.members = tuple(each for each in cluster.members if each != name)
    cluster.add_machine(name)
    cluster.start(name)
    assert cluster.world.run_until_true(lambda: name in voters_on(cluster, via), within=20)


def test_a_name_that_was_added_by_mistake_can_be_added_again():
    cluster = cluster_of("typo")
    assert changed(cluster, "n1", "add", "n4") is None
    assert changed(cluster, "n1", "remove", "n4") is None
    join(cluster, "n4")
    assert engine_of(cluster, "n1").changes.describe().removed == ()
    assert write(cluster, "n4", "a")
    converge(cluster, "a")


def test_a_cluster_without_an_id_says_when_a_name_can_be_used_again():
    cluster = cluster_without_id("no reuse")
    leave(cluster, "n3")
    refused = changed(cluster, "n1", "add", "n3")
    assert isinstance(refused, InvalidInput)
    assert "once the leader has heard from all members" in refused.message
    cluster.settings.upgraded_at = 0.0
    cluster.world.run_for(1)
    add_again(cluster, "n3", via="n1")
    converge(cluster)


@pytest.mark.sample(1)
@pytest.mark.parametrize("how", ["added again", "rejoined"])
def test_an_earlier_incarnation_stays_locked_out(how):
    cluster = cluster_of("locked out")
    name = followers_of(cluster)[0]
    via = leader_of(cluster)
    cluster.kill(name)
    earlier = cluster.machines[name].disk
    if how == "rejoined":
        cluster.replace_disk(name, rejoin=True)
    else:
        assert changed(cluster, via, "remove", name) is None
        add_again(cluster, name, via)
    assert write(cluster, via, "a")
    converge(cluster, "a")
    cluster.kill(name)
    cluster.machines[name].disk = earlier
    cluster.watch.disk_replaced(name)
    cluster.start(name)
    assert cluster.world.run_until_true(lambda: name not in cluster.members, within=5), "it is told of its removal"
    # As the log advises: it is still listed, so it only needs an empty directory and --rejoin.
    cluster.add_machine(name)
    cluster.replace_disk(name, rejoin=True)
    converge(cluster, "a")


@pytest.mark.slow
def test_a_successor_does_not_form_a_quorum_with_a_member_that_missed_the_change():
    """The stale member still counts the name as a voter, and the successor has none of its predecessor's entries."""
    cluster = cluster_of("stale quorum")
    leader, (stale, name) = leader_of(cluster), followers_of(cluster)
    cluster.kill(stale)
    assert write(cluster, leader, "precious")
    assert changed(cluster, leader, "add", "n4") is None
    cluster.add_machine("n4")
    cluster.start("n4")
    assert cluster.world.run_until_true(lambda: "n4" in voters_on(cluster, leader), within=20)
    assert changed(cluster, leader, "remove", stale) is None
    assert changed(cluster, leader, "remove", name) is None
    assert cluster.world.run_until_true(lambda: name not in cluster.members, within=10)
    assert changed(cluster, leader, "add", name) is None
    cluster.add_machine(name)
    cluster.start(name)
    assert cluster.world.run_until_true(lambda: engine_of(cluster, name).bootstrap.done, within=10, step=0.0002)
    isolate(cluster, stale, name)
    cluster.start(stale)
    cluster.world.run_for(10)
    assert not cluster.machines[stale].running or engine_of(cluster, stale).core.role != "leader"
    assert names_on(cluster, name) == {"precious"}


def test_a_member_that_missed_the_change_follows_the_successor():
    """Its log ends with the removal, so it must neither reject the successor nor tell it to stop."""
    cluster = cluster_of("missed the return", members=4)
    leader, (stale, name, other) = leader_of(cluster), followers_of(cluster)
    leave(cluster, name)
    cluster.world.run_for(3)
    cluster.kill(stale)
    add_again(cluster, name, leader)
    assert changed(cluster, leader, "lead", name) is None
    for each in (leader, other):
        cluster.network.cut(each, stale)
        cluster.network.cut(stale, each)
    cluster.start(stale)
    assert cluster.world.run_until_true(lambda: status_of(cluster, stale).ready, within=10)
    assert name in voters_on(cluster, stale)


# Automatic rejoin


def auto_rejoining(seed, members=3):
    cluster = new_cluster(seed, members)
    cluster.settings.timing = replace(cluster.settings.timing, promotion_ms=10_000)
    for machine in cluster.machines.values():
        machine.auto_rejoin = True
    cluster.start_all()
    settle(cluster)
    assert write(cluster, "n1", "a")
    settle(cluster)
    return cluster


def test_an_empty_member_rejoins_as_a_learner_and_is_ready_once_it_votes():
    cluster = auto_rejoining("learner")
    name, leader = followers_of(cluster)[0], leader_of(cluster)
    cluster.kill(name)
    cluster.replace_disk(name)
    cluster.start(name)
    assert cluster.world.run_until_true(lambda: engine_of(cluster, name).bootstrap.done, within=5, step=0.001)
    assert name not in voters_on(cluster, leader)
    assert cluster.world.run_until_true(lambda: status_of(cluster, name).ready, within=3, step=0.001)
    cluster.kill(leader)
    assert write(cluster, name, "b", 10_000)
    converge(cluster, "a", "b")


def test_a_member_rejoins_while_another_is_down():
    cluster = auto_rejoining("another is down", members=5)
    down, name, *_ = followers_of(cluster)
    cluster.kill(down)
    cluster.kill(name)
    cluster.replace_disk(name)
    cluster.start(name)
    assert cluster.world.run_until_true(lambda: status_of(cluster, name).ready, within=10)
    converge(cluster, "a")


@pytest.mark.slow
def test_a_quorum_of_empty_members_does_not_replace_the_data_of_the_last():
    cluster = auto_rejoining("two lost")
    cluster.power_cut(*cluster.members)
    for name in ("n1", "n2"):
        cluster.replace_disk(name)
    cluster.start_all()
    cluster.world.run_for(20)
    assert cluster.leader() is None
    assert not any(engine_of(cluster, name).bootstrap.done for name in ("n1", "n2"))
    assert engine_of(cluster, "n3").journal.last_index > 1


@pytest.mark.slow
def test_an_empty_node_elsewhere_does_not_evict_a_member():
    """It can dial the leader under the member's name, but the member's address does not lead to it."""
    cluster = auto_rejoining("elsewhere")
    name, leader = followers_of(cluster)[0], engine_of(cluster, leader_of(cluster))
    cluster.kill(name)
    journal_id = bytes(range(16))
    leader.on_credentials(name, Credentials(journal_id=journal_id, admitted=False))
    leader.on_message(name, Introduction(journal_id, rejoin=True))
    cluster.world.run_for(1)
    assert name in leader.core.voters
    converge(cluster, "a")
