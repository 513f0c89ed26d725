"""The benchmark of growing costs gives each figure at each size. Speed is not tested."""

import pytest

from benchmarks.growth import GrowthReport
from tests.support.benchmark import figures_of

pytestmark = [pytest.mark.cluster, pytest.mark.repetition]


@pytest.mark.parametrize("kind", ["blocking", "asyncio"])
def test_each_figure_is_measured(kind):
    options = "--size", "10", "--size", "30", "--locks", "3", "--seconds", "0.1", "--runs", "1", "--client", kind
    report = figures_of("growth", *options, kind=GrowthReport)
    assert [row.objects for row in report.rows] == [10] * 5 + [30] * 5 + [3] * 3
    assert "| its `close()`, s | 3 |" in report.table()
