"""The checkers bite: every quickly found planted bug is found, by the checker that is there for it.

The slow ones and their budgets are for ``make mutants``. That the same seeds are clean without a plant is shown here
too, else the finds would show nothing but a broken simulator; the named tests run by themselves in this suite.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.simulation.mutants import runner
from tests.simulation.mutants.mutant import MUTANTS, Seeds

pytestmark = pytest.mark.tools

ROOT = Path(__file__).parents[2]
CLEAN_SECONDS = 4.0
TIMEOUT_S = 1800
"""For all mutants together, which can take over ten minutes on a busy machine. Each also has a limit of its own."""


@pytest.fixture(scope="module")
def verdicts() -> dict[str, str]:
    """The verdict of each mutant, by name.

    They run in separate processes, because planting may alter imported modules.
    """
    done = subprocess.run(
        [sys.executable, "-m", "tests.simulation.mutants", "--fast", "--json"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
        timeout=TIMEOUT_S,
    )
    rows = [json.loads(line) for line in done.stdout.splitlines()]
    assert len(rows) == len(runner.FAST), done.stderr[-2000:]
    return {row["name"]: row["found"] for row in rows}


@pytest.mark.timeout(TIMEOUT_S + 60)
@pytest.mark.parametrize("name", runner.FAST)
def test_a_planted_bug_is_found(name: str, verdicts: dict[str, str]) -> None:
    assert verdicts[name], f"{name} survives: python -m tests.simulation.mutants --only {name}"


@pytest.mark.repetition
def test_without_a_planted_bug_the_same_runs_are_clean() -> None:
    for planted in MUTANTS.values():
        if isinstance(planted.by, Seeds) and planted.name in runner.FAST:
            planted.by.run(planted.by.known, planted.by.settings).run(CLEAN_SECONDS)


def test_every_guard_of_the_table_has_its_mutants() -> None:
    """The catalogue can shrink only on purpose."""
    assert len(MUTANTS) >= 90
    assert {"A", "B", "C", "D1", "D4", "E", "F", "G1", "G2", "G3", "G4", "J2", "J3", "J4", "K", "L", "N7"} <= {
        planted.breaks for planted in MUTANTS.values()
    }
    assert set(runner.FAST) <= set(MUTANTS)
