"""A member that starts from an older copy of its data is stopped by those who remember it (``rollback_detection``)."""

from __future__ import annotations

import pytest

from artemis.consensus import rollback_detection
from artemis.consensus.messages import AppendEntries, TimeProof
from artemis.consensus.raft.append_check import SafetyViolation
from tests.simulation.harness.cluster import Cluster
from tests.simulation.harness.directed import (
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

LEARNED_S = 3.0
"""Time until every member has stored the log positions of the others."""


def with_a_copy(seed: str, node: str) -> Cluster:
    """A cluster in which all know that ``node`` has written more than its copy holds."""
    cluster = settled_cluster(seed)
    assert write(cluster, "n1", "before")
    settle(cluster)
    cluster.copy_disk(node)
    assert write(cluster, "n1", "after")
    cluster.world.run_for(LEARNED_S)
    return cluster


@pytest.mark.slow
def test_an_older_copy_helps_nobody_who_lacks_what_it_acknowledged() -> None:
    """n1 and n2 hold a write that n3 missed. Then n1 has an older copy and n2 is down. n1 and n3 are a majority by
    number, and must not elect. n3 was killed since it learned how far n1 was."""
    cluster = with_a_copy("precious", "n1")
    cluster.kill("n3")
    assert cluster.world.run_until_true(lambda: write(cluster, "n1", "precious"), within=20)
    cluster.kill("n1")
    cluster.kill("n2")
    cluster.restore_copy("n1")
    cluster.start("n3")
    cluster.start("n1")
    cluster.world.run_for(20)
    assert cluster.watch.situations["older copy of the data refused"] == 1
    assert cluster.running == ["n3"]
    assert cluster.leader() is None
    # The operator does what the message says.
    cluster.start("n2")
    cluster.start("n1")
    settle(cluster)
    assert all(names_on(cluster, name) == {"before", "after", "precious"} for name in cluster.members)


def test_a_restarted_member_keeps_what_was_committed() -> None:
    """n3 missed a write, and knows nothing of n1 since the copy. Nobody can stop n1 then. Here n3 and the copy have
    elected a leader without the write. n2 must not delete it for them."""
    cluster = settled_cluster("kept")
    cluster.kill("n3")
    assert cluster.world.run_until_true(lambda: write(cluster, "n1", "precious"), within=20)
    cluster.world.run_for(LEARNED_S)
    cluster.kill("n1")
    cluster.kill("n2")
    cluster.start("n2")
    cluster.world.run_for(0.1)
    assert names_on(cluster, "n2") == {"precious"}
    core = engine_of(cluster, "n2").core
    first = AppendEntries(core.term + 1, 1, 1, 1, ((b"\x01", 2, core.term + 1),), TimeProof(0, 0, 0))
    with pytest.raises(SafetyViolation, match="the committed entry"):
        core.follower.on_append_entries("n3", first)


def test_an_older_copy_is_stopped_by_a_running_cluster() -> None:
    cluster = with_a_copy("running", "n2")
    cluster.kill("n2")
    cluster.restore_copy("n2")
    cluster.start("n2")
    assert cluster.world.run_until_true(lambda: not cluster.machines["n2"].running, within=2)
    cluster.start("n2")
    settle(cluster)
    assert names_on(cluster, "n2") == {"before", "after"}


def test_a_copy_from_before_the_founding_is_no_slow_founder() -> None:
    """The copy resembles a founder that is merely slow: the other founders know its journal, and it has no entries."""
    cluster = new_cluster("before the founding")
    cluster.start("n1")
    cluster.world.run_for(1)
    cluster.copy_disk("n1")
    cluster.start_all()
    settle(cluster)
    assert write(cluster, "n2", "a")
    cluster.world.run_for(LEARNED_S)
    cluster.kill("n1")
    cluster.restore_copy("n1")
    cluster.start("n1")
    assert cluster.world.run_until_true(lambda: not cluster.machines["n1"].running, within=2)
    cluster.start("n1")
    settle(cluster)


def test_a_truncated_end_is_no_older_copy() -> None:
    """A leader that is cut off stores entries which nobody acknowledges. The next leader replaces them."""
    cluster = settled_cluster("truncated")
    assert write(cluster, "n1", "a")
    old = leader_of(cluster)
    others = followers_of(cluster)
    for name in others:
        cluster.network.cut(old, name)
        cluster.network.cut(name, old)
    for number in range(5):
        assert not write(cluster, old, f"lost{number}", timeout_ms=50)
    longest = engine_of(cluster, old).journal.last_index
    cluster.kill(old)
    cluster.world.run_for(LEARNED_S)
    cluster.network.heal_all()
    cluster.start(old)
    settle(cluster)
    assert cluster.watch.truncations
    assert longest > 0
    cluster.kill(old)
    cluster.start(old)
    settle(cluster)


def test_a_log_without_its_end_is_noticed_by_its_own_member() -> None:
    """Its newest entries were deleted by hand, and the file beside them was not."""
    cluster = with_a_copy("deleted", "n2")
    disk = cluster.machines["n2"].disk
    remembered = disk.durable(rollback_detection.FILE)
    cluster.kill("n2")
    cluster.restore_copy("n2")
    disk = cluster.machines["n2"].disk
    if rollback_detection.FILE in disk.names():
        disk.remove(rollback_detection.FILE)
    disk.append(rollback_detection.FILE).write(remembered)
    cluster.start("n2")
    with pytest.raises(Violation, match=r"the log ends at entry \d+, and this member had stored entry \d+: .*--rejoin"):
        cluster.world.run_for(1)
