"""Simulate a scenario of overload, and print what clients and operators see. Exits with 1 if a property is violated."""

from __future__ import annotations

import argparse
import gc
import sys
from collections.abc import Iterator
from dataclasses import replace

from tests.simulation.harness.overload.properties import Report, busiest_cores, total
from tests.simulation.harness.overload.run import TRACE_S, simulate
from tests.simulation.harness.overload.scenarios import SCENARIOS, drawn
from tests.simulation.harness.plants import planted

COUNTS = ("renewals", "session renewals", "failures", "watch failures", "probe failures", "connects", "shed", "evicted")


def trace(report: Report) -> Iterator[str]:
    """Yield a table with a row for each ``TRACE_S``. The first phase begins at second 0."""
    titles = ("second", "CPU %", *COUNTS, "watches", "held")
    yield "  ".join((*titles, "causes"))
    for start in range(0, len(report.samples), TRACE_S):
        samples = report.samples[start : start + TRACE_S]
        last = samples[-1]
        counts = total(samples)
        percent = round(100 * busiest_cores(samples), 1)
        values = (last.second, percent, *[counts[name] for name in COUNTS], last.watches, last.held)
        cells = [str(value).rjust(len(title)) for title, value in zip(titles, values, strict=True)]
        members_by_cause: dict[str, set[str]] = {}
        for each in last.findings:
            if each.code == "overloaded":
                members_by_cause.setdefault(each.message.rpartition(": ")[2], set()).add(str(each.member))
        causes = [f"{' '.join(sorted(members))}: {cause}" for cause, members in members_by_cause.items()]
        yield "  ".join((*cells, "; ".join(causes))).rstrip()


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.harness.overload", description=__doc__)
    parser.add_argument("scenarios", nargs="+", choices=[*SCENARIOS, "drawn", "all"])
    parser.add_argument("--seed", type=int, nargs="+", default=[1])
    parser.add_argument("--applications", type=int, help="size of the fleet; with 3000, costs are not scaled")
    parser.add_argument("--cap", type=float, help="quota of all members in all phases, as a multiple of their need")
    parser.add_argument("--plant", default="", help="enable this planted bug")
    parser.add_argument("--brief", action="store_true", help="print no trace")
    options = parser.parse_args()
    gc.freeze()
    gc.disable()  # collecting only between runs saves a fifth of the time
    has_failed = False
    for name in SCENARIOS if "all" in options.scenarios else options.scenarios:
        for seed in options.seed:
            scenario = drawn(seed) if name == "drawn" else SCENARIOS[name]
            if options.applications:
                scenario = replace(scenario, applications=options.applications)
            if options.cap:
                phases = tuple(replace(phase, caps=(options.cap,) * 3) for phase in scenario.phases)
                scenario = replace(scenario, phases=phases)
            with planted(options.plant):
                report = simulate(scenario, seed)
            lines = [] if options.brief else [*map(str, scenario.phases), *trace(report)]
            lines.append(f"{name}, seed {seed}, digest {report.digest}: {report}")
            lines += [f"  VIOLATION of {violated} {text}" for violated, text in report.violations.items()]
            sys.stdout.write("\n".join(lines) + "\n")
            sys.stdout.flush()
            has_failed = has_failed or bool(report.violations)
    return 1 if has_failed else 0


if __name__ == "__main__":
    sys.exit(main())
