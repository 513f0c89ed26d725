"""The benchmark of health checks measures what it says. Speed is not tested."""

import pytest

from benchmarks.checks import VICTIMS, Figures
from tests.support.benchmark import figures_of

pytestmark = [pytest.mark.cluster, pytest.mark.tools]


def test_it_measures_with_and_without_checks():
    figures = figures_of("checks", "--checks=60", "--interval-ms=1000", "--seconds=1", kind=Figures)
    assert figures.without_checks.probes_per_second == 0 < figures.with_checks.probes_per_second
    assert all(percent > 0 for percent in figures.with_checks.prober_cpu_percent.values())
    assert figures.with_checks.revisions == 0
    assert len(figures.detection_s) == VICTIMS
