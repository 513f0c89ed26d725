"""The allow-list agrees with the manual, and runs are seeded and report differences."""

import importlib
import sys

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import rule

from tests.differential.harness import Difference, DifferentialMachine, allowed, run
from tools import reference


def test_the_tables_of_differences_are_current():
    for peer in ("consul", "eureka"):
        page = reference.page_of(peer).read_text(encoding="utf-8")
        assert page == reference.with_differences(peer, page), "run make fix"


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


@pytest.mark.slow
def test_a_seed_decides_the_calls():
    assert calls_of(1) == calls_of(1) != calls_of(7)


def test_a_difference_names_its_seed():
    with pytest.raises(AssertionError) as failure:
        run(lambda: Recording([], limit=1), seed=5, seconds=60, rounds=1)
    assert any("--seed 5" in note for note in failure.value.__notes__)


@pytest.mark.slow
def test_literals_in_the_source_do_not_change_the_calls(tmp_path, monkeypatch):
    before = [calls_of(seed) for seed in (1, 3)]
    (tmp_path / "unrelated_source.py").write_text(f"LIMITS = {list(range(7_000_000, 7_000_500))}")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "unrelated_source", importlib.import_module("unrelated_source"))
    assert [calls_of(seed) for seed in (1, 3)] == before


class Disagreeing(DifferentialMachine):
    @rule(number=st.integers(0, 9))
    def call(self, number):
        if number > 7:
            raise Difference(f"kind {number}", "details")


@pytest.mark.slow
def test_a_run_that_keeps_going_reports_each_kind_once():
    reported = []
    totals = run(Disagreeing, seed=1, seconds=60, rounds=12, on_difference=reported.append)
    assert sorted(each.kind for each in reported) == sorted(totals.differences) == ["kind 8", "kind 9"]
    assert totals.differences.total() > 2
    assert "x kind 9" in str(totals)
