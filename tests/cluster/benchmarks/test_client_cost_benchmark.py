"""The benchmark of the Python client's cost runs every library and both clients. Their speed is not tested."""

from __future__ import annotations

import pytest

from benchmarks.client_cost import Report
from tests.support.benchmark import figures_of

pytestmark = [pytest.mark.cluster, pytest.mark.repetition]


def test_a_short_run() -> None:
    report = figures_of("client-cost", "--rounds", "3", "--idle", "0.1", kind=Report)
    assert [row.library.partition(",")[0] for row in report.calls] == ["httpx"] * 2 + ["requests"] * 2 + ["aiohttp"]
    for row in report.calls:
        assert row.direct_cpu_us > 0
        assert row.added_cpu_quartiles[0] <= row.added_cpu_percent <= row.added_cpu_quartiles[1]
    assert [worker.kind for worker in report.workers] == ["blocking", "asyncio"]
    for worker in report.workers:
        assert 0 < worker.libraries_import_ms < worker.import_ms
        assert 0 < worker.libraries_mb < worker.added_mb
    assert "| aiohttp | " in report.table()
