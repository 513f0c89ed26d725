"""The checkers detect the planted bugs (mutants), and every planted bug still applies to the source.

CI runs one for each checker, and ``make test-repeats-simulation`` all others that are detected quickly. The slow
ones are left to ``make mutants``. The same seeds must be clean without a mutant, or a detection would show only
that the simulator is broken. The named tests run by themselves in this suite.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections import defaultdict
from functools import cache

import pytest

from tests.simulation.mutants import runner
from tests.simulation.mutants.mutant import MUTANTS, Mutant, Named, Seeds
from tests.support.paths import ROOT
from tests.support.planting import CheckedPatch

pytestmark = pytest.mark.tools

CLEAN_SECONDS = 4.0
TIMEOUT_S = 1800
"""For all mutants together, which can take over ten minutes on a busy machine. Each also has a limit of its own."""
PER_CHECKER_IN_CI = 1


def checker_of(planted: Mutant) -> tuple[str, ...]:
    """Identify what detects a mutant: a kind of simulated run, a model, or a folder of example tests."""
    if isinstance(planted.by, Seeds):
        return (planted.by.run.__name__,)
    folder, *path = planted.by.test.partition("::")[0].split("/")
    return (folder, *path) if folder == "property" else (folder,)


def sample_for_ci() -> set[str]:
    """The names of each checker's first mutants in the source, so that adding another rarely changes the sample."""

    def position(name: str) -> tuple[str, int]:
        plant = MUTANTS[name].plant
        return plant.__module__, plant.__code__.co_firstlineno

    by_checker = defaultdict(list)
    for name in sorted(runner.FAST, key=position):
        by_checker[checker_of(MUTANTS[name])].append(name)
    return {name for names in by_checker.values() for name in names[:PER_CHECKER_IN_CI]}


IN_CI = sample_for_ci()
CASES = [pytest.param(name, marks=() if name in IN_CI else pytest.mark.repetition) for name in runner.FAST]


@pytest.fixture(scope="module")
def verdicts(request: pytest.FixtureRequest) -> dict[str, str]:
    """The verdict of each mutant whose test this run has selected, by name.

    They run in separate processes, because planting may alter imported modules.
    """
    selected = [
        item for item in request.session.items if getattr(item, "function", None) is test_a_planted_bug_is_found
    ]
    choice = [f"--only={item.callspec.params['name']}" for item in selected]
    done = subprocess.run(
        [sys.executable, "-m", "tests.simulation.mutants", "--fast", "--json", *choice],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
        timeout=TIMEOUT_S,
    )
    rows = [json.loads(line) for line in done.stdout.splitlines()]
    assert len(rows) == len(selected), done.stderr[-2000:]
    return {row["name"]: row["found"] for row in rows}


@pytest.mark.timeout(TIMEOUT_S + 60)
@pytest.mark.parametrize("name", CASES)
def test_a_planted_bug_is_found(name: str, verdicts: dict[str, str]) -> None:
    assert verdicts[name], f"{name} survives: python -m tests.simulation.mutants --only {name}"


@cache
def names_defined_in(file: str) -> set[str]:
    return set(
        re.findall(r"^ *(?:async def|def|class) (\w+)", (ROOT / "tests" / file).read_text("utf-8"), re.MULTILINE)
    )


@pytest.mark.parametrize("name", sorted(MUTANTS))
def test_a_planted_bug_still_applies(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """What the mutant replaces exists and takes the same arguments, and so does the test that must detect it."""
    planted, patch = MUTANTS[name], CheckedPatch(monkeypatch)
    planted.plant(patch)
    assert patch.changes > 0
    if isinstance(planted.by, Named):
        file, *names = planted.by.test.partition("[")[0].split("::")
        assert set(names) <= names_defined_in(file)


class Guard:
    def check(self, now, slack=0): ...


@pytest.mark.parametrize(
    ("name", "replacement", "error"),
    [
        ("renamed", lambda self, now: None, AttributeError),
        ("check", lambda self: None, AssertionError),
        ("check", lambda self, now, slack, dropped: None, AssertionError),
    ],
)
def test_an_outdated_planted_bug_is_noticed(monkeypatch, name, replacement, error):
    with pytest.raises(error):
        CheckedPatch(monkeypatch).setattr(Guard, name, replacement)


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
