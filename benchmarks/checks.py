"""``python -m benchmarks checks``: what HTTP, HTTPS and gRPC checks cost members, and how soon they find a failure.

The same instances are registered first without checks and then with one each, of one kind after the other. A process of
the benchmark responds to all probes on loopback, and shares the processors with the members.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import signal
import statistics
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import click
import msgspec
import trustme

from benchmarks.check_servers import Server, healthy_server
from benchmarks.node_facts import Metrics, processor_us
from benchmarks.scale_load import INSTANCES_PER_SERVICE, TIMEOUT_S, batches, write_all
from benchmarks.scratch import scratch
from benchmarks.wrk import BenchmarkError
from jepsen_lite.cluster import HOST, Cluster
from jepsen_lite.process import ClusterError
from jepsen_lite.registry import REGISTER, SERVICE, UNREGISTER, instance, instances_in, service_body

PORTS = 20
"""The instances share this many ports, so that closed connections do not use up the local ports for any one of them."""
VICTIMS = 20
"""Number of instances that are made to hang. Their probe times are spread over the check interval."""
LOOKUP_PAUSE_S = 0.005
POLL_S = 0.05
WARM_UP_S_MAX = 90.0
"""After this time the measurement begins anyway, and reports the missed probes."""
PROBER_START_S = 3.0
PROBER_NICENESS = 5
FAILURES, TIMEOUT_MS = 2, 2_000
"""The defaults of a check."""
KINDS: dict[str, dict[str, object]] = {
    "http": {"type": "http", "url": "/health"},
    "https": {"type": "http", "url": "/health"},
    "grpc": {"type": "grpc"},
    "grpc-tls": {"type": "grpc", "tls": True},
}
WITH_TLS = ("https", "grpc-tls")


class Phase(msgspec.Struct):
    """Measurements of a period in which no check changes its status."""

    node_cpu_percent: dict[str, float]
    prober_cpu_percent: dict[str, float]
    probes_per_second: float
    missed_probes: int
    """Probes that were skipped or had no result."""
    entries_per_second: float
    revisions: int
    lookup_p50_ms: float = 0.0
    lookup_p99_ms: float = 0.0
    detection_s: list[float] = []
    """For each instance that hangs, the time until lookups no longer list it."""


class Figures(msgspec.Struct):
    without_checks: Phase
    with_checks: dict[str, Phase]
    """By kind of check."""
    detection_bound_s: float
    """The documented upper bound on the time to detect a hung instance."""


@click.command()
@click.option("--checks", type=click.IntRange(10, 40_000), default=10_000, show_default=True)
@click.option("--kind", "kinds", type=click.Choice(list(KINDS)), multiple=True, help="[default: all]")
@click.option("--members", type=click.IntRange(1, 5), default=3, show_default=True)
@click.option("--interval-ms", type=click.IntRange(1_000, 60_000), default=10_000, show_default=True)
@click.option("--seconds", type=click.FloatRange(1), default=20.0, show_default=True, help="Per measurement.")
@click.option("--json", "as_json", is_flag=True, help="Print the figures as JSON.")
def main(checks: int, kinds: Sequence[str], members: int, interval_ms: int, seconds: float, as_json: bool) -> None:
    """Measure a cluster with and without health checks."""
    try:
        with scratch("checks") as directory:
            ca, ca_file, certificate = trustme.CA(), directory / "ca.pem", directory / "server.pem"
            ca.cert_pem.write_to_path(ca_file)
            ca.issue_cert(HOST).private_key_and_cert_chain_pem.write_to_path(certificate)
            arguments = [f"--check-networks={HOST}", f"--check-ca-file={ca_file}", "--no-rate-limiting"]
            # Thousands of first probes compete with the registrations, which are not what is measured.
            arguments.append(f"--request-timeout-ms={TIMEOUT_S * 1000:.0f}")
            with Cluster(directory, size=members, arguments=[*arguments, "--log-level=info"]) as cluster:
                figures = asyncio.run(
                    _measure(cluster, certificate, kinds or list(KINDS), checks, interval_ms, seconds)
                )
    except (BenchmarkError, ClusterError) as exc:
        raise click.ClickException(str(exc)) from exc
    print(msgspec.json.encode(figures).decode() if as_json else _table(figures))


async def _measure(
    cluster: Cluster, certificate: Path, kinds: Sequence[str], checks: int, interval_ms: int, seconds: float
) -> Figures:
    async def register(kind: str, ports: Sequence[int], fields: dict[str, object]) -> None:
        items = [
            _item(f"checked-{number // INSTANCES_PER_SERVICE}", number, kind, ports[number % len(ports)]) | fields
            for number in range(checks)
        ]
        await write_all(cluster, "n1", REGISTER, batches(items))

    await register("http", [1], {})
    bound_s = (FAILURES * max(interval_ms, TIMEOUT_MS) + 2 * TIMEOUT_MS) / 1000 + 1
    figures = Figures(await _phase(cluster, seconds), {}, bound_s)
    for kind in kinds:
        check = KINDS[kind] | {"intervalMs": interval_ms}
        tls = certificate if kind in WITH_TLS else None
        serve = partial(healthy_server, is_grpc=check["type"] == "grpc", certificate=tls)
        with serve(PORTS) as server, serve(1) as victim:
            await register(kind, server.ports, {"checks": [check | {"initial": "passing"}]})
            await _warm_up(cluster, interval_ms / 1000)
            phase = figures.with_checks[kind] = await _phase(cluster, seconds)
            phase.detection_s = await _detection(cluster, kind, check, victim, 2 * bound_s + 30)
            await register(kind, server.ports, {})
    return figures


def _item(service: str, number: int, kind: str, port: int) -> dict[str, object]:
    scheme = "https" if kind in WITH_TLS else "http"
    where = {"ip": HOST, "port": port, "protocol": scheme, "url": f"{scheme}://{HOST}:{port}/", "healthCheckUrl": None}
    return {**instance(service, f"i{number}"), **where, "permanent": True}


async def _warm_up(cluster: Cluster, interval_s: float) -> None:
    """Wait for an interval without missed probes. Initial probes cost more, as they cannot resume a TLS session."""
    deadline = time.monotonic() + WARM_UP_S_MAX
    await asyncio.sleep(PROBER_START_S)
    for node in cluster.ids:
        for pid in _prober_pids(cluster, node):
            _lower_priority(pid)
    while time.monotonic() < deadline:
        missed = _counters(cluster)["missed"]
        await asyncio.sleep(interval_s)
        if _counters(cluster)["missed"] == missed:
            return


def _lower_priority(pid: int) -> None:
    """Lower a prober's priority. The fake instances share its CPUs, and would fail their checks if it starved them."""
    os.setpriority(os.PRIO_PROCESS, pid, PROBER_NICENESS)
    with contextlib.suppress(OSError):  # a kernel with autogroups compares priorities only within a session
        Path(f"/proc/{pid}/autogroup").write_text(str(PROBER_NICENESS))


