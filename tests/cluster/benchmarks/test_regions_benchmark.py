"""The benchmark of regions measures what it says. Speed is not tested."""

import pytest

from benchmarks.regions import Figures
from tests.support.benchmark import figures_of

pytestmark = [pytest.mark.cluster, pytest.mark.repetition]


def test_it_measures_a_copy_and_lags_that_include_the_network():
    figures = figures_of("regions", "--instances=500", "--round-trip-ms=200", "--seconds=1", kind=Figures)
    assert figures.first_copy_s > 0.4
    assert figures.latencies["lookup during first copy"].count > 0
    assert figures.latencies["lag at 50 changes/s"].count == 50
    assert figures.latencies["lag at 50 changes/s"].p50 > 50
