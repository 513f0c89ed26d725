"""The benchmark of the bridge runs, at a small size."""

import pytest

from benchmarks.bridge import Figures
from tests.support.benchmark import figures_of

pytestmark = [pytest.mark.cluster, pytest.mark.repetition]


@pytest.mark.needs("consul")
def test_it_measures_both_directions_and_a_restart():
    options = ("--kind=consul", "--instances=100", "--services=2", "--changes=2", "--idle-seconds=1")
    (figures,) = figures_of("bridge", *options, kind=list[Figures])
    assert (figures.instances, len(figures.lag_in_ms), len(figures.lag_out_ms)) == (100, 2, 2)
    assert figures.changes_in_artemis_at_restart == 0
    assert figures.peak_memory_mb > 10
    assert figures.busy_requests_per_s > 0