def _prober_pids(cluster: Cluster, node: str) -> list[int]:
    log = cluster.nodes[node].log_path.read_text()
    return [int(pid) for pid in re.findall(r"checks started as process (\d+)", log)]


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
        missed_probes=int(grown["missed"]),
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
        "missed": 0.0,
    }
    for node, process in cluster.nodes.items():
        probers = _prober_pids(cluster, node)
        if len(probers) > 1:
            raise BenchmarkError(f"the probing process of {node} was restarted")
        counters[f"node {node}"] = processor_us(process.pid)
        counters[f"prober {node}"] = sum(map(processor_us, probers))
        metrics = Metrics(cluster, node)
        counters["probes"] += metrics.total("artemis_check_probes_total")
        counters["missed"] += metrics.value("artemis_check_probes_skipped_total")
        counters["missed"] += metrics.total("artemis_check_probes_total", result="none")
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


async def _detection(cluster: Cluster, kind: str, check: object, server: Server, timeout_s: float) -> list[float]:
    """Stop the process of some instances. Its kernel still accepts connections, so each probe takes its timeout."""
    items = [_item("victims", number, kind, server.ports[0]) for number in range(VICTIMS)]
    await write_all(cluster, "n1", REGISTER, batches([{**item, "checks": [check]} for item in items]))
    await _times_until(cluster, VICTIMS, timeout_s)
    os.kill(server.pid, signal.SIGSTOP)
    times_s = await _times_until(cluster, 0, timeout_s)
    await write_all(cluster, "n1", UNREGISTER, batches(items))
    return times_s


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


def _table(figures: Figures) -> str:
    def cells(phase: Phase) -> list[str]:
        total = [phase.node_cpu_percent[node] + percent for node, percent in phase.prober_cpu_percent.items()]
        return [
            " ".join(f"{percent:.1f}" for percent in total),
            " ".join(f"{percent:.1f}" for percent in phase.prober_cpu_percent.values()),
            f"{phase.probes_per_second:.0f}",
            f"{phase.missed_probes}",
            f"{phase.entries_per_second:.1f}",
            f"{phase.revisions}",
            f"{phase.lookup_p50_ms:.2f}",
            f"{phase.lookup_p99_ms:.2f}",
            f"{min(phase.detection_s):.1f} to {max(phase.detection_s):.1f}" if phase.detection_s else "",
        ]

    names = (
        *("", "CPU of each member, % of a core", "of which the probing process", "probes per second"),
        *("probes skipped or without result", "log entries per second", "revisions", "lookup p50, ms"),
        *("lookup p99, ms", f"hung instance hidden, s (<= {figures.detection_bound_s:g})"),
    )
    phases = {"without checks": figures.without_checks, **figures.with_checks}
    columns = [[title, *cells(phase)] for title, phase in phases.items()]
    rows = zip(names, *columns, strict=True)
    return "\n".join(f"{name:<34}" + "".join(f"{cell:>17}" for cell in row) for name, *row in rows)
