"""``python -m benchmarks request-cost --against VERSION``: the CPU time of single requests, relative to a release.

Two clusters of three nodes run side by side, one of each version. wrk sends the requests of ``peers`` to their leaders
in turn, for a few seconds at most, so that both meet the same load on the machine. The CPU time is that of all three
nodes, including the kernel's, and for writes including what the history does afterwards. Each ratio is the median
over the pairs of samples, and that of the CPU time has its range.

``--only miss`` measures the reads that a cache of responses can only slow down, because no query is sent twice.
``--only write`` measures writes of keys.
"""

from __future__ import annotations

import asyncio
import statistics
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial

import click
import msgspec

from artemis.api.service.history.recorder import ROUND_INTERVAL_S
from benchmarks import cache_misses, consul_load, key_writes, peers, wrk
from benchmarks.cpu_cost import Ratio, alternate, sample
from benchmarks.registry_load import Artemis
from benchmarks.report import as_text, machine
from benchmarks.scratch import RESULTS, scratch
from benchmarks.systems import send_all
from benchmarks.wrk import BenchmarkError
from jepsen_lite.cluster import node_command
from jepsen_lite.process import ClusterError
from tools.releases import Release, ReleaseUnavailable, git, releases

WORKLOADS = {**peers.OPERATIONS, **cache_misses.OPERATIONS, **key_writes.OPERATIONS}
OPERATIONS = ("look up 10, linearizable", "look up 10, stale", "heartbeat of one", "register one")
"""The default. Registrations come last, because they empty the caches and cause snapshots."""
WARM_UP_S = 3
RECORDED = ("register one", *key_writes.OPERATIONS)
RECORDED_SAMPLE_S = (3, 2.2 * ROUND_INTERVAL_S)
"""For writes that the history records: how long they are sent, and how long it then gets to write its queue."""


class Row(msgspec.Struct, frozen=True, kw_only=True):
    """The medians for one operation. Ratios are this tree's figure divided by the release's."""

    operation: str
    connections: int
    earlier_cpu_us: float
    cpu_us: float
    cpu_ratio: Ratio
    throughput_ratio: float


class Report(msgspec.Struct, frozen=True, kw_only=True):
    about: str
    against: str
    rows: list[Row]

    def table(self) -> str:
        lines = [
            self.about,
            "",
            f"| | connections | CPU µs, {self.against} | CPU µs, this tree | CPU ratio | throughput ratio |",
            "|---|---|---|---|---|---|",
        ]
        for row in self.rows:
            figures = f"{row.earlier_cpu_us:.1f} | {row.cpu_us:.1f} | {row.cpu_ratio} | {row.throughput_ratio:.2f}"
            lines.append(f"| {row.operation} | {row.connections} | {figures} |")
        return "\n".join(lines)


def find_release(name: str) -> Release:
    """The release with this version number, or any commit. Raises ``ReleaseUnavailable``."""
    for release in releases():
        if release.version == name:
            return release
    return Release(git("rev-parse", "--verify", f"{name}^{{commit}}").decode().strip(), name)


def compare(earlier: Artemis, ours: Artemis, operation: str, connections: int, rounds: int) -> Row:
    """Sample both clusters ``rounds`` times. They take turns to go first."""
    workload = WORKLOADS[operation](ours)
    assert workload is not None
    if operation in cache_misses.OPERATIONS:
        for cluster in (earlier, ours):  # fills the caches, so that the samples include evictions
            sample(cluster, workload, connections, WARM_UP_S)
    durations_s = RECORDED_SAMPLE_S if operation in RECORDED else (1, 0)
    samplers = [partial(sample, cluster, workload, connections, *durations_s) for cluster in (earlier, ours)]
    pairs = list(zip(*alternate(samplers, rounds), strict=True))
    ratios = [new.cpu_us / old.cpu_us for old, new in pairs]
    print(f"{operation}, {connections}:", *(f"{ratio:.2f}" for ratio in ratios), file=sys.stderr, flush=True)
    return Row(
        operation=operation,
        connections=connections,
        earlier_cpu_us=statistics.median(old.cpu_us for old, _ in pairs),
        cpu_us=statistics.median(new.cpu_us for _, new in pairs),
        cpu_ratio=Ratio.of([new.cpu_us for _, new in pairs], [old.cpu_us for old, _ in pairs]),
        throughput_ratio=statistics.median(new.per_second / old.per_second for old, new in pairs),
    )


@click.command()
@click.option("--against", metavar="VERSION", help="An earlier release, such as 0.2.0, or a commit.")
@click.option("--without-history", is_flag=True, help="The nodes to compare with record no history.")
@click.option("--only", default="", help="Measure only the operations that have this text in their name, such as miss.")
@click.option("--connections", type=click.IntRange(1), multiple=True, default=(1, peers.CPU_AT), show_default=True)
@click.option("--rounds", type=click.IntRange(1), default=5, show_default=True, help="Pairs of samples for each row.")
@click.option("--size", type=click.IntRange(100), default=10_000, show_default=True, help="Instances.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON instead of the table.")
def main(
    against: str | None,
    without_history: bool,
    only: str,
    connections: Sequence[int],
    rounds: int,
    size: int,
    as_json: bool,
) -> None:
    """Compare the CPU time of single requests on real nodes with that of an earlier release."""
    if against is None and not without_history:
        raise click.UsageError("give --against, --without-history, or both")
    known = (*cache_misses.OPERATIONS, *key_writes.OPERATIONS, *OPERATIONS)
    operations = [name for name in known if only in name] if only else OPERATIONS
    if not operations:
        raise click.BadParameter(f"one of: {'; '.join(known)}; or a part of one", param_hint="--only")
    has_misses = any(name in cache_misses.OPERATIONS for name in operations)
    flags = ["--consul"] if has_misses else []
    try:
        wrk.require()
        program = node_command() if against is None else [str(find_release(against).install() / "artemis-node")]
        earlier_flags = [*flags, "--history-bytes=0"] if without_history else flags
        about = machine(RESULTS, "wrk with one thread, at the leader")
        with ExitStack() as stack:
            directory = stack.enter_context(scratch("request-cost"))
            earlier = stack.enter_context(Artemis(directory / "earlier", size, program, flags=earlier_flags))
            ours = stack.enter_context(Artemis(directory / "ours", size, flags=flags))
            for cluster in (earlier, ours):
                cluster.grow(0, size)
                if has_misses:
                    asyncio.run(send_all(cluster, cluster.leader(), consul_load.fill_keys({})))
                # Fill the cache of encoded services.
                asyncio.run(send_all(cluster, cluster.leader(), cluster.lookup("stale")))
            rows = [compare(earlier, ours, name, count, rounds) for name in operations for count in connections]
    except (BenchmarkError, ClusterError, ReleaseUnavailable) as exc:
        raise click.ClickException(str(exc)) from exc
    name = f"{against or 'this tree'} without history" if without_history else str(against)
    report = Report(about=about, against=name, rows=rows)
    print(as_text(report) if as_json else report.table())
