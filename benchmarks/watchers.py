"""``python -m benchmarks watchers``: thousands of WebSockets that watch one service at one node; some never read.

All clients live in this process, on the same cores as the nodes. Every change of the service goes to every socket,
which is the worst case: the time is from the start of the registration's request to the arrival of its change.
It is measured twice, before and after the stalled sockets are opened. Exit code 1 if a change was missed, a stalled
socket was not cut off, or memory grew beyond the bound per socket.
"""

from __future__ import annotations

import asyncio
import sys
import time
from dataclasses import dataclass

import click
import msgspec
import uvloop

from benchmarks.moments import Times
from benchmarks.node_facts import Metrics, memory_mb, processor_us
from benchmarks.registry_load import HOUR_MS
from benchmarks.report import as_text, machine
from benchmarks.scratch import scratch
from benchmarks.watch_sockets import Audience, Watcher, join_all
from benchmarks.wrk import BenchmarkError
from jepsen_lite.cluster import HOST, Cluster
from jepsen_lite.http1 import Connection
from jepsen_lite.process import ClusterError
from jepsen_lite.registry import REGISTER, evidence_of, instance, instances_body

SERVICE = "watched"
TIMEOUT_S = 30.0
PAD_BYTES = 500
"""Size of the padding in the instance's metadata."""
FILLER = "filler"
"""A service that only the stalled sockets watch. Its changes fill their buffers in the node and in the kernel."""
FILL_BYTES = 50_000
FILL_S = 60.0
FILL_PAUSE_S = 0.2
KB_PER_SOCKET_MAX = 60
"""Limit on the node's memory growth per socket, including stalled sockets and their buffers."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    sockets: int = 5_000
    stalled: int = 10
    changes: int = 40
    interval_s: float = 0.5


class Spread(msgspec.Struct, frozen=True, kw_only=True):
    """Delivery latency in ms over all sockets and changes. ``last`` is the median time to reach the last socket."""

    p50: float
    p99: float
    worst: float
    last: float


class Figures(msgspec.Struct, frozen=True, kw_only=True):
    machine: str
    sockets: int
    stalled: int
    changes: int
    before: Spread
    with_stalled: Spread
    rss_mb_alone: float
    rss_mb_connected: float
    rss_mb_end: float
    kb_per_socket: float
    connect_s: float
    idle_cpu_percent: float
    """The node's CPU use in percent of one core, with all sockets open and no changes."""
    loop_stalls: int
    """Number of stalls over 100 ms of the node's event loop during the run."""
    cut_off: int
    missed: int

    @property
    def kept(self) -> bool:
        return self.missed == 0 and self.cut_off == self.stalled and self.kb_per_socket <= KB_PER_SOCKET_MAX


@click.command()
@click.option("--sockets", type=click.IntRange(1), default=5_000, show_default=True)
@click.option("--stalled", type=click.IntRange(0), default=10, show_default=True, help="Beside them: never read.")
@click.option("--changes", type=click.IntRange(1), default=40, show_default=True, help="In each of two rounds.")
@click.option(
    "--interval", type=click.FloatRange(0.05), default=0.5, show_default=True, help="Seconds between changes."
)
@click.option("--json", "as_json", is_flag=True, help="Print JSON instead of text.")
def main(sockets: int, stalled: int, changes: int, interval: float, as_json: bool) -> None:
    """Watch one service over thousands of WebSockets at one follower of a three-node cluster."""
    options = Options(sockets=sockets, stalled=stalled, changes=changes, interval_s=interval)
    try:
        figures = measure(options)
    except (BenchmarkError, ClusterError, OSError) as exc:
        raise click.ClickException(str(exc)) from exc
    print(as_text(figures) if as_json else shown(figures))
    if not figures.kept:
        sys.exit(1)


def measure(options: Options) -> Figures:
    """Start everything, measure, end and remove everything again. Raises ``BenchmarkError``, ``ClusterError``."""
    with scratch("watchers") as directory:
        about = machine(directory, "clients in the measuring process")
        limit = str(2 * (options.sockets + options.stalled) + 1_000)
        # All clients have one address.
        arguments = ["--connections-max", limit, "--sockets-max", limit, "--client-percent-max", "100"]
        with Cluster(directory, arguments=arguments) as cluster:
            with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
                return runner.run(_Bench(cluster, options).run(about))


