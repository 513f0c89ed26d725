"""``python -m benchmarks eureka-api``: the CPU time that polling Eureka clients cost Artemis and the real Eureka.

Each side is one node: Artemis as a cluster of one member, which writes its log to disk, and Spring Cloud's Eureka
server without peers. They are measured one after the other, while the other one is idle.

Each client has its own connection. It fetches the full list, polls the delta every second, and fetches the full list
again if the hash codes differ. Heartbeats are included: every instance sends one every 30 s, over 500 connections.
The measured period begins when all clients are polling, and instances are redeployed throughout it.

The initial registrations stay in Artemis's delta for three minutes, so Eureka is measured first. Eureka has its
default caches, and so shows a change after up to 30 s, where Artemis takes up to 1 s. Its delta retains changes only
for a little longer than the measured period. That shortens the wait, and does not affect the measured responses. The
JVM has its default compilers and garbage collector, and is warmed up with polls and heartbeats during that wait.

``--against`` adds a node of an earlier release. Each of ``--runs`` has new servers, because a deploy stays in Artemis's
delta. The report has each server's run with the median CPU time.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import statistics
import sys
import textwrap
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import click
import msgspec

from benchmarks import eureka_cache
from benchmarks.eureka_load import DELTA, POLL_S, REDEPLOYED, EurekaLoad, client_headers
from benchmarks.node_facts import memory_mb, processor_us
from benchmarks.registry_load import Artemis
from benchmarks.report import as_text, machine, store
from benchmarks.request_cost import find_release
from benchmarks.scratch import RESULTS, scratch
from benchmarks.systems import TIMEOUT_S
from benchmarks.wrk import BenchmarkError
from jepsen_lite.cluster import Cluster
from jepsen_lite.http1 import Lost, NotSent
from jepsen_lite.process import ClusterError
from tests.support import old_servers, spring
from tools.releases import ReleaseUnavailable

NAME = "eureka-api"
TARGET = 0.8
SERVED_SHARE_MIN = 0.97
HEAP_MB = 2_048
SETTLE_S_MAX = 300.0
WARM_UP_REQUESTS = 500
"""Polls, and as many heartbeats, between two checks of whether the registrations have left the delta."""
ARRIVALS_PER_S = 100
"""Each arriving client fetches the full list. At 400 per second, that alone can saturate a slow core."""
EUREKA_DEFAULTS = {
    "eureka.server.use-read-only-response-cache": "true",
    "eureka.server.response-cache-auto-expiration-in-seconds": 180,
    "eureka.server.enable-self-preservation": "true",
    "eureka.server.eviction-interval-timer-in-ms": 60_000,
}
"""Restores the defaults that the tests' server overrides."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    clients: int
    instances: int
    redeployed: int
    seconds: int
    warm_up: int
    heartbeats: bool
    settle: bool

    @property
    def retention_s(self) -> int:
        """How long Eureka's delta retains a change."""
        return self.seconds + 2


class Server(NamedTuple):
    name: str
    port: int
    pid: int


class Side(msgspec.Struct, frozen=True, kw_only=True):
    """The figures of one server. They cover the measured period, unless they say otherwise."""

    name: str
    cpu_percent: float
    """The server's CPU use, in percent of one core."""
    polls_per_s: float
    heartbeats_per_s: float
    full_lists: int
    """Fetched because the hash codes differed."""
    failures: int
    """Failed requests since the first client arrived."""
    delta_bytes: int
    """The mean size of a compressed delta."""
    redeployed_seen: int
    """The new instances that the median client knows at the end."""
    arrival_cpu_s: float
    """The server's CPU time while the clients arrive and fetch their first full list."""
    memory_mb: float
    generator_cpu_percent: float


LABELS = {
    "cpu_percent": "CPU, % of a core",
    "polls_per_s": "polls served per s",
    "heartbeats_per_s": "heartbeats served per s",
    "full_lists": "full lists after a hash mismatch",
    "failures": "failed requests",
    "delta_bytes": "mean size of a delta, bytes",
    "redeployed_seen": "new instances that clients know at the end",
    "arrival_cpu_s": "CPU while the clients arrive, s",
    "memory_mb": "memory, MB",
    "generator_cpu_percent": "CPU of the load generator, % of a core",
}


