"""The polls of Traefik, Envoy and Prometheus get the instances that they ask for. Their speed is not tested."""

from __future__ import annotations

import pytest

from benchmarks.cpu_cost import CostReport
from tests.support.benchmark import figures_of

pytestmark = [pytest.mark.cluster, pytest.mark.repetition, pytest.mark.needs("wrk")]


def test_every_poll() -> None:
    options = ("--size", "20", "--connections", "2", "--runs", "1", "--seconds", "1")
    rows = figures_of("polls", *options, kind=CostReport).rows
    assert {row.name.partition(",")[0] for row in rows} == {"Traefik", "Envoy", "Prometheus"}
    assert all(row.ratio.median > 0 for row in rows)
