"""The allow-list agrees with the manual, and runs are seeded and report differences."""

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import rule

from tests.differential.harness import DifferentialMachine, allowed, run
from tools import reference


def test_the_tables_of_differences_are_current():
    page = reference.INTEGRATIONS.read_text(encoding="utf-8")
    assert page == reference.with_differences(page), "run make fix"


def test_a_difference_needs_an_entry():
    assert allowed("consul", "other-apis")
    with pytest.raises(AssertionError, match=r"no entry \[consul.unheard-of\]"):
        allowed("consul", "unheard-of")


class Recording(DifferentialMachine):
    def __init__(self, calls, limit=None):
        super().__init__()
        self.calls, self.limit = calls, limit

    @rule(number=st.integers())
    def call(self, number):
        self.calls.append(number)
        assert self.limit is None or number < self.limit


def calls_of(seed):
    calls = []
    totals = run(lambda: Recording(calls), seed=seed, seconds=60, rounds=2)
    assert len(calls) <= totals.steps <= len(calls) + totals.examples
    return calls


def test_a_seed_decides_the_calls():
    assert calls_of(1) == calls_of(1) != calls_of(7)


def test_a_difference_names_its_seed():
    with pytest.raises(AssertionError) as failure:
        run(lambda: Recording([], limit=1), seed=5, seconds=60, rounds=1)
    assert any("--seed 5" in note for note in failure.value.__notes__)