class _Bench:
    def __init__(self, cluster: Cluster, options: Options) -> None:
        self._cluster = cluster
        self._options = options
        self._node = cluster.followers()[0]
        self._port = cluster.addresses[self._node].http_port
        self._pid = cluster.nodes[self._node].pid
        self._watchers: list[Watcher] = []
        self._audience = Audience(options.sockets)

    async def run(self, about: str) -> Figures:
        options = self._options
        writer = Connection(HOST, self._cluster.addresses[self._cluster.leader()].http_port)
        await self._change(writer)
        alone = memory_mb(self._pid)
        began = time.perf_counter()
        await self._open(options.sockets, stalled=False)
        connect_s = time.perf_counter() - began
        idle = await self._idle_cpu()
        connected = memory_mb(self._pid)
        before = await self._measure(writer)
        await self._open(options.stalled, stalled=True)
        with_stalled = await self._measure(writer)
        await self._fill(writer)
        end = memory_mb(self._pid)
        await writer.aclose()
        figures = Figures(
            machine=about,
            sockets=options.sockets,
            stalled=options.stalled,
            changes=2 * options.changes,
            before=before,
            with_stalled=with_stalled,
            rss_mb_alone=alone,
            rss_mb_connected=connected,
            rss_mb_end=end,
            kb_per_socket=(end - alone) * 1000 / (options.sockets + options.stalled),
            connect_s=connect_s,
            idle_cpu_percent=idle,
            loop_stalls=int(self._metric("artemis_event_loop_stall_seconds_count")),
            cut_off=self._cut_off(),
            missed=sum(self._audience.sent - watcher.changes for watcher in self._watchers if not watcher.stalled),
        )
        for watcher in self._watchers:
            watcher.abort()
        return figures

    async def _open(self, count: int, *, stalled: bool) -> None:
        services = f"{SERVICE},{FILLER}" if stalled else SERVICE
        opened = [Watcher(services, self._audience.told, stalled=stalled) for _ in range(count)]
        await join_all(self._port, opened)
        self._watchers += opened
        # Reset all counters, so that old and new watchers count from the same change.
        for watcher in self._watchers:
            watcher.changes = 0
        self._audience.sent = 0

    async def _measure(self, writer: Connection) -> Spread:
        arrivals_s: list[float] = []
        last_s: list[float] = []
        for _ in range(self._options.changes):
            arrivals_s += (heard_s := await self._audience.reach(self._change(writer)))
            last_s.append(heard_s[-1])
            await asyncio.sleep(self._options.interval_s)
        times, last = Times.of([one * 1000 for one in arrivals_s]), Times.of([one * 1000 for one in last_s])
        return Spread(p50=times.percentile(50), p99=times.percentile(99), worst=times.ms[-1], last=last.percentile(50))

    async def _fill(self, writer: Connection) -> None:
        """Write large changes until the node has disconnected the stalled sockets, for at most ``FILL_S``."""
        deadline = time.perf_counter() + FILL_S
        while self._cut_off() < self._options.stalled and time.perf_counter() < deadline:
            await self._change(writer, FILLER, FILL_BYTES)
            await asyncio.sleep(FILL_PAUSE_S)

    def _cut_off(self) -> int:
        """Sockets that are gone: their buffers stayed full for too long, or they did not answer a ping."""
        opened = self._options.sockets + self._options.stalled
        return opened - int(self._metric('artemis_sockets{kind="watch"}'))

    async def _change(self, writer: Connection, service: str = SERVICE, pad_bytes: int = PAD_BYTES) -> None:
        one = instance(service, "i1", {"pad": "x" * pad_bytes}, ttl_ms=HOUR_MS)
        answer = await writer.request("POST", REGISTER, instances_body([one]), {}, timeout_s=TIMEOUT_S)
        if evidence_of(answer).code != "success":
            raise BenchmarkError(f"register: {answer.status} {answer.body[:300]!r}")

    async def _idle_cpu(self) -> float:
        """Measure the idle CPU use over 15 s, long enough to include a periodic progress message (bookmark)."""
        before_us, began = processor_us(self._pid), time.perf_counter()
        await asyncio.sleep(15.0)
        return (processor_us(self._pid) - before_us) / 1e4 / (time.perf_counter() - began)

    def _metric(self, name: str) -> float:
        return Metrics(self._cluster, self._node).value(name)


def shown(figures: Figures) -> str:
    def spread(name: str, values: Spread) -> str:
        return (
            f"{name:<24}p50 {values.p50:>7.1f} ms   p99 {values.p99:>7.1f} ms   worst {values.worst:>7.1f} ms   "
            f"all have it after {values.last:>7.1f} ms"
        )

    return "\n".join(
        (
            figures.machine,
            "",
            f"{figures.sockets} sockets at one follower, opened in {figures.connect_s:.1f} s; "
            f"{figures.changes} changes, each to all of them",
            spread("everybody reads", figures.before),
            spread(f"and {figures.stalled} that never read", figures.with_stalled),
            f"memory of the node: {figures.rss_mb_alone:.0f} MB alone, {figures.rss_mb_connected:.0f} MB with the "
            f"sockets, {figures.rss_mb_end:.0f} MB at the end: {figures.kb_per_socket:.1f} kB per socket",
            f"idle: {figures.idle_cpu_percent:.1f} % of a core; loop stalls over 100 ms: {figures.loop_stalls}; "
            f"cut off: {figures.cut_off} of {figures.stalled}; changes missed: {figures.missed}",
        )
    )
