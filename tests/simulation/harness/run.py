"""``python -m tests.simulation.harness.run --seed N --seconds S``: simulate one run, and exit 1 on a violation.

Without ``--seed``, consecutive seeds are run for ``--minutes``. Each seed is printed before its run, and reproduces the
run on any machine. ``--record FILE`` saves the run as a plan, and ``--plan FILE`` replays one (``plans``).

With ``--http`` the clients use the HTTP API (``http_scenario``), and with ``--regions`` two clusters import each other
(``regions``). With ``--locks`` the clients compete for locks (``locks``), and with ``--slow`` a slow quorum must make
progress (``slowness``). With ``--failover`` the leader is replaced after the faults have ended (``failover``). These
modes do not support plans.
"""

from __future__ import annotations

import argparse
import contextlib
import random
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

from tests.simulation.harness import http_scenario, locks, plans, regions
from tests.simulation.harness.failover import FailoverRun
from tests.simulation.harness.gate import GateRun
from tests.simulation.harness.invariants import ObservedEngine
from tests.simulation.harness.plants import planted
from tests.simulation.harness.scenario import Report, Run
from tests.simulation.harness.settings import swarm
from tests.simulation.harness.slowness import SlowReport, SlowRun
from tests.simulation.harness.world import Violation, World


def drawn(seed: int, engine_class: type[ObservedEngine] = ObservedEngine) -> Run:
    """Build the random run for a seed."""
    settings = swarm(World(seed).stream("swarm"))
    settings.operators = int(seed % 4 == 0)
    return Run(seed, settings, engine_class)


def simulate(seed: int, seconds: float, *, echo: bool = False, over_http: bool = False) -> Report:
    """Run one seed. Raises ``Violation``, with the tail of the trace in its notes."""
    run = http_scenario.drawn(seed) if over_http else drawn(seed)
    if echo:
        run.world.trace.echo = _print
    with explained(run, f"{'--http ' if over_http else ''}--seed {seed} --seconds {seconds:g}"):
        return run.run(run.settings.span(seconds))


def simulate_regions(seed: int, seconds: float, *, echo: bool = False) -> regions.RegionsRun:
    """Run one seed with two regions. Raises ``Violation``, with the tail of the trace in its notes."""
    run = regions.drawn(seed)
    if echo:
        run.world.trace.echo = _print
    with explained(run, f"--regions --seed {seed} --seconds {seconds:g}"):
        return run.run(seconds)


def simulate_locks(seed: int, seconds: float, *, echo: bool = False) -> Report:
    """Run one seed with the lock workload. Raises ``Violation``, with the tail of the trace in its notes."""
    run = locks.drawn(seed)
    if echo:
        run.world.trace.echo = _print
    with explained(run, f"--locks --seed {seed} --seconds {seconds:g}"):
        return run.run(seconds)


def simulate_slow(seed: int, seconds: float, *, echo: bool = False, gate: bool = False) -> SlowReport:
    """Run one seed with a slow quorum. Raises ``Violation``, with the tail of the trace in its notes."""
    run = GateRun(seed) if gate else SlowRun(seed)
    if echo:
        run.world.trace.echo = _print
    with explained(run, f"--{'gate' if gate else 'slow'} --seed {seed} --seconds {seconds:g}"):
        return run.run(seconds)


def simulate_failover(seed: int, seconds: float, *, echo: bool = False) -> Report:
    """Run one seed that ends in failovers. Raises ``Violation``, with the tail of the trace in its notes."""
    run = FailoverRun(seed)
    if echo:
        run.world.trace.echo = _print
    with explained(run, f"--failover --seed {seed} --seconds {seconds:g}"):
        return run.run(seconds)


def replay(plan: plans.Plan, name: str, *, echo: bool = False) -> Report:
    """Run a plan, with its planted bug enabled if it names one. Raises ``Violation``."""
    with planted(plan.plant):
        run = plans.PlannedRun(plan)
        if echo:
            run.world.trace.echo = _print
        with explained(run, f"--plan {name}"):
            return run.run(plan.seconds)


@contextlib.contextmanager
def explained(run: Run | regions.RegionsRun | SlowRun | GateRun, arguments: str) -> Iterator[None]:
    try:
        yield
    except Violation as violation:
        violation.add_note(f"settings: {run.settings.describe()}")
        violation.add_note("\n".join(list(run.world.trace.lines)[-60:]))
        violation.add_note(f"replay: python -m tests.simulation.harness.run {arguments} --trace")
        raise


