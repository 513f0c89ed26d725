"""``python -m benchmarks peers``: Artemis, etcd and Consul at the same work, as a Markdown table.

Each installed system runs on its own, as three nodes on loopback with all requests sent to the leader. The order is
reversed in every second round, so that drift in the machine's speed affects all systems alike.

The registry holds ten instances per service. Each is about 600 bytes of JSON, with five metadata entries. A
registration changes the metadata of one instance; etcd stores the same JSON under a key with its own lease. All load
comes from one address, which Artemis does not throttle while no other client is active. ``etcd`` and ``consul`` come
from ``PATH``, and etcd's gRPC API needs ``h2load``.
"""

from __future__ import annotations

import asyncio
import contextlib
import statistics
import sys
import textwrap
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import click
import msgspec

from benchmarks import wrk
from benchmarks.consul import Consul
from benchmarks.etcd import Etcd
from benchmarks.etcd_grpc import EtcdGrpc
from benchmarks.moments import failover, visibility
from benchmarks.node_facts import cluster_cpu_us, memory_mb
from benchmarks.registry_load import BATCH, INSTANCES_PER_SERVICE, Artemis
from benchmarks.report import as_text, machine, store
from benchmarks.scratch import RESULTS, scratch
from benchmarks.systems import TIMEOUT_S, System
from benchmarks.watch_sockets import Audience, join_all
from benchmarks.wrk import BenchmarkError, Workload
from jepsen_lite.cluster import HOST
from jepsen_lite.http1 import Connection, Lost, NotSent
from jepsen_lite.process import ClusterError
from tools.reference import between

NAME = "peers"
PAGE = Path(__file__).parent.parent / "docs" / "performance.md"
BEGIN = "<!-- printed by `make bench` -->\n"
END = "<!-- end of what it printed -->\n"
SYSTEMS: Sequence[type[System]] = (Artemis, EtcdGrpc, Etcd, Consul)
OPERATIONS: Mapping[str, Callable[[System], Workload | None]] = {
    "register one": lambda system: system.register(),
    "look up 10, linearizable": lambda system: system.lookup("linearizable"),
    "look up 10, stale": lambda system: system.lookup("stale"),
    "heartbeat of one": lambda system: system.heartbeat(),
    f"heartbeats, {BATCH} a request": lambda system: system.heartbeats(),
}
CPU_AT = 32
"""The connection count for which CPU time is reported."""
START = "start to ready, s"
MEMORY = "memory of a node"
IDLE = "idle, % of a core"
LISTENERS = 1_000
WATCH = f"one change to {LISTENERS:,} watchers, ms: half of them"
WATCH_LAST = f"one change to {LISTENERS:,} watchers, ms: all"
WATCH_MEMORY = f"memory for each of {LISTENERS:,} watchers, kB"
FAILOVER = "leader killed to next write, ms: p50 / worst"
VISIBLE = "write answered to visible on another node, ms: p50 / worst"
NAMES = (*OPERATIONS, MEMORY, IDLE, WATCH, VISIBLE, FAILOVER, START)
SETTLE_S = 2.0
LARGER = 10
"""Memory is measured again with that many times the instances."""
GENERATOR_MAX = 0.9
"""Share of a core above which the load generator is considered the bottleneck."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    systems: Sequence[type[System]]
    names: Sequence[str] = NAMES
    """What to measure. Every start is timed anyway."""
    seconds: float = 2.0
    rounds: int = 2
    connections: Sequence[int] = (1, CPU_AT, 128)
    size: int
    idle_s: float = 10.0
    kills: int = 10
    changes: int = 20
    writes: int = 100


class Row(msgspec.Struct, frozen=True, kw_only=True):
    """One table row. ``values`` has the samples of each system: one per round or per measured event."""

    name: str
    values: dict[str, list[float]]
    limited: list[str]
    """Systems that could do more: the load generator was the limit."""

    def cell(self, system: str) -> str:
        values = self.values.get(system)
        if not values:
            return ""
        if self.name in (VISIBLE, FAILOVER):
            return f"{_number(statistics.median(values))} / {_number(max(values))}"
        return ("> " if system in self.limited else "") + _number(statistics.median(values))

    def ratio(self, first: str, second: str) -> str:
        """The median ratio of two systems within each round, in which a change of the machine's speed cancels out."""
        pairs = zip(self.values.get(first, ()), self.values.get(second, ()), strict=False)
        ratios = [ours / theirs for ours, theirs in pairs if theirs]
        return f"{statistics.median(ratios):.2f}" if ratios else ""


