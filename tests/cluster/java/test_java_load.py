"""The load of Java-like clients, small: it keeps every instance through a killed leader. How fast is not tested."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from benchmarks.java_clients import Figures
from benchmarks.java_fleet import Witness
from tests.support.benchmark import figures_of

pytestmark = [pytest.mark.cluster, pytest.mark.repetition]


def test_fifty_clients_keep_their_instances_when_the_leader_is_killed() -> None:
    options = ("--clients", "50", "--seconds", "14", "--ramp", "2", "--restart-after", "1")
    figures = figures_of("java-clients", *options, kind=Figures)
    assert (figures.clients, figures.instances) == (50, 250)
    assert (figures.lost, figures.missing, figures.unregistered) == ([], {}, [])
    assert figures.events["reconnected"] > 0, "nobody was connected to the leader that was killed"
    assert figures.pongs.count > 0
    assert figures.heartbeats.count > 0


@pytest.mark.parametrize(("renewed", "held_back", "excused"), [(70, 75, 1), (70, 65, 0), (85, 90, 0)])
def test_only_a_client_that_held_back_and_was_silent_for_a_ttl_is_excused(
    renewed: float, held_back: float, excused: int
) -> None:
    owner = Mock(last_renewal_sent=renewed, session=Mock(held_back_at=held_back))
    witness = Witness(Mock(), Mock(owners={("s", "i"): owner}), ttl_s=20)
    witness._removed({"serviceId": "s", "instanceId": "i"}, now=100)
    assert (len(witness.silent), len(witness.lost)) == (excused, 1 - excused)
