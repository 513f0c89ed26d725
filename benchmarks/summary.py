"""``python -m benchmarks summary``: the table and the chart at the top of ``docs/performance.md``.

Both are drawn from the results that ``--write`` has stored in ``benchmarks/measured``. Nothing is measured.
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

from benchmarks import chart, consul_api, eureka_api, peers
from benchmarks.cpu_cost import CostReport
from benchmarks.etcd import Etcd
from benchmarks.etcd_grpc import EtcdGrpc
from benchmarks.fleet import command as fleet
from benchmarks.registry_load import Artemis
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
    """The CPU time of both systems for one workload."""

    other: str
    """The other system and its version."""
    workload: str
    ours: float
    theirs: float
    unit: str

    @property
    def ratio(self) -> float:
        return self.ours / self.theirs


class Summary(NamedTuple):
    hardware: str
    lines: Sequence[Line]

    def table(self) -> str:
        rows = ["| compared with | workload | CPU, Artemis | CPU, the other | ratio |", "|---|---|---|---|---|"]
        for line in self.lines:
            ours, theirs = (f"{value:,.0f} {line.unit}" for value in (line.ours, line.theirs))
            rows.append(f"| {line.other} | {line.workload} | {ours} | {theirs} | {line.ratio:.2f} |")
        return "\n".join([*rows, "", textwrap.fill(f"Measured on: {self.hardware}.", 120)])

    def svg(self) -> str:
        return chart.draw(
            TITLE, [chart.Bar(f"Compared with {line.other}", line.workload, line.ratio) for line in self.lines]
        )

    def in_page(self, page: str) -> str:
        """``page`` with the table between its markers. Raises ``ValueError`` if it lacks them."""
        return between(page, BEGIN, END, f"{self.table()}\n")


def load(directory: Path) -> Summary:
    """Raises ``BenchmarkError`` if a result is missing, or if the results are from different machines."""
    consul = _stored(directory, consul_api.NAME, CostReport)
    eureka = _stored(directory, eureka_api.NAME, eureka_api.EurekaReport)
    saturated = _stored(directory, peers.NAME, peers.Comparison)
    fleets = _stored(directory, fleet.NAME, fleet.FleetReport)
    # Each result has its peer from the same run, so another build of the kernel does not make it incomparable.
    machines = [
        re.sub(r"(Linux \d+\.\d+)[^,]*", r"\1", hardware_of(each.about)) for each in (consul, eureka, saturated, fleets)
    ]
    hardware, *others = sorted(set(machines))
    if others:
        raise BenchmarkError(f"the results are from different machines: {'; '.join([hardware, *others])}")
    return Summary(hardware, [*_consul(consul), _eureka(eureka), *_etcd(saturated), _fleet(fleets)])


def _stored(directory: Path, name: str, kind: type[T]) -> T:
    file = directory / f"{name}.json"
    if not file.exists():
        raise BenchmarkError(f"{file.name} is missing: run python -m benchmarks {name} --write")
    return msgspec.json.decode(file.read_bytes(), type=kind)


def _consul(report: CostReport) -> Iterator[Line]:
    for row in report.rows:
        if not row.name.endswith(consul_api.WITH_TOKENS):
            yield Line(report.baseline, row.name, *row.medians, MICROSECONDS)


def _eureka(report: eureka_api.EurekaReport) -> Line:
    workload = f"{report.options.clients:,} clients poll every second during a deploy"
    return Line(report.eureka.name, workload, report.artemis.cpu_percent, report.eureka.cpu_percent, PERCENT)


def _etcd(comparison: peers.Comparison) -> Iterator[Line]:
    """Prefers etcd's gRPC API, which is measured only with h2load. Its HTTP gateway costs more."""
    etcd, note = (EtcdGrpc.name, "") if EtcdGrpc.name in comparison.versions else (Etcd.name, ", etcd by HTTP")
    rows = {row.name: row.values for row in comparison.rows}
    for operation, label in peers.SUMMARIZED.items():
        values = rows.get(peers.cpu_row(operation), {})
        if not values.keys() >= {Artemis.name, etcd}:
            raise BenchmarkError(f"{peers.NAME}.json lacks '{operation}' for {Artemis.name} or {etcd}")
        ours, theirs = (statistics.median(values[name]) for name in (Artemis.name, etcd))
        yield Line(f"{Etcd.name} {comparison.versions[etcd]}", label + note, ours, theirs, MICROSECONDS)


def _fleet(report: fleet.FleetReport) -> Line:
    """The smallest fleet, which is the least likely to have saturated the machine."""
    size = min(report.figures)
    (_, ours), (other, theirs), *_ = report.figures[size][fleet.STEADY_CPU].items()
    medians = [statistics.median(value for value in runs if value is not None) for runs in (ours, theirs)]
    return Line(other, f"{size:,} applications renew leases and watch", medians[0], medians[1], PERCENT)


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