class Comparison(msgspec.Struct, frozen=True, kw_only=True):
    about: str
    versions: dict[str, str]
    rows: list[Row]
    failed: list[str]
    """Why rows lack figures of a system."""

    def table(self) -> str:
        heads = [f"{name} {version}" for name, version in self.versions.items()]
        has_ratio = len(self.versions) == 2
        if has_ratio:
            heads.append("ratio")
        lines = [["three nodes each", *heads], ["---"] * (1 + len(heads))]
        for row in self.rows:
            cells = [row.cell(system) for system in self.versions]
            if has_ratio:
                cells.append(row.ratio(*self.versions))
            lines.append([row.name, *cells])
        table = [f"| {' | '.join(line)} |" for line in lines]
        return "\n".join([textwrap.fill(self.about, 120), "", *table, *self.failed])

    def in_page(self, page: str) -> str:
        """``page`` with the table. Raises ``ValueError`` if it has no markers.

        Of each operation it has only the throughput with ``CPU_AT`` connections. The samples here are not paired, so
        the page takes the CPU time from ``etcd-api`` and ``consul-api``.
        """
        throughput = f": per s, {CPU_AT} connections"
        rows = [row for row in self.rows if row.name.endswith(throughput) or not row.name.startswith((*OPERATIONS,))]
        return between(page, BEGIN, END, f"{msgspec.structs.replace(self, rows=rows).table()}\n")


@click.command()
@click.option("--only", default="", help="Measure only what has this text in its name.")
@click.option(
    "--system", "names", multiple=True, type=click.Choice([one.name for one in SYSTEMS], case_sensitive=False)
)
@click.option("--quick", is_flag=True, help="One short round: rough figures.")
@click.option("--runs", type=click.IntRange(1, 20), help="Rounds, whose medians are printed. [default: 2]")
@click.option("--size", type=click.IntRange(100), default=10_000, show_default=True, help="Instances.")
@click.option("--write", is_flag=True, help="Put the table into docs/performance.md, and store the result.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON instead of the table.")
def main(
    *, only: str, names: Sequence[str], quick: bool, runs: int | None, size: int, write: bool, as_json: bool
) -> None:
    """Compare Artemis with etcd and Consul on this machine."""
    systems = [one for one in SYSTEMS if one.version() and (not names or one.name in names)]
    chosen = [name for name in NAMES if only in name]
    if not chosen:
        raise click.BadParameter(f"one of: {'; '.join(NAMES)}; or a part of one", param_hint="--only")
    options = Options(systems=systems, names=chosen, size=size)
    if quick:
        options = replace(
            options, seconds=1, rounds=1, connections=(1, CPU_AT), idle_s=5, kills=3, changes=4, writes=20
        )
    if runs is not None:
        options = replace(options, rounds=runs)
    try:
        wrk.require()
    except BenchmarkError as exc:
        raise click.ClickException(str(exc)) from exc
    comparison = measure(options)
    if write and not comparison.failed:
        store(NAME, comparison)
        PAGE.write_text(comparison.in_page(PAGE.read_text("utf-8")), "utf-8")
    print(as_text(comparison) if as_json else comparison.table())
    if comparison.failed:
        sys.exit(1)


def measure(options: Options) -> Comparison:
    """Start everything, measure, and end and remove everything again."""
    about = machine(RESULTS, "wrk with one thread, at the leader")
    run, failed = _Run(options), list[str]()
    order = list(options.systems)
    for _ in range(options.rounds):
        for system in order:
            try:
                run.measure(system)
            except (BenchmarkError, ClusterError, NotSent, Lost) as exc:
                failed.append(f"{system.name}: {exc}")
        order.reverse()
    rows = [Row(name=name, values=values, limited=sorted(run.limited[name])) for name, values in run.values.items()]
    found = {name for row in rows for name in row.values}
    versions = {one.name: one.version() or "" for one in options.systems if one.name in found}
    return Comparison(about=about, versions=versions, rows=rows, failed=failed)


