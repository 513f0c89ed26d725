"""The comparison with etcd measures every request on both systems. How fast they are is not tested."""

import pytest

from benchmarks import etcd_api
from benchmarks.cpu_cost import CostReport
from tests.support.benchmark import figures_of

pytestmark = [pytest.mark.cluster, pytest.mark.repetition, pytest.mark.needs("wrk", "etcd", "h2load")]


def test_it_reports_each_request():
    report = figures_of("etcd-api", "--runs=1", "--seconds=1", "--size=100", kind=CostReport)
    assert [row.name for row in report.rows] == [each.name for each in etcd_api.REQUESTS]
    assert all(row.ratio.median == row.cpu_us[0] / row.baseline_cpu_us[0] for row in report.rows)
