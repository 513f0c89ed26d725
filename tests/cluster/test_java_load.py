"""The load of Java-like clients, small: it keeps every instance through a killed leader. How fast is not tested."""

from __future__ import annotations

import pytest

from benchmarks.java_clients import Figures
from tests.support.benchmark import figures_of

pytestmark = [pytest.mark.cluster, pytest.mark.tools]


def test_fifty_clients_keep_their_instances_when_the_leader_is_killed() -> None:
    options = ("--clients", "50", "--seconds", "14", "--ramp", "2", "--restart-after", "1")
    figures = figures_of("java-clients", *options, kind=Figures)
    assert (figures.clients, figures.instances) == (50, 250)
    assert (figures.lost, figures.missing, figures.unregistered) == ([], {}, [])
    assert figures.events["reconnected"] > 0, "nobody was connected to the leader that was killed"
    assert figures.pongs.count > 0
    assert figures.heartbeats.count > 0
