"""``python -m benchmarks xds``: how long a change takes to reach the last of many xDS streams, and their memory.

All streams subscribe to one service at a follower of three members, and connect at once. A change registers or
unregisters one instance at the leader. Its time runs from before that request until the last stream has decoded the
new endpoints, so it includes the commit. The streams are those of a Go program, which shares the machine.
"""

from __future__ import annotations

import re
import select
import subprocess
import time
from pathlib import Path

import click
import msgspec

from artemis.client import ArtemisClient, Instance
from benchmarks.fleet.load import build
from benchmarks.node_facts import memory_peak_mb, processor_us
from benchmarks.report import Latency, as_text, latency, latency_table, machine
from benchmarks.scratch import scratch
from benchmarks.wrk import BenchmarkError
from jepsen_lite.cluster import HOST, Cluster, free_ports
from jepsen_lite.process import ClusterError

DRIVER = Path(__file__).with_name("xds_driver")
WAIT_S = 120.0
PAUSE_S = 1.0
"""Between two changes, so that the acknowledgements of one do not delay the next."""


class Figures(msgspec.Struct, frozen=True, kw_only=True):
    machine: str
    streams: int
    instances: int
    connect_s: float
    """From the start of the driver until every stream had the endpoints."""
    change: Latency
    processor_ms: float
    """CPU time of the xDS process per change."""
    peak_mb: float
    """Peak memory of the xDS process."""


class XdsCluster(Cluster):
    """Three members that serve xDS."""

    def __init__(self, directory: Path) -> None:
        self.xds_ports = dict(zip(("n1", "n2", "n3"), free_ports(3), strict=True))
        super().__init__(directory)

    def command_of(self, node: str) -> list[str]:
        return [*super().command_of(node), f"--xds-listen={HOST}:{self.xds_ports[node]}"]


@click.command()
@click.option("--streams", type=click.IntRange(1), default=2_000, show_default=True)
@click.option("--instances", type=click.IntRange(1), default=20, show_default=True, help="Of the service.")
@click.option("--changes", type=click.IntRange(1), default=30, show_default=True)
@click.option("--json", "as_json", is_flag=True, help="Print JSON instead of the table.")
def main(streams: int, instances: int, changes: int, as_json: bool) -> None:
    """Measure the time from a change to the last xDS stream, and the memory of the xDS process."""
    try:
        with scratch("xds") as directory:
            figures = measure(directory, streams, instances, changes)
    except (BenchmarkError, ClusterError) as exc:
        raise click.ClickException(str(exc)) from exc
    if as_json:
        print(as_text(figures))
        return
    print(figures.machine)
    print("\n".join(latency_table({f"to the last of {streams} streams": figures.change})))
    print(f"All streams were connected after {figures.connect_s:.1f} s.")
    print(f"The xDS process: {figures.processor_ms:.0f} ms of CPU per change, at most {figures.peak_mb:.0f} MB.")


def measure(directory: Path, streams: int, instances: int, changes: int) -> Figures:
    """Start everything, measure, and end everything again. Raises ``BenchmarkError`` or ``ClusterError``."""
    program = build(directory, DRIVER)
    about = machine(directory, "streams of a Go program")
    with XdsCluster(directory / "cluster") as cluster:
        follower = cluster.followers()[0]
        pid = int(re.findall(r"xds started as process (\d+)", cluster.nodes[follower].log_path.read_text())[-1])
        command = [str(program), f"{HOST}:{cluster.xds_ports[follower]}", str(streams)]
        with ArtemisClient([cluster.addresses[cluster.leader()].url]) as client:
            for number in range(instances):
                client.register(_instance(number))
            began_ns = time.time_ns()
            with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as driver:
                connect_s = (_arrival_ns(driver, instances) - began_ns) / 1e9
                time.sleep(PAUSE_S)
                used_us = processor_us(pid)
                seconds = _time_changes(client, driver, instances, changes)
                return Figures(
                    machine=about,
                    streams=streams,
                    instances=instances,
                    connect_s=connect_s,
                    change=latency(seconds),
                    processor_ms=(processor_us(pid) - used_us) / 1000 / changes,
                    peak_mb=memory_peak_mb(pid),
                )


def _time_changes(client: ArtemisClient, driver: subprocess.Popen[bytes], instances: int, changes: int) -> list[float]:
    """Add and remove one more instance in turn. Returns the seconds until each change had reached all streams."""
    seconds = []
    extra = None
    for _ in range(changes):
        began_ns = time.time_ns()
        if extra is None:
            extra = client.register(_instance(instances))
            count = instances + 1
        else:
            extra.unregister()
            extra = None
            count = instances
        seconds.append((_arrival_ns(driver, count) - began_ns) / 1e9)
        time.sleep(PAUSE_S)
    return seconds


def _instance(number: int) -> Instance:
    url = f"grpc://127.1.{number // 256}.{number % 256}:50051"
    return Instance(service_id="orders", instance_id=f"orders-{number}", url=url, zone_id=f"zone-{number % 3}")


def _arrival_ns(driver: subprocess.Popen[bytes], count: int) -> int:
    """Wait until all streams have ``count`` endpoints, and return the Unix time at which the last one got them."""
    assert driver.stdout is not None
    while select.select([driver.stdout], [], [], WAIT_S)[0] and (line := driver.stdout.readline()):
        found, at_ns = map(int, line.split())
        if found == count:
            return at_ns
    raise BenchmarkError(f"not every stream has received {count} endpoints")
