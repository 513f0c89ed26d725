"""``python -m benchmarks large-lists``: what the lists that Spring Cloud reads take in a large registry.

One node of this checkout, and then one of a release, is filled through Eureka's API, with ten instances per service.
At each size it measures:

- Eureka's full list with gzip, directly after one instance has changed. The read is linearizable, so it waits for the
  build. The figure is the median of the runs, which follow a first read that fills the caches.
- Consul's `catalog/services?wait=2s`, as Spring Cloud Consul sends it, while one instance changes every 0.4 s. The
  figure is the longest of the runs, the first of which follows the first read at that size.
"""

from __future__ import annotations

import asyncio
import itertools
import statistics
import textwrap
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import click
import msgspec

from benchmarks import eureka_cache
from benchmarks.eureka_load import FULL_LIST, registration
from benchmarks.node_facts import memory_mb
from benchmarks.registry_load import ARGUMENTS, INSTANCES_PER_SERVICE, service_id
from benchmarks.report import as_text, machine
from benchmarks.scratch import RESULTS, scratch
from benchmarks.spring import consul_estate, eureka_estate
from benchmarks.systems import send_all, send_first
from benchmarks.wrk import BenchmarkError, Workload
from jepsen_lite.cluster import Cluster
from jepsen_lite.http1 import Answer, Lost, NotSent
from jepsen_lite.process import ClusterError
from tools.releases import Release, releases

NAME = "large-lists"
SIZES = (15_000, 30_000, 50_000, 100_000)
CHANGE_S = 0.4
SENDERS = 64


class Row(msgspec.Struct, frozen=True, kw_only=True):
    version: str
    instances: int
    full_list_ms: float
    full_list_bytes: int
    blocking_query_s: float
    memory_mb: float


class ListReport(msgspec.Struct, frozen=True, kw_only=True):
    about: str
    rows: list[Row]

    def table(self) -> str:
        lines = [textwrap.fill(self.about, 120), ""]
        lines += ["| version | instances | full list, ms | its size, kB | wait=2s takes, s | memory, MB |"]
        lines += ["|---|---|---|---|---|---|"]
        for row in self.rows:
            lines.append(
                f"| {row.version} | {row.instances:,} | {row.full_list_ms:,.0f} | {row.full_list_bytes / 1000:,.0f} "
                f"| {row.blocking_query_s:.2f} | {row.memory_mb:,.0f} |"
            )
        return "\n".join(lines)


@click.command()
@click.option("--size", "sizes", type=click.IntRange(10, 100_000), multiple=True, default=SIZES, help="Repeatable.")
@click.option("--runs", type=click.IntRange(1, 50), default=5, show_default=True)
@click.option("--against", type=click.Choice([each.version for each in releases()]), help="Also measure a release.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON instead of the table.")
def main(*, sizes: Sequence[int], runs: int, against: str | None, as_json: bool) -> None:
    """Measure Eureka's full list and Consul's list of services with up to 100,000 instances."""
    about, rows = machine(RESULTS, "one client"), list[Row]()
    try:
        for release in (None, *[each for each in releases() if each.version == against]):
            with scratch(NAME) as directory:
                rows += _measure(directory, release, sorted(sizes), runs)
    except (BenchmarkError, ClusterError, NotSent, Lost) as exc:
        raise click.ClickException(str(exc)) from exc
    report = ListReport(about=about, rows=rows)
    print(as_text(report) if as_json else report.table())


def _measure(directory: Path, release: Release | None, sizes: Sequence[int], runs: int) -> Iterator[Row]:
    command = None if release is None else [str(release.install() / "artemis-node")]
    with Cluster(directory, size=1, command=command, arguments=[*ARGUMENTS, "--consul"]) as cluster:
        node = _Node(cluster)
        for first, end in itertools.pairwise((0, *sizes)):
            asyncio.run(send_all(cluster, node.name, _registrations(range(first, end)), SENDERS))
            seconds, size_bytes = asyncio.run(node.time_full_list(end, runs))
            yield Row(
                version="this checkout" if release is None else release.version,
                instances=end,
                full_list_ms=round(1000 * seconds, 1),
                full_list_bytes=size_bytes,
                blocking_query_s=round(asyncio.run(node.time_blocking_query(runs)), 3),
                memory_mb=round(memory_mb(cluster.nodes[node.name].pid), 1),
            )


def _registrations(numbers: Sequence[int], port: int = 8090) -> Workload:
    paths, bodies = [], []
    for number in numbers:
        name = service_id(number // INSTANCES_PER_SERVICE).upper()
        address = f"10.{number >> 16 & 255}.{number >> 8 & 255}.{number & 255}"
        paths.append(FULL_LIST + name)
        bodies.append(registration(name, f"{address}:{name.lower()}:{port}", address, {"management.port": "8090"}))
    return Workload(name="register", paths=paths, bodies=bodies, status=204)


class _Node:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.name = cluster.leader()
        self._extra = _registrations([0], port=1)
        self._has_extra = False

    async def _change(self) -> None:
        """Add an instance to the first service, or remove it again. The list of services stays the same."""
        workload = self._extra
        if self._has_extra:
            path = f"{workload.paths[0]}/10.0.0.0:{service_id(0)}:1"
            workload = Workload(name="unregister", method="DELETE", path=path, bodies=[b""])
        await send_first(self._cluster, self.name, workload)
        self._has_extra = not self._has_extra

    async def _get(self, path: str, headers: dict[str, str]) -> tuple[Answer, float]:
        connection, began = self._cluster.connection(self.name), time.perf_counter()
        try:
            response = await connection.request("GET", path, headers=headers, timeout_s=120)
        finally:
            await connection.aclose()
        if response.status != 200:
            raise BenchmarkError(f"GET {path}: {response.status} {response.body[:300]!r}")
        return response, time.perf_counter() - began

    async def time_full_list(self, instances: int, runs: int) -> tuple[float, int]:
        headers = eureka_estate.HEADERS | {"x-artemis-consistency": "linearizable"}
        await self._get(FULL_LIST, headers)
        times = []
        for _ in range(runs):
            await self._change()
            response, seconds = await self._get(FULL_LIST, headers)
            times.append(seconds)
        if len(eureka_cache.decode(response).instances) != instances + (1 if self._has_extra else 0):
            raise BenchmarkError("the full list lacks the last change")
        return statistics.median(times), len(response.body)

    async def time_blocking_query(self, runs: int) -> float:
        path, times = "/v1/catalog/services?wait=2s", []
        response, _ = await self._get(path, consul_estate.HEADERS)
        for _ in range(runs):
            index = response.headers["x-consul-index"]
            query = asyncio.create_task(self._get(f"{path}&index={index}", consul_estate.HEADERS))
            while not (await asyncio.wait([query], timeout=CHANGE_S))[0]:
                await self._change()
            response, seconds = query.result()
            times.append(seconds)
        return max(times)
