"""The benchmark of health checks measures what it says. Speed is not tested."""

import pytest

from benchmarks.checks import VICTIMS, Figures
from tests.support.benchmark import figures_of

pytestmark = [pytest.mark.cluster, pytest.mark.repetition]


def test_it_measures_with_and_without_checks():
    arguments = ("--checks=60", "--interval-ms=1000", "--seconds=1", "--kind=https", "--kind=grpc")
    figures = figures_of("checks", *arguments, kind=Figures)
    assert list(figures.with_checks) == ["https", "grpc"]
    for phase in figures.with_checks.values():
        assert figures.without_checks.probes_per_second == 0 < phase.probes_per_second
        assert all(percent > 0 for percent in phase.prober_cpu_percent.values())
        assert (phase.revisions, len(phase.detection_s)) == (0, VICTIMS)