class _Run:
    """Collects the measurements. Each group gets a fresh cluster, so that leftover state cannot slow down the next."""

    def __init__(self, options: Options) -> None:
        self._options = options
        self.values: dict[str, dict[str, list[float]]] = {}
        self.limited = defaultdict[str, set[str]](set)

    def measure(self, system: type[System]) -> None:
        names, size = self._options.names, self._options.size
        if operations := [name for name in OPERATIONS if name in names]:
            with self._started(system) as cluster:
                cluster.grow(0, size)
                for name in operations:
                    for connections in self._options.connections:
                        self._drive(cluster, name, connections)
        if system.only_operations:
            return
        if MEMORY in names or IDLE in names or WATCH in names:
            with self._started(system) as cluster:
                cluster.grow(0, size)
                self._rest(cluster, size)
                if WATCH in names:
                    asyncio.run(self._tell(cluster))
                if MEMORY in names:
                    cluster.grow(size, LARGER * size)
                    self._rest(cluster, LARGER * size)
        if any(name in names for name in (VISIBLE, FAILOVER, START)):
            with self._started(system) as cluster:
                if VISIBLE in names and isinstance(cluster, Artemis):
                    self._add(VISIBLE, cluster, *visibility(cluster, self._options.writes).ms)
                if FAILOVER in names:
                    cluster.grow(0, INSTANCES_PER_SERVICE)
                    self._add(FAILOVER, cluster, *failover(cluster, self._options.kills).ms)

    @contextlib.contextmanager
    def _started(self, system: type[System]) -> Iterator[System]:
        with scratch(NAME) as directory:
            began = time.perf_counter()
            with system(directory, self._options.size) as cluster:
                if not system.only_operations:
                    self._add(START, cluster, time.perf_counter() - began)
                yield cluster

    def _drive(self, cluster: System, name: str, connections: int) -> None:
        workload = OPERATIONS[name](cluster)
        if workload is None:
            return
        before_us = cluster_cpu_us(cluster)
        sample = cluster.drive(cluster.leader(), workload, connections, self._options.seconds)
        spent_us = cluster_cpu_us(cluster) - before_us
        row = f"{name}: per s, {connections} connection{'s' if connections > 1 else ''}"
        self._add(row, cluster, sample.per_second * workload.units_per_request)
        if sample.generator > GENERATOR_MAX:
            self.limited[row].add(cluster.name)
        if connections == CPU_AT:
            self._add(cpu_row(name), cluster, spent_us / sample.requests / workload.units_per_request)
            if sample.p99_us is not None:
                self._add(f"{name}: p99 ms, {connections} connections", cluster, sample.p99_us / 1000)

    def _rest(self, cluster: System, size: int) -> None:
        """Measure the memory and CPU use of the idle cluster."""
        cluster.finish_deferred_work()
        time.sleep(SETTLE_S)
        before_us, began = cluster_cpu_us(cluster), time.perf_counter()
        time.sleep(self._options.idle_s)
        busy = (cluster_cpu_us(cluster) - before_us) / 1e4 / (time.perf_counter() - began)
        self._add(f"idle with {size:,} instances: % of a core, all nodes", cluster, busy)
        memory = max(memory_mb(process.pid) for process in cluster.nodes.values())
        self._add(f"memory of a node with {size:,} instances, MB", cluster, memory)

    async def _tell(self, cluster: System) -> None:
        """Measure how long changes of one service take to reach ``LISTENERS`` watchers, and the watchers' memory."""
        node = cluster.leader()
        port, pid = cluster.addresses[node].http_port, cluster.nodes[node].pid
        audience = Audience(LISTENERS)
        listeners = [cluster.listener(audience.told) for _ in range(LISTENERS)]
        before = memory_mb(pid)
        await join_all(port, listeners)
        register = cluster.register()
        requests = list(register.requests())
        half_ms: list[float] = []
        last_ms: list[float] = []
        writer = Connection(HOST, port)
        for path, body in (requests[0], requests[len(requests) // 2]) * (self._options.changes // 2):
            write = writer.request(register.method, path, body, register.headers, timeout_s=TIMEOUT_S)
            heard_s = await audience.reach(write)
            half_ms.append(1000 * statistics.median(heard_s))
            last_ms.append(1000 * heard_s[-1])
        self._add(WATCH, cluster, *half_ms)
        self._add(WATCH_LAST, cluster, *last_ms)
        self._add(WATCH_MEMORY, cluster, 1000 * (memory_mb(pid) - before) / LISTENERS)
        await writer.aclose()
        for listener in listeners:
            listener.abort()

    def _add(self, row: str, system: System, *values: float) -> None:
        self.values.setdefault(row, {}).setdefault(system.name, []).extend(values)
        print(f"{system.name}: {row}: {' '.join(map(_number, values[:9]))}", file=sys.stderr, flush=True)


def cpu_row(operation: str) -> str:
    """The name of the row with the CPU time of an operation."""
    return f"{operation}: CPU ms per 1,000"


def _number(value: float) -> str:
    """Format with no decimals from 100, one from 10, and two below that."""
    if value >= 100:
        return f"{value:,.0f}"
    if value >= 10:
        return f"{value:,.1f}"
    return f"{value:,.2f}"
