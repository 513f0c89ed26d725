"""Locks and primaries in simulated runs. ``mutants/of_locks`` shows that these runs find a broken promise."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.simulation.harness.locks import LocksRun, drawn
from tests.simulation.mutants.mutant import faults

SITUATIONS = {"tenure", "handover", "waiter died"}
RARER_SITUATIONS = {"holder died", "revoked: operator", "revoked: moved", "revoked: unavailable"}


def test_the_promises_hold_through_kills_partitions_and_pauses() -> None:
    run = LocksRun(1, faults("kill", "isolate", "pause", "power-cut-all", every=2.0))
    assert run.run(15.0).terms > 1
    assert (+run.met).keys() >= SITUATIONS


@pytest.mark.slow
def test_the_promises_hold_in_drawn_runs() -> None:
    met = Counter()
    for seed in range(1, 5):
        run = drawn(seed)
        run.run(30.0)
        met += run.met
    assert (+met).keys() >= SITUATIONS | RARER_SITUATIONS
