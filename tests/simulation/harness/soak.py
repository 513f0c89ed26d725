"""``python -m tests.simulation.harness.soak --seconds 600``: run random seeds on all cores and report coverage.

Prints each violation with its replay command (with ``--verbose``, every seed), the counts of injected faults and
covered situations, and virtual seconds per real second. Exits with 1 on a violation, and with 3 if a situation occurred
fewer than ``--least`` times, too rarely to count as tested. Runs shorter than ``LONG_SECONDS`` have no default minimum.

``--digests 48`` prints the trace digests of seeds 1 to 48 instead. A pure refactoring leaves them unchanged.
"""

from __future__ import annotations

import argparse
import gc
import logging
import math
import random
import sys
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from dataclasses import dataclass, field, replace
from itertools import repeat
from pathlib import Path

from artemis.api.config.machine import cpu_cores
from tests.simulation.harness import http_scenario, plans, regions, situations, sweep
from tests.simulation.harness.gate import GateRun
from tests.simulation.harness.run import drawn
from tests.simulation.harness.scenario import Run
from tests.simulation.harness.slowness import SlowRun
from tests.simulation.harness.world import Violation

CORPUS = Path(__file__).parents[1] / "corpus"

LONG_SECONDS = 600.0
"""A soak duration that is enough to cover each situation ten times on two cores."""

FAILED = 1
TOO_FEW = 3


@dataclass(frozen=True, slots=True)
class Outcome:
    seed: int
    virtual: float
    cpu: float
    faults: dict[str, int]
    met: dict[str, int]
    violation: str | None
    summary: str
    digest: str
    """Digest of the run's trace."""


def one_seed(seed: int, seconds: float) -> Outcome:
    """Run one seed in a worker process. The seed selects the mode: random, HTTP, two regions, slow or a corpus plan."""
    if has_two_regions(seed):
        return _special_run(regions.drawn(seed), seed, seconds)
    if is_slow(seed):
        return _special_run(SlowRun(seed), seed, seconds)
    if checks_gate(seed):
        return _special_run(GateRun(seed), seed, seconds)
    started = time.process_time()
    schedule = schedule_of(seed)
    if schedule is not None:
        plan = plans.load(schedule)
        seconds = plan.seconds
        run: Run = plans.PlannedRun(replace(plan, seed=seed), situations.WatchfulEngine)
    elif over_http(seed):
        run = http_scenario.drawn(seed, situations.WatchfulEngine)
    else:
        run = drawn(seed, situations.WatchfulEngine)
        seconds = run.settings.span(seconds)
    situations.watch(run)
    violation, summary = None, ""
    try:
        summary = str(run.run(seconds))
    except Violation as exc:
        violation = str(exc)
    outcome = Outcome(
        seed,
        run.world.now,
        time.process_time() - started,
        dict(run.nemesis.done),
        situations.met(run),
        violation,
        summary,
        run.world.trace.digest,
    )
    del run
    if seed % 4 == 0:
        gc.collect()
    return outcome


def _special_run(run: regions.RegionsRun | SlowRun | GateRun, seed: int, seconds: float) -> Outcome:
    started = time.process_time()
    violation, summary = None, ""
    try:
        summary = str(run.run(seconds))
    except Violation as exc:
        violation = str(exc)
    cpu, world = time.process_time() - started, run.world
    return Outcome(seed, world.now, cpu, dict(run.faults), {}, violation, summary, world.trace.digest)


def has_two_regions(seed: int) -> bool:
    """One run in sixteen has two clusters that import each other."""
    return seed % 16 == 7


def is_slow(seed: int) -> bool:
    """One run in sixteen checks the progress of a slow quorum."""
    return seed % 16 == 15


def checks_gate(seed: int) -> bool:
    """One run in sixteen checks that the cluster survives losing a member whenever ``artemis status`` succeeds."""
    return seed % 16 == 14


def over_http(seed: int) -> bool:
    """One run in eight has clients that use the HTTP API."""
    return seed % 8 == 0


