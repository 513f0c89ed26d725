"""``python -m benchmarks locks``: measures each system in turn, and prints a Markdown table.

Three nodes of Artemis and of etcd are driven by the same program in Go. From run to run, either system may have the
higher rates of keys.
"""

from __future__ import annotations

import statistics
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path

import click

from benchmarks.etcd import Etcd
from benchmarks.fleet import load
from benchmarks.node_facts import memory_mb
from benchmarks.report import machine
from benchmarks.scratch import scratch
from benchmarks.wrk import BenchmarkError
from jepsen_lite import locks, nemesis
from jepsen_lite.cluster import HOST, Cluster

SOURCE = Path(__file__).parent / "driver"
CONNECTIONS = 32
DEATH_TTL_S = 5
DEATHS = 3
QUOTA_KEYS = 200_000
QUOTA_VALUE_BYTES = 319
"""With names of 16 bytes, 200,000 such values fill the default quota of 64 MiB."""
FLEET_RAMP_S = 10


@click.command()
@click.option("--seconds", type=click.FloatRange(0.1, 600), default=8, show_default=True, help="Of each rate.")
@click.option("--waiters", type=click.IntRange(1, 999), multiple=True, help="[default: 2, 50, 500]")
@click.option("--keys", type=click.IntRange(1, QUOTA_KEYS), default=QUOTA_KEYS, show_default=True)
@click.option("--fleet", type=click.IntRange(0, 8_000), default=1_000, show_default=True, help="Applications; 0: none.")
@click.option(
    "--faults", type=click.IntRange(5, 3_600), metavar="SECONDS", help="Instead, run jepsen-lite's locks on both."
)
def main(seconds: float, waiters: tuple[int, ...], keys: int, fleet: int, faults: int | None) -> None:
    """Measure locks and keys on three nodes of Artemis and of etcd. Needs Go."""
    systems = {"artemis": "Artemis"} | ({"etcd": f"etcd {Etcd.version()}"} if Etcd.version() else {})
    with scratch("locks") as directory:
        driver = load.build(directory, SOURCE)
        click.echo(machine(directory, "clients in Go"))
        columns = {}
        for system, name in systems.items():
            if faults:
                click.echo(f"\n{name}\n{under_faults(driver, system, directory / system, faults)}")
                continue
            with _cluster(system, directory / system) as cluster:
                figures = columns[name] = rates(driver, system, cluster, waiters or (2, 50, 500), seconds)
                figures[f"death to successor with a TTL of {DEATH_TTL_S} s, s"] = statistics.median(
                    drive(driver, system, cluster, "death", ttl=f"{DEATH_TTL_S}s") for _ in range(DEATHS)
                )
            with _cluster(system, directory / f"{system}-full") as cluster:
                drive(driver, system, cluster, "fill", n=keys, size=QUOTA_VALUE_BYTES)
                largest = max(memory_mb(process.pid) for process in cluster.nodes.values())
                figures[f"memory of a node with {keys:,} keys, MB"] = largest
            if fleet:
                with _cluster(system, directory / f"{system}-fleet") as cluster:
                    figures |= beside_a_fleet(driver, load.build(directory), system, cluster, fleet)
        if columns:
            click.echo(f"\n{table(columns)}")


def _cluster(system: str, directory: Path) -> Cluster:
    return Etcd(directory, 0) if system == "etcd" else Cluster(directory)


def drive(driver: Path, system: str, cluster: Cluster, mode: str, **flags: object) -> float:
    """Run one mode of the driver, and return its result."""
    cluster.leader()
    nodes = ",".join(f"{HOST}:{address.http_port}" for address in cluster.addresses.values())
    arguments = [
        f"-{name}={value}" for name, value in {"system": system, "nodes": nodes, "mode": mode, **flags}.items()
    ]
    done = subprocess.run([driver, *arguments], capture_output=True, text=True, timeout=900, check=False)
    if done.returncode:
        raise BenchmarkError(f"{system}, {mode}: {done.stderr[-500:]}")
    return float(done.stdout)


def rates(driver: Path, system: str, cluster: Cluster, waiters: Sequence[int], seconds: float) -> dict[str, float]:
    """Handovers of one lock, and reads and writes of keys with values of 256 bytes."""
    figures = {}
    for count in waiters:
        rate = drive(driver, system, cluster, "handover", n=count + 1, seconds=seconds)
        figures[f"handovers per s, {count} waiters"] = rate
    for mode, name in (("put", "writes"), ("get", "linearizable reads")):
        rate = drive(driver, system, cluster, mode, n=CONNECTIONS, seconds=seconds)
        figures[f"key {name} per s, {CONNECTIONS} connections"] = rate
    return figures


def beside_a_fleet(driver: Path, generator: Path, system: str, cluster: Cluster, size: int) -> dict[str, float]:
    """Write keys at full speed for one and a half TTLs, while a fleet renews its leases and watches its services."""
    writing_s = 30
    total_s = FLEET_RAMP_S + writing_s + 12  # every application renews once more, and learns whether it lost its lease
    with load.running(
        generator, system, cluster, range(size), total=size, ramp_s=FLEET_RAMP_S, seconds=total_s
    ) as fleet:
        time.sleep(FLEET_RAMP_S + 1)
        rate = drive(driver, system, cluster, "put", n=CONNECTIONS, seconds=writing_s)
        fleet.wait(total_s)
        counts = load.Phase.of(fleet.seconds()).counts
    if counts["arrived"] != size:
        raise BenchmarkError(f"{system}: only {counts['arrived']} of {size} applications arrived")
    return {
        f"beside {size:,} applications: key writes per s": rate,
        f"beside {size:,} applications: leases lost": counts["lost"],
        f"beside {size:,} applications: watches compacted or broken": counts["unwatched"],
    }


def under_faults(driver: Path, system: str, directory: Path, seconds: float) -> str:
    """Run jepsen-lite's lock workload. It only kills and pauses nodes, since its proxies cannot partition etcd."""

    def etcd_contender(nodes: Sequence[str], settings: locks.Settings) -> list[str]:
        limits = [f"-ttl={settings.ttl_s}s", f"-seconds={settings.seconds + locks.CONTENDER_EXTRA_S}"]
        return [str(driver), "-mode=contend", f"-nodes={','.join(nodes)}", *limits]

    settings = locks.Settings(seed=1, seconds=seconds, plan=nemesis.plan(1, seconds), key_clients=0)
    with _cluster(system, directory) as cluster:
        contender = etcd_contender if system == "etcd" else locks.python_contender
        result, report = locks.locks(cluster, settings, {"lock": [contender]})
    return f"{report}\n{result}"


def table(columns: dict[str, dict[str, float]]) -> str:
    """One column for each system."""
    rows = [["", *columns], ["---"] * (1 + len(columns))]
    for name in next(iter(columns.values())):
        values = [figures[name] for figures in columns.values()]
        rows.append([name, *(f"{value:.2f}" if 0 < value < 20 else f"{value:,.0f}" for value in values)])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)
