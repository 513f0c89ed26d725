"""``python -m benchmarks polls``: the CPU time of the polls of Traefik, Envoy and Prometheus.

The baseline is a native stale lookup of ten instances with gzip, on the same three nodes and sampled in turns with
each poll. The headers are those that Traefik 3.7, Envoy 1.39 and Prometheus 2.42 send. Only Traefik accepts gzip.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import click
import orjson

from benchmarks import wrk
from benchmarks.consul_load import GO_CLIENT, GZIP
from benchmarks.cpu_cost import CostReport, CostRow, alternate, sample
from benchmarks.registry_load import INSTANCES_PER_SERVICE, Artemis, service_id
from benchmarks.report import as_text, machine
from benchmarks.scratch import RESULTS, scratch
from benchmarks.systems import content_of, send_all, send_first
from benchmarks.wrk import BenchmarkError, Workload
from jepsen_lite.http1 import Lost, NotSent
from jepsen_lite.process import ClusterError

NAME = "polls"
TARGET = 1.3
TRAEFIK_HEADERS = GO_CLIENT | GZIP
PROMETHEUS_HEADERS = {
    "User-Agent": "Prometheus/2.42.0",
    "Accept": "application/json",
    "X-Prometheus-Refresh-Interval-Seconds": "60",
}
ENVOY_HEADERS = {"x-envoy-internal": "true", "x-forwarded-for": "127.0.0.1", "x-envoy-expected-rq-timeout-ms": "1000"}
ENVOY_EXTENSIONS = 520
"""Envoy lists its extensions in every request. About three in four have a type URL."""
ENVOY_SERVICES_MAX = 100
"""Envoy's polls ask for this many services in turn, which bounds the size of wrk's input."""


class Poll(NamedTuple):
    """A workload whose responses each contain ``workload.expects`` once for each of ``instances``."""

    workload: Workload
    instances: int


def traefik(name: str, queries: Sequence[str]) -> Workload:
    return _view(name, "traefik", queries, TRAEFIK_HEADERS, b'"url"')


def prometheus(name: str, queries: Sequence[str]) -> Workload:
    return _view(name, "prometheus", queries, PROMETHEUS_HEADERS, b'"targets"')


def _view(name: str, view: str, queries: Sequence[str], headers: Mapping[str, str], expects: bytes) -> Workload:
    paths = [f"/api/discovery/{view}{query}" for query in queries]
    return Workload(name=name, method="GET", paths=paths, bodies=[b""] * len(paths), headers=headers, expects=expects)


def envoy(name: str, services: Sequence[str], extensions: int) -> Workload:
    node = {"id": "envoy-1", "cluster": "edge", "extensions": [_extension(number) for number in range(extensions)]}
    kind = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment"
    bodies = [
        orjson.dumps({"version_info": "1", "node": node, "resource_names": [service], "type_url": kind})
        for service in services[:ENVOY_SERVICES_MAX]
    ]
    path = "/v3/discovery:endpoints"
    return Workload(name=name, path=path, bodies=bodies, headers=ENVOY_HEADERS, expects=b'"socket_address"')


def _extension(number: int) -> dict[str, object]:
    name = f"extension_number_{number:03}"
    type_urls = {"type_urls": [f"envoy.extensions.filters.http.{name}.v3.ExtensionConfig"]} if number % 4 else {}
    return {"name": f"envoy.filters.http.{name}", "category": "envoy.filters.http", **type_urls}


def polls(size: int) -> list[Poll]:
    services = [service_id(service) for service in range(size // INSTANCES_PER_SERVICE)]
    named = [f"?services={service}" for service in services]
    return [
        Poll(traefik("Traefik, one service", named), INSTANCES_PER_SERVICE),
        Poll(traefik("Traefik, all services", [""]), size),
        Poll(envoy("Envoy, small request", services, 0), INSTANCES_PER_SERVICE),
        Poll(envoy("Envoy, request of 77 kB", services, ENVOY_EXTENSIONS), INSTANCES_PER_SERVICE),
        Poll(prometheus("Prometheus, one service", named), INSTANCES_PER_SERVICE),
        Poll(prometheus("Prometheus, all services", [""]), size),
    ]


@click.command()
@click.option("--only", default="", help="Measure only the polls that have this text in their name.")
@click.option("--runs", type=click.IntRange(1, 50), default=3, show_default=True, help="Samples of each poll.")
@click.option("--seconds", type=click.IntRange(1, 600), default=2, show_default=True, help="Of each sample.")
@click.option("--connections", type=click.IntRange(1), default=32, show_default=True)
@click.option("--size", type=click.IntRange(10), default=1_000, show_default=True, help="Instances, in services of 10.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON instead of the table.")
def main(*, only: str, runs: int, seconds: int, connections: int, size: int, as_json: bool) -> None:
    """Compare the CPU time of the polls of Traefik, Envoy and Prometheus with that of a native lookup."""
    known = polls(size)
    chosen = [poll for poll in known if only in poll.workload.name]
    if not chosen:
        names = "; ".join(poll.workload.name for poll in known)
        raise click.BadParameter(f"one of: {names}; or a part of one", param_hint="--only")
    about = machine(RESULTS, "wrk with one thread, at the leader")
    try:
        wrk.require()
        with scratch(NAME) as directory, Artemis(directory, size) as cluster:
            rows = list(measure(cluster, chosen, connections=connections, seconds=seconds, runs=runs))
    except (BenchmarkError, ClusterError, NotSent, Lost) as exc:
        raise click.ClickException(str(exc)) from exc
    report = CostReport(about=about, baseline="native lookup", size=size, connections=connections, rows=rows)
    print(as_text(report) if as_json else report.table())


def measure(
    cluster: Artemis, chosen: Sequence[Poll], *, connections: int, seconds: int, runs: int
) -> Iterator[CostRow]:
    """Fill the cluster, and compare each poll with the native lookup."""
    cluster.grow(0, cluster.size)
    lookup = cluster.lookup("stale")
    lookup = replace(lookup, headers={**lookup.headers, **GZIP})
    for workload, instances in chosen:
        content = content_of(asyncio.run(send_first(cluster, cluster.leader(), workload)))
        if (found := content.count(workload.expects)) != instances:
            raise BenchmarkError(f"{workload.name}: {found} instances instead of {instances}")
        for each in (workload, lookup):  # warm the caches
            asyncio.run(send_all(cluster, cluster.leader(), each))
        samplers = [partial(sample, cluster, each, connections, seconds) for each in (workload, lookup)]
        ours, baseline = alternate(samplers, runs)
        yield CostRow.of(workload.name, ours, baseline, TARGET)
