"""The comparison through Consul's API fills and reads both systems. Their speed is not tested."""

from __future__ import annotations

import pytest

from benchmarks.cpu_cost import CostReport
from tests.support.benchmark import figures_of

pytestmark = [pytest.mark.cluster, pytest.mark.repetition, pytest.mark.slow, pytest.mark.needs("consul", "wrk")]

TINY = ("--size", "10", "--waiters", "5", "--connections", "2", "--runs", "1", "--seconds", "1")


def test_every_read_with_tokens() -> None:
    rows = figures_of("consul-api", "--tokens", *TINY, kind=CostReport).rows
    assert [row.target for row in rows] == [0.4, 0.25, 0.1, 0.4, 0.3, 0.75, 0.5]
    assert all(row.name.endswith(", with tokens") and row.ratio.median > 0 for row in rows)


def test_one_read_without_tokens() -> None:
    (row,) = figures_of("consul-api", "--no-tokens", "--only", "one key", *TINY, kind=CostReport).rows
    assert row.name == "one key"
    assert row.ratio.median > 0
