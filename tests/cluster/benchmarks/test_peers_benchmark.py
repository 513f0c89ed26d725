"""The comparison with other registries measures what it says. How fast is not tested."""

from __future__ import annotations

from pathlib import Path

import pytest

from benchmarks.peers import Comparison
from jepsen_lite.cluster import Cluster
from tests.support.benchmark import figures_of

pytestmark = [pytest.mark.cluster, pytest.mark.repetition]


def test_one_row_of_one_system() -> None:
    options = ("--system", "artemis", "--only", "heartbeat of one", "--quick", "--size", "100")
    rows = figures_of("peers", *options, kind=Comparison).rows
    assert [row.name for row in rows] == [
        "start to ready, s",
        "heartbeat of one: per s, 1 connection",
        "heartbeat of one: per s, 32 connections",
        "heartbeat of one: CPU ms per 1,000",
        "heartbeat of one: p99 ms, 32 connections",
    ]
    assert all(value > 0 for row in rows for value in row.values["Artemis"])


def test_a_system_says_itself_when_it_is_ready(tmp_path: Path) -> None:
    """Consul has no ``/readyz``."""
    asked = set[str]()

    class Other(Cluster):
        def is_ready(self, node: str) -> bool:
            asked.add(node)
            return True

    with Other(tmp_path) as cluster:
        assert asked == set(cluster.ids)
