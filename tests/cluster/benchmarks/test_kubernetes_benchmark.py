"""The benchmark of the Kubernetes sync runs, at a small size."""

import pytest

from benchmarks.kubernetes import Figures
from tests.support.benchmark import figures_of
from tools.control_plane import missing_programs

pytestmark = [pytest.mark.cluster, pytest.mark.repetition]


@pytest.mark.skipif(bool(missing_programs()), reason="needs a Kubernetes control plane")
def test_it_measures_both_directions_and_a_restart():
    figures = figures_of("kubernetes", "--endpoints=300", "--services=2", "--changes=2", kind=Figures)
    assert (figures.endpoints, len(figures.import_lag_ms), len(figures.export_lag_ms)) == (300, 2, 2)
    assert (figures.changes_in_artemis_at_restart, figures.changes_in_kubernetes_at_restart) == (0, 0)
    assert figures.peak_memory_mb > 10