class EurekaReport(msgspec.Struct, frozen=True, kw_only=True):
    about: str
    options: Options
    artemis: Side
    eureka: Side
    release: Side | None = None
    runs: int = 1

    @property
    def sides(self) -> list[Side]:
        return [side for side in (self.artemis, self.eureka, self.release) if side is not None]

    def overloaded(self) -> list[str]:
        """The servers that failed requests or fell behind. Their CPU time understates the cost of the load."""
        polls_min = SERVED_SHARE_MIN * self.options.clients / POLL_S
        return [side.name for side in self.sides if side.failures or side.polls_per_s < polls_min]

    def table(self) -> str:
        options = self.options
        load = (
            f"{options.clients:,} clients, {options.redeployed:,} of {options.instances:,} instances redeployed "
            f"in {options.seconds} s, median of {self.runs}"
        )
        lines = [textwrap.fill(f"{self.about}; {load}", 120), ""]
        lines.append(f"| one node each | {' | '.join(side.name for side in self.sides)} |")
        lines.append("|---" * (1 + len(self.sides)) + "|")
        for field, label in LABELS.items():
            values = [f"{getattr(side, field):,}" for side in self.sides]
            lines.append(f"| {label} | {' | '.join(values)} |")
        lines += ["", f"CPU ratio: {self.artemis.cpu_percent / self.eureka.cpu_percent:.2f}, target {TARGET}"]
        if self.release is not None:
            lines.append(f"CPU ratio of {self.release.name}: {self.release.cpu_percent / self.eureka.cpu_percent:.2f}")
        warnings = [f"{name} did not serve the whole load, so the ratio is not valid." for name in self.overloaded()]
        return "\n".join([*lines, *warnings])


@click.command()
@click.option("--clients", type=click.IntRange(1, 8_000), default=2_000, show_default=True)
@click.option("--instances", type=click.IntRange(1), default=10_000, show_default=True)
@click.option("--redeployed", type=click.IntRange(0), default=200, show_default=True, help="Instances.")
@click.option("--seconds", type=click.IntRange(1, 170), default=60, show_default=True, help="The measured period.")
@click.option("--warm-up", type=click.IntRange(0, 600), default=5, show_default=True, help="Seconds at full load.")
@click.option("--heartbeats/--no-heartbeats", default=True, show_default=True)
@click.option(
    "--settle/--no-settle",
    default=True,
    show_default=True,
    help="Wait until the initial registrations have left the delta, and warm the server up meanwhile.",
)
@click.option("--runs", type=click.IntRange(1, 9), default=1, show_default=True)
@click.option("--against", metavar="VERSION", help="Also measure an earlier release, or a commit.")
@click.option("--write", is_flag=True, help="Store the result in benchmarks/measured.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON instead of the table.")
def main(
    *, heartbeats: bool, settle: bool, runs: int, against: str | None, write: bool, as_json: bool, **numbers: int
) -> None:
    """Compare the CPU time that polling Eureka clients cost with that of the real Eureka server. Needs Java."""
    options = Options(heartbeats=heartbeats, settle=settle, **numbers)
    if options.redeployed > options.instances:
        raise click.BadParameter("must be at most --instances", param_hint="--redeployed")
    if write and not settle:
        raise click.UsageError("--write cannot be combined with --no-settle")
    if missing := [program for program in ("java", "javac", "mvn") if shutil.which(program) is None]:
        raise click.ClickException(f"not installed: {', '.join(missing)}")
    about = machine(RESULTS, "clients in one Python process")
    try:
        programs: dict[str, Sequence[str] | None] = {"Artemis": None}
        if against is not None:
            programs[f"Artemis {against}"] = [str(find_release(against).install() / "artemis-node")]
        results = [_run(programs, options) for _ in range(runs)]
    except (BenchmarkError, ClusterError, NotSent, Lost, ReleaseUnavailable) as exc:
        raise click.ClickException(str(exc)) from exc
    theirs, ours, *released = map(_median, zip(*results, strict=True))
    release = released[0] if released else None
    report = EurekaReport(about=about, options=options, artemis=ours, eureka=theirs, release=release, runs=runs)
    print(as_text(report) if as_json else report.table())
    if write:
        if behind := report.overloaded():
            raise click.ClickException(f"not stored, because {' and '.join(behind)} did not serve the whole load")
        store(NAME, report)


def _run(programs: dict[str, Sequence[str] | None], options: Options) -> list[Side]:
    """Measure Eureka, and then a node of each of ``programs``, which are given by name. None is this version."""
    with scratch(NAME) as directory, contextlib.ExitStack() as stack:
        loads = []
        for number, (name, command) in enumerate(programs.items()):
            server = stack.enter_context(_artemis(directory / f"artemis-{number}", name, command))
            loads.append((server, _filled(server, options)))
        with _eureka(directory, options) as eureka:
            sides = [asyncio.run(measure(eureka, _filled(eureka, options), options))]
        return sides + [asyncio.run(measure(server, load, options)) for server, load in loads]


