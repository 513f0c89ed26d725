"""The xDS benchmark measures what it says. How fast is not tested."""

import pytest

from benchmarks.xds import Figures
from tests.support.benchmark import figures_of

pytestmark = [pytest.mark.cluster, pytest.mark.repetition]


@pytest.mark.needs("go")
def test_each_change_reaches_all_streams():
    figures = figures_of("xds", "--streams=20", "--instances=3", "--changes=2", kind=Figures)
    assert figures.change.count == 2
    assert 0 < figures.change.p50 <= figures.change.worst
    assert figures.peak_mb > 0
