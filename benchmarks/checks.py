"""``python -m benchmarks checks``: what HTTP health checks cost three members, and how soon they find a failure.

The same instances are registered first without checks and then with one each. A process of the benchmark answers all
probes on loopback, and shares the processors with the members.
"""

from __future__ import annotations

import asyncio
import contextlib
import multiprocessing
import re
import socket
import statistics
import time
from collections.abc import Iterator, Sequence
from typing import cast

import click
import msgspec
import uvloop

from benchmarks.node_facts import Metrics, processor_us
from benchmarks.scale_load import INSTANCES_PER_SERVICE, TIMEOUT_S, batches, write_all
from benchmarks.scratch import scratch
from benchmarks.wrk import BenchmarkError
from jepsen_lite.cluster import HOST, Cluster, ClusterError
from jepsen_lite.registry import REGISTER, SERVICE, instance, instances_in, service_body

PORTS = 20
"""The instances share this many ports, so that closed connections do not use up the local ports for any one of them."""
VICTIMS = 20
"""Instances that are stopped. Their checks have phases all over the interval."""
LOOKUP_PAUSE_S = 0.005
POLL_S = 0.05


class Phase(msgspec.Struct):
    """Figures while no verdict changes."""

    node_cpu_percent: dict[str, float]
    prober_cpu_percent: dict[str, float]
    probes_per_second: float
    entries_per_second: float
    revisions: int
    lookup_p50_ms: float = 0.0
    lookup_p99_ms: float = 0.0


class Figures(msgspec.Struct):
    without_checks: Phase
    with_checks: Phase
    detection_s: list[float]
    """For each stopped instance, the time until lookups no longer list it."""


@click.command()
@click.option("--checks", type=click.IntRange(10, 40_000), default=10_000, show_default=True)
@click.option("--interval-ms", type=click.IntRange(1_000, 60_000), default=10_000, show_default=True)
@click.option("--seconds", type=click.FloatRange(1), default=20.0, show_default=True, help="Per measurement.")
@click.option("--json", "as_json", is_flag=True, help="Print the figures as JSON.")
def main(checks: int, interval_ms: int, seconds: float, as_json: bool) -> None:
    """Measure a cluster of three with and without HTTP health checks."""
    arguments = [f"--check-networks={HOST}", "--no-rate-limiting", "--log-level=info"]
    try:
        with scratch("checks") as directory, Cluster(directory, arguments=arguments) as cluster:
            figures = asyncio.run(_measure(cluster, checks, interval_ms, seconds))
    except (BenchmarkError, ClusterError) as exc:
        raise click.ClickException(str(exc)) from exc
    print(msgspec.json.encode(figures).decode() if as_json else _table(figures))


async def _measure(cluster: Cluster, checks: int, interval_ms: int, seconds: float) -> Figures:
    check = {"type": "http", "url": "/health", "intervalMs": interval_ms}
    with _http_server(PORTS) as ports:
        items = [
            _item(f"checked-{number // INSTANCES_PER_SERVICE}", number, ports[number % PORTS])
            for number in range(checks)
        ]
        await write_all(cluster, "n1", REGISTER, batches(items))
        without_checks = await _phase(cluster, seconds)
        await write_all(cluster, "n1", REGISTER, batches([{**item, "checks": [check]} for item in items]))
        await asyncio.sleep(3 + interval_ms / 1000)  # until all members probe, and each check has found its phase
        with_checks = await _phase(cluster, seconds)
        return Figures(without_checks, with_checks, await _detection(cluster, check, 3 * interval_ms / 1000 + 30))


def _item(service: str, number: int, port: int) -> dict[str, object]:
    where = {"ip": HOST, "port": port, "url": f"http://{HOST}:{port}/", "healthCheckUrl": None}
    return {**instance(service, f"i{number}"), **where, "permanent": True}


async def _phase(cluster: Cluster, seconds: float) -> Phase:
    """Measure processor time without client traffic, then the latency of lookups."""
    before = _counters(cluster)
    began = time.perf_counter()
    await asyncio.sleep(seconds)
    elapsed_s = time.perf_counter() - began
    grown = {name: value - before[name] for name, value in _counters(cluster).items()}
    latencies_ms = await _lookup_latencies_ms(cluster, seconds)
    return Phase(
        node_cpu_percent={node: grown[f"node {node}"] / elapsed_s / 10_000 for node in cluster.ids},
        prober_cpu_percent={node: grown[f"prober {node}"] / elapsed_s / 10_000 for node in cluster.ids},
        probes_per_second=grown["probes"] / elapsed_s,
        entries_per_second=grown["entries"] / elapsed_s,
        revisions=int(grown["revision"]),
        lookup_p50_ms=statistics.median(latencies_ms),
        lookup_p99_ms=statistics.quantiles(latencies_ms, n=100, method="inclusive")[98],
    )


