"""``python -m benchmarks growth``: operations whose cost must not grow with the service, or with the number of locks.

A process of this checkout, and then one of a release, measures against one node of its own version. Each figure is the
median of the runs. Within a run, it is the median of a few calls after a first one, which may fill caches.

- *A registration among locks* runs in the state machine alone. Each instance of the service holds one lock.
- *A drain and undrain* is `pull_out` with `min_available`, and `bring_back`, of one instance. The commands run in the
  measuring process, so their figure leaves out the start of Python.
- `pick` prefers a zone whose instances, a third of the service, have all been reported as failed.
- *A client with locks* holds them with the default TTL, for one period of their renewals, and is then closed.
  A `close()` that takes 15 s is aborted, and counts as 15 s.
"""

from __future__ import annotations

import json
import re
import statistics
import subprocess
import sys
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

import click
import httpx
import msgspec

from benchmarks.growth_worker import CLOSING, Figure
from benchmarks.registry_load import ARGUMENTS
from benchmarks.report import as_text, machine
from benchmarks.scratch import RESULTS, scratch
from jepsen_lite.cluster import Cluster
from jepsen_lite.process import ClusterError
from tools.releases import Release, releases

NAME = "growth"
SIZES = (1_000, 10_000)
CLOSE_S_MAX = 15.0
WORKER = Path(__file__).with_name("growth_worker.py")


class Row(msgspec.Struct, frozen=True, kw_only=True):
    version: str
    figure: str
    objects: int
    median: float


class GrowthReport(msgspec.Struct, frozen=True, kw_only=True):
    about: str
    rows: list[Row]

    def table(self) -> str:
        versions = list(dict.fromkeys(row.version for row in self.rows))
        cells: dict[tuple[str, int], list[str]] = {}
        for row in self.rows:
            text = f"{row.median:,.0f}" if row.median >= 100 else f"{row.median:.2f}"
            cells.setdefault((row.figure, row.objects), []).append(text)
        figures = list(dict.fromkeys(row.figure for row in self.rows))
        lines = [textwrap.fill(self.about, 120), "", f"| | objects | {' | '.join(versions)} |"]
        lines.append("|---" * (2 + len(versions)) + "|")
        for figure, objects in sorted(cells, key=lambda key: figures.index(key[0])):
            lines.append(f"| {figure} | {objects:,} | {' | '.join(cells[figure, objects])} |")
        return "\n".join(lines)


@click.command()
@click.option("--size", "sizes", type=click.IntRange(10, 60_000), multiple=True, default=SIZES, help="Repeatable.")
@click.option("--locks", type=click.IntRange(1, 900), default=500, show_default=True, help="Locks of the client.")
@click.option("--client", "kind", type=click.Choice(["blocking", "asyncio"]), default="blocking", show_default=True)
@click.option("--seconds", type=click.FloatRange(0.1), default=10 / 3, help="How long the client holds its locks.")
@click.option("--runs", type=click.IntRange(1, 50), default=3, show_default=True)
@click.option("--against", type=click.Choice([releases()[-1].version]), help="Also measure the previous release.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON instead of the table.")
def main(
    *, sizes: Sequence[int], locks: int, kind: str, seconds: float, runs: int, against: str | None, as_json: bool
) -> None:
    """Measure picks, drains and registrations among locks at several sizes, and a client with many locks."""
    about, rows = machine(RESULTS, f"one {kind} client"), list[Row]()
    try:
        for release in (None, *[each for each in releases() if each.version == against]):
            figures = _at_sizes(release, sorted(sizes), runs)
            for _ in range(runs):
                figures += _with_locks(release, kind, locks, seconds)
            rows += _medians("this checkout" if release is None else release.version, figures)
    except ClusterError as exc:
        raise click.ClickException(str(exc)) from exc
    report = GrowthReport(about=about, rows=rows)
    print(as_text(report) if as_json else report.table())


@contextmanager
def _running(
    release: Release | None, scenario: str, options: Mapping[str, object]
) -> Iterator[tuple[str, subprocess.Popen[str]]]:
    """Start a new node, and a worker that measures against it. Yield the node's URL and the worker."""
    programs = None if release is None else release.install()
    node = None if programs is None else [str(programs / "artemis-node")]
    python = sys.executable if programs is None else str(programs / "python")
    arguments = [*ARGUMENTS, "--client-percent-max", "100"]
    with scratch(NAME) as directory, Cluster(directory, size=1, command=node, arguments=arguments) as cluster:
        url = cluster.addresses["n1"].url
        # -P keeps this folder off the module path, where its files would hide libraries of the same names.
        command = [python, "-P", str(WORKER), url, scenario, json.dumps(options)]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as worker:
            try:
                yield url, worker
            finally:
                worker.kill()


def _next_figure(worker: subprocess.Popen[str]) -> Figure | None:
    """None once the worker has ended. Raises ``ClickException`` if it has failed."""
    assert worker.stdout is not None
    if line := worker.stdout.readline():
        figure, objects, value = json.loads(line)
        return figure, objects, value
    if worker.wait():
        raise click.ClickException(f"the measuring process has ended with status {worker.returncode}")
    return None


def _at_sizes(release: Release | None, sizes: Sequence[int], runs: int) -> list[Figure]:
    with _running(release, "sizes", {"sizes": sizes, "runs": runs}) as (_, worker):
        return list(iter(lambda: _next_figure(worker), None))


def _with_locks(release: Release | None, kind: str, count: int, seconds: float) -> list[Figure]:
    with _running(release, kind, {"count": count, "seconds": seconds}) as (url, worker):
        holding = _next_figure(worker)
        try:
            worker.wait(CLOSE_S_MAX)
            closing = _next_figure(worker)
        except subprocess.TimeoutExpired:
            worker.kill()
            closing = CLOSING, count, CLOSE_S_MAX
        # Not the sessions that are left, because some may have expired by now.
        metrics = httpx.get(f"{url}/metrics", trust_env=False, timeout=CLOSE_S_MAX).text
    released = re.search(r'^artemis_lock_events_total{type="released"} (\S+)', metrics, re.MULTILINE)
    unreleased = count - (float(released[1]) if released else 0)
    assert holding is not None
    assert closing is not None
    return [holding, closing, ("locks that it did not release", count, unreleased)]


def _medians(version: str, figures: Sequence[Figure]) -> Iterator[Row]:
    results: dict[tuple[str, int], list[float]] = {}
    for figure, objects, value in figures:
        results.setdefault((figure, objects), []).append(value)
    for (figure, objects), values in results.items():
        yield Row(version=version, figure=figure, objects=objects, median=statistics.median(values))
