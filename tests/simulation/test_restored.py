"""A cluster that begins with a backup (``artemis/cluster/backup.py``), and members of the former one that return."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from artemis.cluster import backup
from artemis.cluster.backup import Label
from artemis.consensus.storage.restore import read_survivor, restore
from tests.simulation.harness.cluster import CLUSTER_NAME, Cluster
from tests.simulation.harness.directed import converge, engine_of, names_on, new_cluster, settle, settled_cluster, write
from tests.simulation.harness.run import drawn
from tests.simulation.harness.world import Violation
from tests.support.membership import changed, join, leave, start_unobserved


def saved(cluster: Cluster, name: str = "n1") -> bytes:
    engine = engine_of(cluster, name)
    label = Label(CLUSTER_NAME, name, "", 0)
    return b"".join(backup.encode(label, engine.state.registry.freeze()))


def restore_all(cluster: Cluster, data: bytes, *nodes: str) -> None:
    for name in nodes:
        beginning = backup.initial_state(backup.decode(data))
        rng = random.Random(f"{cluster.world.seed} {name}")
        restore(cluster.machines[name].disk, beginning, node_id=name, cluster=CLUSTER_NAME, rng=rng, wall_ms=0)


def restored(seed: str, data: bytes, *nodes: str) -> Cluster:
    """Other machines, of which ``nodes`` were restored from ``data``."""
    cluster = new_cluster(seed)
    restore_all(cluster, data, *nodes)
    return cluster


def former_cluster(seed: str) -> tuple[Cluster, bytes]:
    """Return a cluster and its backup. The cluster has taken further writes since the backup."""
    cluster = settled_cluster(seed)
    assert write(cluster, "n1", "saved")
    settle(cluster)
    data = saved(cluster)
    assert write(cluster, "n1", "lost")
    settle(cluster)
    return cluster, data


def test_members_that_were_restored_from_one_backup_found_a_cluster() -> None:
    _, data = former_cluster("former")
    cluster = restored("restored", data, "n1", "n2", "n3")
    cluster.start("n1")
    cluster.start("n2")
    cluster.world.run_for(5)
    assert cluster.leader() is None
    cluster.start("n3")
    settle(cluster)
    assert write(cluster, "n2", "new")
    settle(cluster)
    assert all(names_on(cluster, name) == {"saved", "new"} for name in cluster.members)
    for name in cluster.members:
        cluster.kill(name)
    cluster.start_all()
    settle(cluster)
    assert names_on(cluster, "n3") == {"saved", "new"}


@pytest.mark.slow
@pytest.mark.parametrize("other", ["empty", "another backup"])
def test_members_without_this_backup_are_waited_for(other: str) -> None:
    """Two of them would be a majority without the state."""
    former, data = former_cluster("former")
    cluster = restored("mixed", data, "n1")
    if other == "another backup":
        theirs = restored("theirs", saved(former), "n2", "n3")
        for name in ("n2", "n3"):
            cluster.machines[name].disk = theirs.machines[name].disk
    cluster.start_all()
    cluster.world.run_for(20)
    assert cluster.leader() is None
    reasons = engine_of(cluster, "n1").readiness.status().reasons
    assert any("this member and n2, n3 were not restored from the same backup" in reason for reason in reasons)


def test_each_restore_of_a_backup_has_revisions_of_its_own_before_any_write() -> None:
    _, data = former_cluster("former")
    revisions = set[int]()
    for seed in ("first", "second"):
        cluster = restored(seed, data, "n1", "n2", "n3")
        cluster.start_all()
        settle(cluster)
        (revision,) = {engine.state.registry.revision for engine in cluster.engines()}
        revisions.add(revision)
    assert len(revisions) == 2


def test_a_member_of_the_former_cluster_cannot_join() -> None:
    """It holds more entries than the backup, and would undo the restore."""
    former, data = former_cluster("former")
    cluster = restored("restored", data, "n1", "n2", "n3")
    cluster.start_all()
    settle(cluster)
    cluster.world.run_for(3)
    cluster.kill("n3")
    former.kill("n3")
    machine = start_unobserved(cluster, "n3", former.machines["n3"].disk)
    assert cluster.world.run_until_true(lambda: not machine.running, within=5)
    assert "data_dir belongs to another cluster" in machine.stop_reason


@pytest.mark.sample(1)
@pytest.mark.parametrize("upgraded_at", [float("inf"), 0.0], ids=["without ids", "with ids"])
def test_clusters_that_began_with_the_same_backup_are_told_apart(caplog, upgraded_at):
    """Their logs have other entries in the same places. Here a member of the other one has the longer log."""
    _, data = former_cluster("former")
    other = restored("other", data, "n1", "n2", "n3")
    cluster = restored("restored", data, "n1", "n2", "n3")
    for each in (other, cluster):
        each.settings.upgraded_at = upgraded_at
        each.start_all()
        settle(each)
    assert all(write(other, "n1", f"other-{number}") for number in range(30))
    assert write(cluster, "n1", "new")
    other.kill("n3")
    cluster.kill("n3")
    machine = cluster.machines["n3"]
    machine.backup = (other.machines["n3"].disk, 0)
    cluster.restore_copy("n3")
    cluster.start("n3")
    machine.may_fail = True
    assert cluster.world.run_until_true(lambda: not machine.running, within=2)
    assert "data_dir belongs to another cluster than n1, n2" in caplog.text
    cluster.start("n3")  # empty, as its message says
    settle(cluster)
    assert names_on(cluster, "n3") == {"saved", "new"}


def test_a_restored_member_does_not_join_the_former_cluster() -> None:
    former, data = former_cluster("former")
    cluster = restored("restored", data, "n1")
    for name in ("n2", "n3"):
        former.kill(name)
        cluster.machines[name].disk = former.machines[name].disk
    cluster.start_all()
    with pytest.raises(Violation, match=r"n1 stops itself: .* restore n\d too, which still has the former data"):
        cluster.world.run_for(5)


@pytest.mark.slow
def test_a_restored_cluster_changes_its_members_and_is_saved_again() -> None:
    """A backup can be restored on other members than those that saved it."""
    cluster = restored("restored", former_cluster("former")[1], "n1", "n2", "n3")
    cluster.settings.timing = replace(cluster.settings.timing, promotion_ms=500)
    cluster.start_all()
    settle(cluster)
    join(cluster, "n4")
    leave(cluster, "n1")
    assert write(cluster, "n4", "new")
    converge(cluster, "saved", "new")
    again = restored("again", saved(cluster, "n4"), "n1", "n2", "n3")
    again.start_all()
    settle(again)
    assert names_on(again, "n1") == {"saved", "new"}


@pytest.mark.slow
@pytest.mark.parametrize("seed", [4, 8, 12])
def test_a_restored_cluster_keeps_the_promises_under_faults(seed: int) -> None:
    """Uses only runs with operators, because other runs check the log from revision 0, which a restore skips."""
    run = drawn(seed)
    assert run.operators
    restore_all(run.cluster, former_cluster("former")[1], *run.cluster.members)
    assert run.run(run.settings.span(12)).acknowledged


def test_restored_data_does_not_join_a_cluster_that_runs() -> None:
    """Its entries and terms are above those of the cluster, so the others would have to follow it."""
    _, data = former_cluster("former")
    cluster = settled_cluster("running")
    assert write(cluster, "n1", "theirs")
    assert changed(cluster, "n1", "add", "n4") is None
    cluster.add_machine("n4")
    restore_all(cluster, data, "n4")
    cluster.start("n4")
    with pytest.raises(Violation, match="data_dir was restored from a backup, and n"):
        cluster.world.run_for(20)
    assert all(cluster.machines[name].running for name in ("n1", "n2", "n3"))


@pytest.mark.sample(1)
@pytest.mark.parametrize("snapshots", ["none", "one"])
def test_a_survivor_begins_a_new_cluster_that_others_join(snapshots: str) -> None:
    """Also with a write that only it had stored when the disks of the others were lost."""
    former = settled_cluster("former")
    assert write(former, "n1", "acknowledged")
    if snapshots == "one":
        former.take_snapshot("n1")
        former.world.run_for(1)
        assert write(former, "n1", "later")
    names = names_on(former, "n1")
    for name in former.members:
        former.kill(name)
    disk = former.machines["n1"].disk
    found = read_survivor(disk, node_id="n1", cluster=CLUSTER_NAME, rng=random.Random(1), wall_ms=0)
    label = Label(CLUSTER_NAME, "n1", "", 0)
    beginning = backup.initial_state(backup.decode(b"".join(backup.encode(label, found.freeze()))))
    cluster = new_cluster("survivor", members=1)
    disk = cluster.machines["n1"].disk
    restore(disk, beginning, node_id="n1", cluster=CLUSTER_NAME, rng=random.Random(2), wall_ms=0)
    cluster.start_all()
    settle(cluster)
    for name in ("n2", "n3"):
        cluster.change_members("add", name)
        cluster.add_machine(name)
        cluster.start(name)
        settle(cluster)
    assert cluster.world.run_until_true(lambda: len(engine_of(cluster, "n1").core.voters) == 3, within=60)
    converge(cluster, *names)
