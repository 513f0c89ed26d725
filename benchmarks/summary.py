"""``python -m benchmarks summary``: the table and the chart at the top of ``docs/performance.md``.

Both are drawn from the results that ``--write`` has stored in ``benchmarks/measured``. Nothing is measured, and a
ratio is left out if its range is too wide (``Ratio.is_noise``).
"""

from __future__ import annotations

import re
import statistics
import textwrap
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple, TypeVar

import click
import msgspec

from artemis.cluster.upgrade_hold import PREVIOUS_RELEASE
from benchmarks import chart, consul_api, etcd_api, eureka_api, peers
from benchmarks.cpu_cost import CostReport, Ratio
from benchmarks.fleet import command as fleet
from benchmarks.report import hardware_of
from benchmarks.scratch import MEASURED
from benchmarks.wrk import BenchmarkError
from tools.reference import between

CHART = peers.PAGE.parent / "images" / "cpu-comparison.svg"
BEGIN = "<!-- written by `python -m benchmarks summary` -->\n"
END = "<!-- end of the summary -->\n"
TITLE = "CPU time of Artemis, relative to the other system (lower is better)"
MICROSECONDS = "µs"
PERCENT = "% of a core"

T = TypeVar("T")


class Line(NamedTuple):
    """The CPU time of both systems for one workload, in each turn."""

    other: str
    """The other system and its version."""
    workload: str
    ours: Sequence[float]
    theirs: Sequence[float]
    unit: str
    released: Sequence[float] = ()
    """The CPU time of the previous release."""

    @property
    def ratio(self) -> Ratio:
        return Ratio.of(self.ours, self.theirs)


class Summary(NamedTuple):
    hardware: str
    lines: Sequence[Line]

    def table(self) -> str:
        rows = [f"| compared with | workload | CPU, Artemis | ratio | ratio to {PREVIOUS_RELEASE} |", "|---" * 5 + "|"]
        for line in self.lines:
            ours = f"{statistics.median(line.ours):,.0f} {line.unit}"
            to_release = Ratio.of(line.ours, line.released) if line.released else None
            shown = "" if to_release is None or to_release.is_noise else to_release
            rows.append(f"| {line.other} | {line.workload} | {ours} | {line.ratio} | {shown} |")
        return "\n".join([*rows, "", textwrap.fill(f"Measured on: {self.hardware}.", 120)])

    def svg(self) -> str:
        bars = [chart.Bar(f"Compared with {line.other}", line.workload, line.ratio.median) for line in self.lines]
        return chart.draw(TITLE, bars)

    def in_page(self, page: str) -> str:
        """``page`` with the table between its markers. Raises ``ValueError`` if it lacks them."""
        return between(page, BEGIN, END, f"{self.table()}\n")


def load(directory: Path) -> Summary:
    """Raises ``BenchmarkError`` if a result is missing, or if the results are from different machines."""
    consul = _stored(directory, consul_api.NAME, CostReport)
    eureka = _stored(directory, eureka_api.NAME, eureka_api.EurekaReport)
    etcd = _stored(directory, etcd_api.NAME, CostReport)
    fleets = _stored(directory, fleet.NAME, fleet.FleetReport)
    # Each result has its peer from the same run, so another build of the kernel does not make it incomparable.
    machines = [
        re.sub(r"(Linux \d+\.\d+)[^,]*", r"\1", hardware_of(each.about)) for each in (consul, eureka, etcd, fleets)
    ]
    hardware, *others = sorted(set(machines))
    if others:
        raise BenchmarkError(f"the results are from different machines: {'; '.join([hardware, *others])}")
    lines = [*_requests(consul), _eureka(eureka), *_requests(etcd), _fleet(fleets)]
    return Summary(hardware, [line for line in lines if not line.ratio.is_noise])


def _stored(directory: Path, name: str, kind: type[T]) -> T:
    file = directory / f"{name}.json"
    if not file.exists():
        raise BenchmarkError(f"{file.name} is missing: run python -m benchmarks {name} --write")
    return msgspec.json.decode(file.read_bytes(), type=kind)


def _requests(report: CostReport) -> Iterator[Line]:
    for row in report.rows:
        if not row.name.endswith(consul_api.WITH_TOKENS):
            released = row.release_cpu_us if report.release == PREVIOUS_RELEASE else ()
            yield Line(report.baseline, row.name, row.cpu_us, row.baseline_cpu_us, MICROSECONDS, released)


def _eureka(report: eureka_api.EurekaReport) -> Line:
    workload = f"{report.options.clients:,} clients poll every second during a deploy"
    return Line(report.eureka.name, workload, [report.artemis.cpu_percent], [report.eureka.cpu_percent], PERCENT)


def _fleet(report: fleet.FleetReport) -> Line:
    """The smallest fleet, which is the least likely to have saturated the machine."""
    size = min(report.figures)
    figures = report.figures[size][fleet.STEADY_CPU]
    runs = {name: [value for value in values if value is not None] for name, values in figures.items()}
    ours, other, *_ = runs
    released = runs.get(f"{ours} {PREVIOUS_RELEASE}", ())
    return Line(other, f"{size:,} applications renew leases and watch", runs[ours], runs[other], PERCENT, released)


@click.command()
def main() -> None:
    """Write the comparison in docs/performance.md and its chart from the stored results."""
    try:
        summary = load(MEASURED)
        page = summary.in_page(peers.PAGE.read_text("utf-8"))
    except (BenchmarkError, ValueError) as exc:
        raise click.ClickException(str(exc)) from exc
    peers.PAGE.write_text(page, "utf-8")
    CHART.write_text(summary.svg(), "utf-8")
    print(summary.table())
