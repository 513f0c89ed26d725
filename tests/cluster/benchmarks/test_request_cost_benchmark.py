"""The comparison with an earlier release runs both versions. Their speed is not tested."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from benchmarks import cache_misses, consul_load
from benchmarks.registry_load import Artemis
from benchmarks.request_cost import Report, find_release
from benchmarks.systems import send_all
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
    assert row.cpu_ratio.median == pytest.approx(row.cpu_us / row.earlier_cpu_us)
    assert row.throughput_ratio > 0


@pytest.mark.needs("wrk")
def test_reads_that_miss_the_cache_get_the_expected_responses(tmp_path: Path) -> None:
    with Artemis(tmp_path, 20, flags=["--consul"]) as cluster:
        cluster.grow(0, 20)
        asyncio.run(send_all(cluster, cluster.leader(), consul_load.fill_keys({})))
        for workload_of in cache_misses.OPERATIONS.values():
            assert cluster.drive(cluster.leader(), workload_of(cluster), 2, 1).requests > 0