def _counters(cluster: Cluster) -> dict[str, float]:
    first = Metrics(cluster, "n1")
    counters = {
        "entries": first.value("artemis_raft_applied_index"),
        "revision": first.value("artemis_registry_revision"),
        "probes": 0.0,
    }
    for node, process in cluster.nodes.items():
        probers = re.findall(r"checks started as process (\d+)", process.log_path.read_text())
        if len(probers) > 1:
            raise BenchmarkError(f"the probing process of {node} was restarted")
        counters[f"node {node}"] = processor_us(process.pid)
        counters[f"prober {node}"] = sum(processor_us(int(pid)) for pid in probers)
        counters["probes"] += Metrics(cluster, node).total("artemis_check_probes_total")
    return counters


async def _lookup_latencies_ms(cluster: Cluster, seconds: float) -> list[float]:
    """Linearizable lookups of ten instances at the leader, one at a time."""
    connection, body, latencies_ms = cluster.connection(cluster.leader()), service_body("checked-0"), []
    end = time.perf_counter() + seconds
    async with contextlib.aclosing(connection):
        while (began := time.perf_counter()) < end:
            response = await connection.request("POST", SERVICE, body, timeout_s=TIMEOUT_S)
            latencies_ms.append((time.perf_counter() - began) * 1000)
            if len(instances_in(response) or ()) != INSTANCES_PER_SERVICE:
                raise BenchmarkError(f"a lookup lacks instances: {response.status} {response.body[:300]!r}")
            await asyncio.sleep(LOOKUP_PAUSE_S)
    return latencies_ms


async def _detection(cluster: Cluster, check: object, timeout_s: float) -> list[float]:
    with _http_server(1) as (port,):
        items = [{**_item("victims", number, port), "checks": [check]} for number in range(VICTIMS)]
        await write_all(cluster, "n1", REGISTER, batches(items))
        await _times_until(cluster, VICTIMS, timeout_s)
    return await _times_until(cluster, 0, timeout_s)


async def _times_until(cluster: Cluster, wanted: int, timeout_s: float) -> list[float]:
    """Poll until ``wanted`` victims are listed. Returns after how many seconds each one came or went."""
    began, times_s = time.perf_counter(), list[float]()
    async with contextlib.aclosing(cluster.connection("n1")) as connection:
        while len(times_s) < VICTIMS:
            listed = instances_in(
                await connection.request("POST", SERVICE, service_body("victims"), timeout_s=TIMEOUT_S)
            )
            elapsed_s = time.perf_counter() - began
            if elapsed_s > timeout_s:
                raise BenchmarkError(f"{wanted} instances are not listed within {timeout_s:g} s")
            if listed is not None:
                times_s += [elapsed_s] * (VICTIMS - abs(wanted - len(listed)) - len(times_s))
            await asyncio.sleep(POLL_S)
    return times_s


class _Healthy(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self._transport.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\nok")
        self._transport.close()


def _serve(listeners: Sequence[socket.socket]) -> None:
    async def serve() -> None:
        loop = asyncio.get_running_loop()
        servers = [await loop.create_server(_Healthy, sock=listener, backlog=4_096) for listener in listeners]
        await servers[0].serve_forever()

    uvloop.run(serve())


@contextlib.contextmanager
def _http_server(ports: int) -> Iterator[list[int]]:
    """Run a process that answers every request with 200, and yield its ports."""
    with contextlib.ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server((HOST, 0), backlog=4_096)) for _ in range(ports)]
        process = multiprocessing.get_context("spawn").Process(target=_serve, args=(listeners,), daemon=True)
        process.start()
        try:
            yield [listener.getsockname()[1] for listener in listeners]
        finally:
            process.kill()
            process.join()


def _table(figures: Figures) -> str:
    def cells(phase: Phase) -> list[str]:
        total = [phase.node_cpu_percent[node] + percent for node, percent in phase.prober_cpu_percent.items()]
        return [
            " ".join(f"{percent:.1f}" for percent in total),
            " ".join(f"{percent:.1f}" for percent in phase.prober_cpu_percent.values()),
            f"{phase.probes_per_second:.0f}",
            f"{phase.entries_per_second:.1f}",
            f"{phase.revisions}",
            f"{phase.lookup_p50_ms:.2f}",
            f"{phase.lookup_p99_ms:.2f}",
        ]

    names = (
        *("CPU of each member, % of a core", "of which the probing process", "probes per second"),
        *("log entries per second", "revisions", "lookup p50, ms", "lookup p99, ms"),
    )
    rows = [("", "without checks", "with checks")]
    rows += zip(names, cells(figures.without_checks), cells(figures.with_checks), strict=True)
    times_s = figures.detection_s
    detection = f"a stopped instance is hidden after {min(times_s):.1f} to {max(times_s):.1f} s"
    return "\n".join([*(f"{name:<34}{left:>18}{right:>18}" for name, left, right in rows), detection])