def schedule_of(seed: int) -> Path | None:
    """Return the corpus plan to run for this seed, or None.

    One run in four uses a plan with ``when`` triggers, to reach timing windows that random faults rarely hit.
    """
    if seed % 4 != 1:
        return None
    directed = [path for path in sorted(CORPUS.glob("*.json")) if '"when"' in path.read_text()]
    return directed[seed // 4 % len(directed)]


def how_to_replay(seed: int, seconds: float) -> str:
    schedule = schedule_of(seed)
    again = f"--seed {seed} --seconds {seconds:g}" if schedule is None else f"--plan {schedule} --seed {seed}"
    if has_two_regions(seed):
        return f"  replay: python -m tests.simulation.harness.run --regions {again} --trace"
    if is_slow(seed):
        return f"  replay: python -m tests.simulation.harness.run --slow {again} --trace"
    if checks_gate(seed):
        return f"  replay: python -m tests.simulation.harness.run --gate {again} --trace"
    if schedule is None and over_http(seed):
        return f"  replay: python -m tests.simulation.harness.run --http {again} --trace"
    return (
        f"  replay: python -m tests.simulation.harness.run {again} --trace\n"
        f"  shrink: python -m tests.simulation.harness.run {again} --record plan.json;\n"
        "          python -m tests.simulation.harness.shrink plan.json --out small.json"
    )


def quiet_worker() -> None:
    """Set up a worker: silence the engines' expected log output, freeze long-lived objects and disable automatic GC."""
    logging.disable(logging.CRITICAL)
    gc.freeze()
    gc.disable()


@dataclass(slots=True)
class Totals:
    seeds: int = 0
    virtual: float = 0.0
    cpu: float = 0.0
    faults: Counter[str] = field(default_factory=Counter)
    met: Counter[str] = field(default_factory=Counter)
    violations: list[Outcome] = field(default_factory=list)

    def add(self, outcome: Outcome) -> None:
        self.seeds += 1
        self.virtual += outcome.virtual
        self.cpu += outcome.cpu
        self.faults.update(outcome.faults)
        self.met.update(outcome.met)
        if outcome.violation is not None:
            self.violations.append(outcome)

    def table(self, least: int) -> str:
        faults = ", ".join(f"{kind} {count}" for kind, count in sorted(self.faults.items()))
        wanted = f" (at least {least} each are wanted)" if least else ""
        lines = [f"faults: {faults or 'none'}", f"situations met{wanted}:"]
        for name in situations.SITUATIONS:
            count = self.met[name]
            lines.append(f"  {count:>8}  {name}{'' if count >= least else '   <-- too few'}")
        return "\n".join(lines)


def soak(first: int, real_seconds: float, virtual_seconds: float, jobs: int) -> Iterator[Outcome]:
    """Run consecutive seeds from ``first``, ``jobs`` at a time. No seed starts after ``real_seconds``."""
    deadline = time.monotonic() + real_seconds
    seed = first
    with ProcessPoolExecutor(jobs, initializer=quiet_worker) as pool:
        running: set[Future[Outcome]] = set()
        while True:
            while len(running) < jobs and (time.monotonic() < deadline or seed == first):
                running.add(pool.submit(one_seed, seed, virtual_seconds))
                seed += 1
            if not running:
                return
            done, running = wait(running, return_when=FIRST_COMPLETED)
            for future in done:
                yield future.result()


def traces(first: int, count: int, virtual_seconds: float, jobs: int) -> Iterator[Outcome]:
    """Run ``count`` consecutive seeds from ``first``, and yield their outcomes in seed order."""
    with ProcessPoolExecutor(jobs, initializer=quiet_worker) as pool:
        yield from pool.map(one_seed, range(first, first + count), repeat(virtual_seconds))


def _print(text: str) -> None:
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.harness.soak", description=__doc__)
    parser.add_argument("--seconds", type=float, default=LONG_SECONDS, help="real seconds [default: 600]")
    parser.add_argument("--virtual", type=float, default=20.0, help="virtual seconds with faults [default: 20]")
    parser.add_argument("--first", type=int, help="first seed [default: random]")
    parser.add_argument("--jobs", type=int, default=math.ceil(cpu_cores()), help="processes [default: all cores]")
    parser.add_argument("--least", type=int, help="minimum count of each situation [default: 10 from 600 s, else 0]")
    parser.add_argument("--verbose", action="store_true", help="print every seed")
    parser.add_argument("--no-sweep", action="store_true", help="skip the full crash sweep")
    parser.add_argument("--digests", type=int, metavar="COUNT", help="print the trace digests of COUNT seeds")
    options = parser.parse_args()
    logging.disable(logging.CRITICAL)
    least = options.least if options.least is not None else 10 * (options.seconds >= LONG_SECONDS)
    if options.digests is not None:
        for outcome in traces(options.first or 1, options.digests, options.virtual, options.jobs):
            _print(f"{outcome.seed} {outcome.digest}{' VIOLATION' if outcome.violation else ''}")
        return 0
    first = options.first if options.first is not None else random.SystemRandom().getrandbits(31)
    started, totals = time.monotonic(), Totals()
    _print(f"seeds from {first} on, {options.virtual:g} virtual seconds each, {options.jobs} processes")
    swept: list[str] = []
    if not options.no_sweep:
        for script in sweep.SCRIPTS:
            counts, found = sweep.sweep(sweep.Range(1, 0), options.jobs, options.seconds / 5, script)
            swept += found
            _print("\n".join([f"crash sweep ({script}): {counts}", *found]))
    for outcome in soak(first, options.seconds - (time.monotonic() - started), options.virtual, options.jobs):
        totals.add(outcome)
        if outcome.violation is not None:
            _print(f"VIOLATION {outcome.violation}")
            _print(how_to_replay(outcome.seed, options.virtual))
        elif options.verbose:
            _print(f"seed {outcome.seed}: {outcome.summary}")
    elapsed = time.monotonic() - started
    _print(totals.table(least))
    _print(
        f"{totals.seeds} seeds from {first} to {first + totals.seeds - 1}, {len(totals.violations)} with a violation;"
        f" {totals.virtual:.0f} virtual seconds, {totals.virtual / elapsed:.0f} per real second,"
        f" {totals.virtual / max(totals.cpu, 1e-9):.0f} per CPU second of one core"
    )
    if totals.violations or swept:
        return FAILED
    return 0 if all(totals.met[name] >= least for name in situations.SITUATIONS) else TOO_FEW


if __name__ == "__main__":
    sys.exit(main())