def _median(runs: Sequence[Side]) -> Side:
    """The run with the median CPU time. It gets the worst service of all runs, so that no overload stays hidden."""
    median = sorted(runs, key=lambda side: side.cpu_percent)[len(runs) // 2]
    failures = max(side.failures for side in runs)
    return msgspec.structs.replace(median, failures=failures, polls_per_s=min(side.polls_per_s for side in runs))


@contextlib.contextmanager
def _artemis(directory: Path, name: str, command: Sequence[str] | None) -> Iterator[Server]:
    with Cluster(directory, size=1, command=command, arguments=Artemis.arguments) as cluster:
        node = cluster.leader()
        yield Server(name, cluster.addresses[node].http_port, cluster.nodes[node].pid)


@contextlib.contextmanager
def _eureka(directory: Path, options: Options) -> Iterator[Server]:
    retention = {"eureka.server.retention-time-in-m-s-in-delta-queue": 1000 * options.retention_s}
    server = old_servers.eureka(directory, EUREKA_DEFAULTS | retention, heap_mb=HEAP_MB)
    # The tests' flags trade throughput for a quick start.
    server.process.command = tuple(word for word in server.process.command if word not in spring.QUICK)
    with server.running():
        yield Server(f"Eureka {eureka_version()}", server.port, server.process.pid)


def eureka_version() -> str:
    libraries = [Path(part).stem for part in spring.class_path("eureka-server").split(":")]
    return next(name.removeprefix("eureka-core-") for name in libraries if name.startswith("eureka-core-2"))


def _filled(server: Server, options: Options) -> EurekaLoad:
    _progress(server, "registering the instances")
    load = EurekaLoad(server.port, options.instances)
    asyncio.run(load.register_all())
    return load


async def measure(server: Server, load: EurekaLoad, options: Options) -> Side:
    """Let the clients arrive, warm the server up, and measure it during the redeployment."""
    if options.settle:
        _progress(server, "waiting for the registrations to leave the delta")
        await _settle(load, options)
    _progress(server, "clients arrive")
    load.counts.clear()
    # Whole seconds, so that the polls are evenly spread.
    ramp_s = POLL_S * max(1, round(options.clients / ARRIVALS_PER_S))
    before_us = processor_us(server.pid)
    async with asyncio.TaskGroup() as group:
        tasks = [
            group.create_task(load.poll(client, ramp_s * client / options.clients)) for client in range(options.clients)
        ]
        if options.heartbeats:
            tasks.append(group.create_task(load.renew_all()))
        await asyncio.sleep(ramp_s)
        for _ in range(round(TIMEOUT_S / POLL_S)):
            if len(load.caches) == options.clients:
                break
            await asyncio.sleep(POLL_S)
        arrival_us = processor_us(server.pid) - before_us
        await asyncio.sleep(options.warm_up)
        _progress(server, "measuring")
        side = await _measure_redeployment(server, load, options, arrival_us)
        for task in tasks:
            task.cancel()
    if side.failures:
        _progress(server, f"the last failure was {load.last_failure}")
    if len(load.caches) < options.clients:
        raise BenchmarkError(f"{server.name}: only {len(load.caches)} clients got the full list")
    return side


async def _settle(load: EurekaLoad, options: Options) -> None:
    """Send polls and heartbeats until the initial registrations have left the delta."""
    deadline, headers = time.monotonic() + SETTLE_S_MAX, client_headers(0)
    invalidate_at = time.monotonic() + options.retention_s + 2
    async with load.connection() as connection:
        while time.monotonic() < deadline:
            if time.monotonic() > invalidate_at:
                # Without a write, Eureka would serve its cached delta for three minutes.
                await load.register(connection, 0)
                invalidate_at = deadline
            for number in range(WARM_UP_REQUESTS):
                await load.renew(connection, number % options.instances)
                response = await connection.request("GET", DELTA, headers=headers, timeout_s=TIMEOUT_S)
            if response.status != 200:
                raise BenchmarkError(f"GET {DELTA}: {response.status} {response.body[:300]!r}")
            delta = eureka_cache.decode(response)
            if len(delta.instances) <= 1 and delta.hash_code == f"UP_{options.instances}_":
                return
    raise BenchmarkError(f"the registrations are still in the delta after {SETTLE_S_MAX:g} s")


async def _measure_redeployment(server: Server, load: EurekaLoad, options: Options, arrival_us: float) -> Side:
    before, before_us = load.counts.copy(), processor_us(server.pid)
    began, generator_s = time.monotonic(), time.process_time()
    await asyncio.gather(load.redeploy(options.redeployed, options.seconds), asyncio.sleep(options.seconds))
    seconds, spent_us = time.monotonic() - began, processor_us(server.pid) - before_us
    generator_s, counts = time.process_time() - generator_s, load.counts - before
    seen = {cache: sum(each.endswith(REDEPLOYED) for each in cache) for cache in set(load.caches.values())}
    _progress(server, f"{spent_us / 1e4 / seconds:.1f} % of a core")
    return Side(
        name=server.name,
        cpu_percent=round(spent_us / 1e4 / seconds, 2),
        polls_per_s=round(counts["polls"] / seconds, 1),
        heartbeats_per_s=round(counts["heartbeats"] / seconds, 1),
        full_lists=counts["full lists"],
        failures=load.counts["failures"],
        delta_bytes=counts["delta bytes"] // max(1, counts["polls"]),
        redeployed_seen=statistics.median_low([seen[cache] for cache in load.caches.values()] or [0]),
        arrival_cpu_s=round(arrival_us / 1e6, 2),
        memory_mb=round(memory_mb(server.pid), 1),
        generator_cpu_percent=round(100 * generator_s / seconds, 1),
    )


def _progress(server: Server, text: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {server.name}: {text}", file=sys.stderr, flush=True)
