"""``guarantees.md``: every promise has tests in ``tests/guarantees.toml``, and its numbers match the code."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterable, Iterator
from functools import cache
from pathlib import Path

import pytest

from artemis.api.config.settings import HttpSettings
from artemis.consensus.lease_clock import STEP_MAX_MS
from artemis.consensus.pace import FAST_S
from artemis.consensus.proposals import CLOCK_BEHIND_MS
from artemis.consensus.readiness import BEHIND_S
from artemis.consensus.settings import Timing
from artemis.leases.protection import ProtectionSettings
from artemis.leases.table import LEASE_STAMP_ERROR_MS
from artemis.part import StateLimits
from tests.support.paths import ROOT
from tests.support.tiers import COUNTERPARTS, ONLY_REPETITIONS

PAGE = ROOT / "docs" / "reference" / "guarantees.md"
TESTS = tomllib.loads((ROOT / "tests" / "guarantees.toml").read_text("utf-8"))
"""Section -> opening words of a sentence -> test ids."""
NOT_PROMISED = "Not promised"

SENTENCE_END = re.compile(r"(?<=[.!?]) |(?<=\.\*\*) ")


def sections(page: str) -> dict[str, str]:
    """Heading -> text. What stands before the first heading of the second level is no promise."""
    parts = re.split(r"^## (.+)$", page, flags=re.MULTILINE)
    return dict(zip(parts[1::2], parts[2::2], strict=True))


def paragraphs(text: str) -> Iterator[str]:
    """Bullets and paragraphs, each on one line."""
    for part in re.split(r"\n\s*\n|^- ", text, flags=re.MULTILINE):
        if part.strip():
            yield " ".join(part.split())


def sentences(text: str) -> list[str]:
    return [sentence for paragraph in paragraphs(text) for sentence in SENTENCE_END.split(paragraph)]


def untested(text: str, openings: Iterable[str]) -> list[str]:
    """Sentences of a section that begin with none of ``openings``."""
    return [sentence for sentence in sentences(text) if not sentence.startswith(tuple(openings))]


@cache
def names_in(path: Path) -> frozenset[str]:
    """Names of the test functions in a file, which is not imported."""
    return frozenset(re.findall(r"^ *(?:async )?def (test_\w+)", path.read_text("utf-8"), re.MULTILINE))


def exists(citation: str) -> bool:
    file, _, name = citation.partition("::")
    path = ROOT / file
    return path.name.startswith("test_") and path.is_file() and name in names_in(path)


def test_every_promise_has_a_test() -> None:
    promises = sections(PAGE.read_text("utf-8"))
    assert promises.pop(NOT_PROMISED), "the page says what it does not promise"
    assert len(promises) >= 8
    missing = [sentence for heading, text in promises.items() for sentence in untested(text, TESTS.get(heading, ()))]
    assert not missing, f"add the opening words and the tests to tests/guarantees.toml: {missing}"


def test_every_entry_belongs_to_one_sentence() -> None:
    page = sections(PAGE.read_text("utf-8"))
    for heading, entries in TESTS.items():
        for opening, tests in entries.items():
            assert tests, opening
            assert sum(sentence.startswith(opening) for sentence in sentences(page[heading])) == 1, opening


@pytest.mark.slow  # the quick tier does not collect all files
def test_every_promise_has_a_test_in_ci(pytestconfig: pytest.Config) -> None:
    """This knows only the files that the run has collected, which in ``make test-slow`` are all."""
    repetitions = pytestconfig.stash[ONLY_REPETITIONS]
    promises = [entry for entries in TESTS.values() for entry in entries.items()]
    assert [opening for opening, tests in promises if repetitions.issuperset(tests)] == []


@pytest.mark.slow
def test_a_repetition_names_a_test_that_runs_in_ci(pytestconfig: pytest.Config) -> None:
    repetitions = pytestconfig.stash[ONLY_REPETITIONS]
    assert [test for test in pytestconfig.stash[COUNTERPARTS] if test in repetitions or not exists(test)] == []


def test_every_test_named_exists() -> None:
    cited = {test for entries in TESTS.values() for tests in entries.values() for test in tests}
    assert len(cited) >= 40
    assert not sorted(test for test in cited if not exists(test))


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("- One is kept.\n- Two is\n  long.\n", []),
        ("- One lasts 5.5 s. Three is new.\n", ["Three is new."]),
        ("- Two is\n  long.\n\nA paragraph.\n", ["A paragraph."]),
        ("- See [a page](other.md).\n", ["See [a page](other.md)."]),
    ],
)
def test_a_sentence_without_a_test_is_seen(text: str, found: list[str]) -> None:
    assert untested(text, ["One", "Two is long"]) == found


@pytest.mark.parametrize(
    ("citation", "there"),
    [
        ("tests/unit/project/test_guarantees.py::test_every_test_named_exists", True),
        ("tests/unit/project/test_guarantees.py::test_nobody_wrote_this", False),
        ("tests/unit/project/test_guarantees.py::exists", False),
        ("tests/unit/project/test_guarantees.py", False),
        ("tests/unit/test_no_such_file.py::test_x", False),
        ("tests/simulation/harness/directed.py::test_x", False),
    ],
)
def test_a_citation_of_nothing_is_seen(citation: str, there: bool) -> None:
    assert exists(citation) is there


def test_numbers_are_those_of_the_code() -> None:
    timing, limits, http, protection = Timing(), StateLimits(), HttpSettings(), ProtectionSettings()
    text = " ".join(PAGE.read_text("utf-8").split())
    # A lease is late by the error of its timestamp, one interval of the lease clock, and that clock's timer.
    late_ms = LEASE_STAMP_ERROR_MS + timing.lease_step_ms + timing.timer_ms
    for words in (
        f"at most {late_ms} ms and two commits",
        f"its timeout plus {CLOCK_BEHIND_MS} ms",
        f"counts as {STEP_MAX_MS} ms at most",
        f"for {limits.request_window_ms // 60_000} minutes",
        f"the last {limits.requests_max:,} requests",
        f"back {limits.changes_max:,} changes",
        f"{limits.change_bytes_max // 2**20} MiB",
        f"{http.request_timeout_ms:,} ms unless",
        f"older than {BEHIND_S} s",
        f"less than {FAST_S * 1000:.0f} ms",
        f"beyond {LEASE_STAMP_ERROR_MS} ms",
        f"{limits.evictions_max:,} leases that expire at once",
        f"{protection.leases_min} leases or more, and over {protection.share_percent} %",
        f"within {protection.window_ms // 1000} s, the rest is [held]",
        f"{protection.hold_ms // 60_000} minutes after its deadline",
    ):
        assert words in text