def _print(line: str) -> None:
    sys.stdout.write(line + "\n")


def _record(seed: int, seconds: float, path: Path) -> int:
    run = drawn(seed)
    seconds = run.settings.span(seconds)
    violation = ""
    try:
        _print(f"  {run.run(seconds)}")
    except Violation as exc:
        violation = str(exc)
        _print(f"  VIOLATION {violation}")
    path.write_text(plans.dumps(plans.recorded(run, seconds)))
    _print(f"wrote {path}")
    return 1 if violation else 0


def _replay(path: Path, *, seed: int | None, record: Path | None, echo: bool) -> int:
    plan = plans.load(path)
    if seed is not None:
        plan = replace(plan, seed=seed)
    if record is not None:
        record.write_text(plans.dumps(plan))
    _print(f"{path}: {plan.summary()}")
    try:
        _print(f"  {replay(plan, str(path), echo=echo)}")
    except Violation as violation:
        _print(f"  VIOLATION {violation}\n" + "\n".join(violation.__notes__))
        return 1
    return 0


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.harness.run", description=__doc__)
    parser.add_argument("--seed", type=int, help="run this one seed")
    parser.add_argument("--first", type=int, help="first seed [default: random]")
    parser.add_argument("--seconds", type=float, default=60.0, help="virtual seconds with faults [default: 60]")
    parser.add_argument("--minutes", type=float, default=1.0, help="wall-clock minutes to run for [default: 1]")
    parser.add_argument("--trace", action="store_true", help="print every event of interest")
    parser.add_argument("--plan", type=Path, help="replay the plan in this file; --seed overrides its seed")
    parser.add_argument("--record", type=Path, help="write the run to this file, as a plan")
    parser.add_argument("--http", action="store_true", help="clients use the HTTP API, and responses may be lost")
    parser.add_argument("--regions", action="store_true", help="two clusters that import each other")
    parser.add_argument("--locks", action="store_true", help="clients compete for locks and a primary")
    parser.add_argument("--slow", action="store_true", help="slow disks and members, which must make progress")
    parser.add_argument("--gate", action="store_true", help="a member dies if artemis status passes")
    parser.add_argument("--failover", action="store_true", help="the leader is replaced after the faults have ended")
    options = parser.parse_args()
    kinds = ("http", "regions", "locks", "slow", "gate", "failover")
    kind = next((name for name in kinds if getattr(options, name)), None)
    if kind is not None and (options.plan is not None or options.record is not None):
        parser.error(f"--{kind}: there are no plans of such runs")
    if options.plan is not None:
        return _replay(options.plan, seed=options.seed, record=options.record, echo=options.trace)
    started, cpu, virtual, bad, count = time.monotonic(), time.process_time(), 0.0, 0, 0
    seed = options.seed if options.seed is not None else options.first
    if seed is None:
        seed = random.SystemRandom().getrandbits(32)
    if options.record is not None:
        _print(f"seed {seed}")
        return _record(seed, options.seconds, options.record)
    special = {
        "regions": simulate_regions,
        "locks": simulate_locks,
        "slow": simulate_slow,
        "gate": partial(simulate_slow, gate=True),
        "failover": simulate_failover,
    }
    simulate_one = special.get(kind, partial(simulate, over_http=options.http))
    while True:
        _print(f"seed {seed}")
        try:
            report = simulate_one(seed, options.seconds, echo=options.trace)
            virtual += report.seconds
            _print(f"  {report}")
        except Violation as violation:
            bad += 1
            _print(f"  VIOLATION {violation}")
            if options.seed is not None:
                _print("\n".join(violation.__notes__))
        count += 1
        seed += 1
        if options.seed is not None or time.monotonic() - started > options.minutes * 60:
            break
    elapsed, cpu = time.monotonic() - started, time.process_time() - cpu
    _print(
        f"{count} seeds, {bad} bad, {virtual:.0f} virtual seconds, {virtual / elapsed:.0f} per real second,"
        f" {virtual / cpu:.0f} per CPU second"
    )
    return 1 if bad else 0


if __name__ == "__main__":
    sys.exit(main())
