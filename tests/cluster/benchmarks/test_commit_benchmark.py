"""The commit benchmark measures what it says. How fast is not tested."""

from __future__ import annotations

import pytest

from benchmarks.report import Result
from tests.support.benchmark import figures_of

pytestmark = [pytest.mark.cluster, pytest.mark.repetition]


def test_it_commits_at_the_leader_and_outlives_a_kill_of_it() -> None:
    options = ("--seconds", "1", "--in-flight", "1,20", "--failovers", "1")
    result = figures_of("commit", *options, kind=Result)
    assert [(row.connections, row.unit) for row in result.rows] == [(1, "proposals"), (20, "proposals")]
    assert all(row.per_second > 0 and 0 < row.p50_ms <= row.p99_ms for row in result.rows)
    (failover,) = result.moments.values()
    assert 0 < failover["p50"] <= failover["worst"]
