"""The real HTTP application under lost answers, cut requests, killed and paused nodes: whole runs, and single moments.

A run is a seed, as in ``test_seeds``: a swarm of faults on nodes, links and disks, and beside it three of ten answers
that never arrive.
"""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from artemis.api.service.context import Deadline
from artemis.consensus import engine
from artemis.part import StateLimits
from artemis.registry import Registry
from tests.simulation.harness.http_scenario import HttpRun, drawn
from tests.simulation.harness.scenario import Report
from tests.simulation.harness.settings import Settings
from tests.simulation.harness.world import Violation
from tests.support.forks import printed_with

SECONDS = 15.0

REPLAY = """
from tests.simulation.harness.http_scenario import drawn
print(drawn(7).run(4.0).digest, drawn(2).run(4.0).digest)
"""


def finished(seed: int) -> tuple[HttpRun, Report]:
    run = drawn(seed)
    return run, run.run(SECONDS)


@pytest.mark.ci_sample(2)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 8))
def test_every_promise_holds_over_http(seed: int) -> None:
    run, report = finished(seed)
    assert report.acknowledged > 0
    assert report.linearizable_reads > 0
    assert run.http.handled > 0


def run_long_pauses(seeds: Iterable[int]) -> int:
    """Nodes stop for longer than any time budget, and requests without an id wait in their sockets. Returns the number
    of acknowledged writes."""
    paused = Settings(clients=8, think=0.1, request_ids=0.0, faults=("pause",), fault_pause=1.0, fault_length=4.0)
    return sum(HttpRun(seed, paused).run(SECONDS).acknowledged for seed in seeds)


@pytest.mark.slow
def test_no_write_takes_effect_after_its_time_budget() -> None:
    assert run_long_pauses((4, 5)) > 100


@pytest.mark.tools
def test_a_node_that_acts_on_old_requests_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Deadline, "remaining", lambda self, node: Deadline(self.timeout_ms))
    with pytest.raises(Violation, match="overdue after"):
        run_long_pauses(range(1, 15))


@pytest.mark.repetition
@pytest.mark.tools
def test_the_runs_do_what_they_claim() -> None:
    runs = [finished(seed) for seed in range(1, 15)]
    assert sum(report.unknown for _, report in runs) > 50
    assert sum(report.restarts for _, report in runs) > 10
    assert sum(run.http.ages_checked for run, _ in runs) > 50
    assert sum(len(run.shared.heartbeats) for run, _ in runs) > 30
    assert sum(len(run.shared.repeatable) for run, _ in runs) > 100
    assert sum(run.delta_reader.deltas for run, _ in runs) > 80
    watchers = [watcher for run, _ in runs for watcher in run.watchers]
    assert sum(watcher.batches for watcher in watchers) > 100
    assert sum(watcher.bookmarks for watcher in watchers) > 50
    assert sum(watcher.hops for watcher in watchers) > 100
    assert sum(run.undecided for run, _ in runs) <= 2


@pytest.mark.slow
def test_watchers_whose_revision_is_too_old_read_again_and_go_on(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engine, "Registry", lambda: Registry(StateLimits(changes_max=8)))
    runs = [drawn(seed) for seed in (2, 6, 7)]
    for run in runs:
        run.run(SECONDS)
    watchers = [watcher for run in runs for watcher in run.watchers]
    assert sum(watcher.resets for watcher in watchers) > 2
    assert sum(watcher.hops for watcher in watchers) > 30


@pytest.mark.repetition(of="simulation/test_seeds.py::test_the_same_seed_is_the_same_run_under_any_hash_seed")
@pytest.mark.tools
def test_the_same_seed_is_the_same_run_under_any_hash_seed() -> None:
    here = f"{drawn(7).run(4.0).digest} {drawn(2).run(4.0).digest}"
    assert printed_with("12345", "-c", REPLAY).strip() == here


@pytest.mark.slow
def test_a_run_without_faults_refuses_nothing() -> None:
    run = HttpRun(1, Settings())
    for rate in ("request_cut", "answer_lost", "answer_cut"):
        setattr(run.rates, rate, 0.0)
    run.start()
    run.world.run_for(2.0)
    settled = len(run.history.operations)
    run.world.run_for(8.0)
    run.finish()
    run.frontends.close()
    strict = [o for o in run.history.operations[settled:] if o.kind != "stale-read"]
    assert strict
    assert {operation.outcome for operation in strict} == {"ok"}
