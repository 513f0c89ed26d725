"""``python -m benchmarks.large_writes``: how long the largest registration blocks the event loop of each member.

The figures are the CPU time of the longest event-loop iteration. To see whether a slower machine would hold an
election, run it on one core (``taskset -c 0``): all three members apply an entry at once, each at a third of the speed.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from uuid import uuid4

import click
import httpx

from benchmarks.metered_node import LONGEST_WITH_ENTRIES, VARIABLE, Meter
from benchmarks.scratch import scratch
from jepsen_lite.cluster import HOST, Cluster, free_ports
from jepsen_lite.registry import REGION, ZONE

LONG_MS = 600_000
SHORT_MS = 5_000
AFTERMATH_S = 1.0
"""Measuring continues for this long after a write, while members assign probes and free memory."""
TIMEOUT_S = 60.0


def instances(count: int, port: int, *, version: int = 1, ttl_ms: int = LONG_MS) -> list[dict[str, object]]:
    """Instances with three checks each. Another ``version`` changes all checks."""
    period_ms = LONG_MS + version
    checks = [
        {"type": "http", "url": "/health", "interval_ms": period_ms, "initial": "passing"},
        {"type": "tcp", "interval_ms": period_ms, "initial": "passing"},
        {"type": "ttl", "ttl_ms": period_ms, "initial": "passing"},
    ]
    fields = {"ip": HOST, "port": port, "url": f"http://{HOST}:{port}", "status": "up", "lease_ttl_ms": ttl_ms}
    return [{**key, **fields, "checks": checks} for key in keys(count)]


def keys(count: int) -> list[dict[str, str]]:
    return [
        {"region_id": REGION, "zone_id": ZONE, "service_id": f"s{number % 100}", "instance_id": f"i{number}"}
        for number in range(count)
    ]


def gauge(cluster: Cluster, node: str, name: str) -> int:
    for line in cluster.text(node, "/metrics", TIMEOUT_S).splitlines():
        if line.startswith(f"{name} "):
            return int(float(line.split()[1]))
    raise click.ClickException(f"{node} does not report {name}")


def write(cluster: Cluster, operation: str, **body: object) -> None:
    """Send a write to the leader. It has a request id, as those of the Python client have."""
    url = f"{cluster.addresses[cluster.leader()].url}/api/registry/{operation}"
    headers = {"x-artemis-request-id": str(uuid4())}
    response = httpx.post(url, json=body, headers=headers, timeout=TIMEOUT_S, trust_env=False)
    if not response.is_success or "x-artemis-outcome" in response.headers or response.json().get("failed_instances"):
        raise click.ClickException(f"{operation} failed: {response.text[:1000]}")


@contextmanager
def measured(cluster: Cluster, meters: dict[str, Meter], name: str, instances_after: int) -> Iterator[None]:
    """Print a row for what happens in the block, and until all members have ``instances_after`` instances."""
    leader = cluster.leader()
    term = gauge(cluster, leader, "artemis_raft_term")
    for meter in meters.values():
        meter.numbers[LONGEST_WITH_ENTRIES] = 0
    yield
    deadline = time.monotonic() + TIMEOUT_S
    while any(gauge(cluster, node, "artemis_registry_instances") != instances_after for node in cluster.ids):
        if time.monotonic() > deadline:
            raise click.ClickException(f"{name}: the members do not reach {instances_after} instances")
        time.sleep(0.5)
    time.sleep(AFTERMATH_S)
    longest_ms = {node: meter.numbers[LONGEST_WITH_ENTRIES] * 1000 for node, meter in meters.items()}
    leader_ms = longest_ms.pop(leader)
    elections = gauge(cluster, leader, "artemis_raft_term") - term
    print(f"| {name} | {leader_ms:.0f} | {max(longest_ms.values()):.0f} | {elections} |", flush=True)


@click.command()
@click.option("--size", type=click.IntRange(1, 5_000), default=5_000, show_default=True, help="Instances in a request.")
def main(size: int) -> None:
    """Measure the longest event-loop iteration while instances with three checks each come and go."""
    command = [sys.executable, "-m", "benchmarks.metered_node"]
    arguments = ["--check-networks=127.0.0.0/8", "--no-protection", "--request-timeout-ms=10000"]
    (port,) = free_ports(1)
    with (
        scratch("large-writes") as directory,
        closing(Cluster(directory, command=command, arguments=arguments)) as cluster,
    ):
        meters = {}
        for node, process in cluster.nodes.items():
            path = directory / f"{node}.meter"
            meters[node] = Meter(path)
            process.command = ("env", f"{VARIABLE}={path}", *process.command)
        cluster.start()
        print("| write | leader, ms | followers, ms | elections |\n|---|---|---|---|")
        with measured(cluster, meters, "register", size):
            write(cluster, "register", instances=instances(size, port))
        with measured(cluster, meters, "register again", size):
            write(cluster, "register", instances=instances(size, port))
        with measured(cluster, meters, "replace all checks", size):
            write(cluster, "register", instances=instances(size, port, version=2))
        with measured(cluster, meters, "unregister", 0):
            write(cluster, "unregister", instance_keys=keys(size))
        with measured(cluster, meters, "register with a short lease", size):
            write(cluster, "register", instances=instances(size, port, ttl_ms=SHORT_MS))
        with measured(cluster, meters, "expire", 0):
            pass


if __name__ == "__main__":
    main()
