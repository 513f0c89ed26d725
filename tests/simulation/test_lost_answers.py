"""Exactly once over HTTP with three of ten answers lost, and what the other answers say of writes that were not done.

``not-applied`` is a definite failure in the history of the client: if such a write is in the log, or anybody sees its
instance, the run is violated (``done-after-all``, ``definitely failed``). ``unknown`` leaves both open. Every operation
with a request id is repeated on other nodes during the run and after it, and must get its first revision again.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator

import pytest

from tests.simulation.harness.http_clients import TroubleRates
from tests.simulation.harness.http_scenario import HttpRun, HttpWays
from tests.simulation.harness.world import Violation
from tests.simulation.mutants.mutant import faults
from tests.simulation.mutants.of_requests import call_unknown_writes_failed

SECONDS = 10.0
SEEDS = range(1, 5)


def run_of(seed: int) -> HttpRun:
    settings = faults("kill", "isolate", "pause", every=0.6, length=2.0, think=0.1, ids=0.7)
    return HttpRun(f"lost answers {seed}", settings, HttpWays(rates=TroubleRates(answer_lost=0.3)))


@pytest.mark.slow
def test_what_is_said_of_failed_writes_is_true_with_three_of_ten_answers_lost() -> None:
    told: Counter[str] = Counter()
    outcomes: Counter[str] = Counter()
    repeated = 0
    for seed in SEEDS:
        run = run_of(seed)
        run.run(SECONDS)
        told.update(run.http.told)
        outcomes.update(o.outcome for o in run.history.operations if o.kind in ("add", "remove"))
        repeated += len(run.shared.repeatable)
    # The runs must have covered both failure outcomes many times, as well as lost responses and repeated requests.
    assert told["not-applied"] > 20, told
    assert told["unknown"] > 10, told
    assert set(told) == {"not-applied", "unknown"}
    assert outcomes["ok"] > 60, outcomes
    assert outcomes["info"] > 40, outcomes
    assert repeated > 80


def violations() -> Iterator[str]:
    for seed in range(17, 60):
        try:
            run_of(seed).run(SECONDS)
        except Violation as violation:
            yield str(violation)


@pytest.mark.repetition(of="simulation/test_http_planted.py::test_a_planted_bug_is_found")
@pytest.mark.tools
def test_a_node_that_calls_every_late_write_not_applied_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """In some runs another check reports a consequence first, such as a request that seems applied in part."""
    call_unknown_writes_failed(monkeypatch)
    expected = re.compile("definitely failed|done-after-all|failed for certain|nobody added|does not find")
    assert any(map(expected.search, violations()))
