"""``python -m benchmarks regions``: the first copy of a region, local lookups meanwhile, and the lag of a change.

Two clusters of three run on this machine, with TLS. The importer reaches the exporter through a forwarder that adds the
round trip of a wide-area network.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import socket
import time
from collections.abc import Iterator, Sequence

import click
import msgspec
import orjson

from benchmarks.registry_load import ARGUMENTS, HOUR_MS, SUCCESS, fill
from benchmarks.report import Latency, as_text, latency, latency_table, machine
from benchmarks.scratch import scratch
from benchmarks.wrk import BenchmarkError
from jepsen_lite.cluster import HOST, Cluster
from jepsen_lite.http1 import Connection, Lost, NotSent
from jepsen_lite.process import ClusterError
from jepsen_lite.regions import import_of, link
from jepsen_lite.registry import REGISTER, SERVICE, instance, instances_body, service_body
from jepsen_lite.wan import Route, Wan

TIMEOUT_S = 10.0
COPY_S_MAX = 300.0
LOOKUP_PAUSE_S = 0.005
POLL_S = 0.1
WRITERS = 4
RATES = (2, 50)
"""Changes per second. The importer's long poll is nearly always pending at the lower rate, and rarely at the higher."""


class Figures(msgspec.Struct):
    machine: str
    instances: int
    round_trip_ms: int
    first_copy_s: float
    """From the start of the import until every member of the importer has a current copy."""
    latencies: dict[str, Latency]


@click.command()
@click.option("--instances", type=click.IntRange(100, 400_000), default=100_000, show_default=True)
@click.option("--round-trip-ms", type=click.IntRange(0, 500), default=80, show_default=True)
@click.option("--seconds", type=click.FloatRange(1), default=15.0, show_default=True, help="Per measurement.")
@click.option("--json", "as_json", is_flag=True, help="Print the figures as JSON.")
def main(instances: int, round_trip_ms: int, seconds: float, as_json: bool) -> None:
    """Measure a link between two regions of three nodes each."""
    try:
        with (
            scratch("regions") as directory,
            Cluster(directory / "eu", secure=True, arguments=[*ARGUMENTS, "--region", "eu"]) as exporter,
            Cluster(directory / "us", secure=True, arguments=[*ARGUMENTS, "--region", "us"]) as importer,
            _wan_to(exporter, round_trip_ms) as urls,
        ):
            described = machine(directory, "six nodes, TLS")
            copy_s, latencies = asyncio.run(_measure(exporter, importer, urls, instances, seconds))
    except (BenchmarkError, ClusterError, Lost, NotSent) as exc:
        raise click.ClickException(str(exc)) from exc
    if as_json:
        print(as_text(Figures(described, instances, round_trip_ms, copy_s, latencies)))
    else:
        copy = f"first copy of {instances:,} instances, {round_trip_ms} ms round trip: {copy_s:.1f} s"
        print("\n".join([described, "", copy, "", *latency_table(latencies)]))


@contextlib.contextmanager
def _wan_to(exporter: Cluster, round_trip_ms: int) -> Iterator[list[str]]:
    """Yield proxy URLs that reach the exporter's members with an added round trip of ``round_trip_ms``."""
    routes = [Route(node, socket.create_server((HOST, 0)), at.http_port) for node, at in exporter.addresses.items()]
    with Wan(routes, round_trip_ms / 1000):
        yield [f"https://{HOST}:{route.listener.getsockname()[1]}" for route in routes]


async def _measure(
    exporter: Cluster, importer: Cluster, urls: list[str], instances: int, seconds: float
) -> tuple[float, dict[str, Latency]]:
    bodies = iter(fill(0, instances).bodies)
    await asyncio.gather(*(_register_all(exporter, bodies) for _ in range(WRITERS)))
    await _register_all(importer, iter(fill(0, 10).bodies))

    def copy() -> float:
        started = time.perf_counter()
        link(exporter, importer, "us", urls=urls, pinned=True, instances_max=instances + 1)
        for node in importer.ids:
            while (found := import_of(importer, node)).get("state") != "current" or found["instances"] < instances:
                if time.perf_counter() - started > COPY_S_MAX:
                    raise BenchmarkError(f"no first copy within {COPY_S_MAX:g} s: {found}")
                time.sleep(POLL_S)
        return time.perf_counter() - started

    latencies = {"lookup before the import": await _look_up(importer, asyncio.create_task(asyncio.sleep(seconds)))}
    copying = asyncio.create_task(asyncio.to_thread(copy))
    latencies["lookup during first copy"] = await _look_up(importer, copying)
    copy_s = await copying
    for rate in RATES:
        latencies[f"lag at {rate} changes/s"] = latency(await _lags(exporter, importer, rate, seconds))
    return copy_s, latencies


async def _post(connection: Connection, path: str, body: bytes) -> None:
    answer = await connection.request("POST", path, body, timeout_s=TIMEOUT_S)
    if SUCCESS not in answer.body:
        raise BenchmarkError(f"{path}: {answer.status} {answer.body[:300]!r}")


async def _register_all(cluster: Cluster, bodies: Iterator[bytes]) -> None:
    with contextlib.closing(cluster.connection(cluster.ids[0])) as connection:
        for body in bodies:
            await _post(connection, REGISTER, body)


async def _look_up(cluster: Cluster, until: asyncio.Task[object]) -> Latency:
    """Linearizable lookups of a local service, at each member in turn."""
    connections = [cluster.connection(node) for node in cluster.ids]
    body, seconds = service_body("bench-0"), list[float]()
    try:
        while not until.done():
            started = time.perf_counter()
            await _post(connections[len(seconds) % len(connections)], SERVICE, body)
            seconds.append(time.perf_counter() - started)
            await asyncio.sleep(LOOKUP_PAUSE_S)
    finally:
        for connection in connections:
            connection.close()
    return latency(seconds[len(connections) :])  # the first ones include a TLS handshake


async def _lags(exporter: Cluster, importer: Cluster, rate: int, seconds: float) -> Sequence[float]:
    """For each change, the time from its acknowledgement until a watcher at the importer has it."""
    count, rng = max(2, int(rate * seconds)), random.Random(rate)
    acknowledged: list[float] = []
    arrived: list[float] = []
    with (
        contextlib.closing(exporter.connection(exporter.ids[-1])) as writer,
        contextlib.closing(importer.connection(importer.ids[-1])) as watcher,
    ):

        async def poll(since: object, wait_ms: int) -> int:
            path = f"/api/watch?services=lag@eu&since={since}&wait={wait_ms}"
            found = orjson.loads((await watcher.request("GET", path, timeout_s=TIMEOUT_S)).body)
            if "changes" not in found:
                raise BenchmarkError(f"the watch has failed: {found}")
            arrived.extend([time.perf_counter()] * len(found["changes"]))
            return int(found["revision"])

        async def write() -> None:
            for number in range(count):
                await asyncio.sleep(rng.expovariate(rate))
                changed = instance("lag", "i0", {"change": f"{rate}/{number}"}, ttl_ms=HOUR_MS)
                await _post(writer, REGISTER, instances_body([changed]))
                acknowledged.append(time.perf_counter())

        revision = await poll("now", 0)
        writing = asyncio.create_task(write())
        while len(arrived) < count:
            revision = await poll(revision, 1_000)
            if writing.done():
                await writing  # raises if a write has failed
                if time.perf_counter() - acknowledged[-1] > TIMEOUT_S:
                    raise BenchmarkError(f"only {len(arrived)} of {count} changes have arrived")
        await writing
    return [after - before for before, after in zip(acknowledged, arrived, strict=True)]
