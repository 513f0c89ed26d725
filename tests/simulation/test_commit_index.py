"""Followers learn of a commit with the next entry, soon without one, and at once if a request of theirs waits."""

from __future__ import annotations

import pytest

from artemis.consensus import leadership
from artemis.errors import ArtemisError
from tests.simulation.harness.cluster import Cluster
from tests.simulation.harness.directed import engine_of, followers_of, leader_of, names_on, quick_cluster, write

QUIET_S = 0.05
"""Much longer than a write, and shorter than the heartbeat interval."""


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """Its leader has committed ``b``, and has not told the followers."""
    monkeypatch.setattr(leadership, "ANNOUNCE_S", QUIET_S)
    cluster = quick_cluster("commit index")
    cluster.world.run_for(1.0)
    for name in "ab":
        assert write(cluster, leader_of(cluster), name)
    cluster.world.run_for(QUIET_S / 10)
    assert names_on(cluster, followers_of(cluster)[0]) == {"a"}
    return cluster


def test_the_last_write_of_a_row_reaches_the_followers_before_the_next_heartbeat(cluster: Cluster) -> None:
    cluster.world.run_for(QUIET_S)
    assert [names_on(cluster, node) for node in followers_of(cluster)] == [{"a", "b"}] * 2


def test_a_write_through_a_follower_does_not_wait(cluster: Cluster) -> None:
    began = cluster.world.now
    assert write(cluster, followers_of(cluster)[0], "c")
    assert cluster.world.now - began < QUIET_S / 4


def test_a_read_on_a_follower_does_not_wait(cluster: Cluster) -> None:
    passed: list[ArtemisError | None] = []
    engine_of(cluster, followers_of(cluster)[0]).reads.barrier(2_000, passed.append)
    assert cluster.world.run_until_true(lambda: passed == [None], within=QUIET_S / 4)
