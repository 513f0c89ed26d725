"""Conditional writes are a compare-and-set: judged by a search over what clients saw, and by the committed log."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest

from artemis.catalog import part
from artemis.catalog.commands import Condition
from artemis.model import Record
from tests.simulation.harness.cas_scenario import CasRun
from tests.simulation.harness.settings import Settings, swarm
from tests.simulation.harness.world import Violation, World

SECONDS = 8.0
SEEDS = range(1, 7)


def settings_of(seed: int) -> Settings:
    """The seed's random settings, but with few and fast other clients, so that checking focuses on compare-and-sets."""
    drawn = swarm(World(seed).stream("swarm"))
    return replace(drawn, clients=2, think=0.1)


@pytest.mark.slow
def test_conditional_writes_are_linearizable_under_faults() -> None:
    seen: Counter[str] = Counter()
    for seed in SEEDS:
        run = CasRun(seed, settings_of(seed))
        run.run(SECONDS)
        found = run.seen()
        assert found["done"] > 0, seed
        seen.update(found)
    assert min(seen[outcome] for outcome in ("read", "done", "refused", "unknown")) > 5, seen


@pytest.mark.tools
def test_a_refusal_that_is_ignored_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(part, "_holds", lambda condition, record: True)
    with pytest.raises(Violation, match=r"not linearizable|wrong-answer"):
        CasRun(1, Settings(clients=2, think=0.1)).run(4.0)


@pytest.mark.tools
def test_a_condition_decided_on_the_wrong_number_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def on_epochs(condition: Condition | None, record: Record | None) -> bool:
        epoch = 0 if record is None else record.lease_id
        return condition is None or condition.revision == epoch

    monkeypatch.setattr(part, "_holds", on_epochs)
    with pytest.raises(Violation, match=r"not linearizable|wrong-answer"):
        CasRun(1, Settings(clients=2, think=0.1)).run(4.0)
