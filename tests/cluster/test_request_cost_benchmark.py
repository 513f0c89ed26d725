"""The comparison with an earlier release runs both versions. Their speed is not tested."""

from __future__ import annotations

import pytest

from benchmarks.request_cost import Report, find_release
from tests.support.benchmark import figures_of
from tools.releases import ReleaseUnavailable

pytestmark = [pytest.mark.cluster, pytest.mark.repetition]


def test_one_operation_against_a_release() -> None:
    try:
        find_release("0.2.0").install()  # here, so that the deadline of the benchmark does not include it
    except ReleaseUnavailable as exc:
        pytest.skip(str(exc))
    options = ("--against", "0.2.0", "--only", "heartbeat", "--connections", "2", "--rounds", "1", "--size", "100")
    (row,) = figures_of("request-cost", *options, kind=Report).rows
    assert (row.operation, row.connections) == ("heartbeat of one", 2)
    assert row.cpu_ratio == pytest.approx(row.cpu_us / row.earlier_cpu_us)
    assert row.throughput_ratio > 0
