"""``python -m benchmarks reports --against VERSION``: the reads of an operator in a large registry, beside a release.

One node of each version runs in turn. Each service has ten instances, ten instances share a machine, and one in a
thousand is down. The histories are full: a fifth as many instances have come and gone, and 800 have been pulled out and
brought back. A client registers ten random instances again every second. Each read is made once after a long pause,
and then in rounds, the last of which follows another. Its CPU time is that of the node during the request.
"""

from __future__ import annotations

import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from random import Random

import click
import httpx

from benchmarks.node_facts import processor_us
from benchmarks.report import machine
from benchmarks.request_cost import find_release
from benchmarks.scratch import scratch
from jepsen_lite.cluster import Cluster

CHANGES_PER_S = 10
BATCH_SIZE = 1_000
PULL_OUTS = 800
READS = {
    "`instances --health unhealthy`": "/api/instances?health=unhealthy&limit=1000",
    "`services --health unhealthy`": "/api/services?health=unhealthy&limit=1000",
    "machines with problems": "/api/machines?trouble=true&limit=100",
    "`status`": "/api/status/report",
    "the console's overview": "/ui/",
}
SCRAPE = "/metrics/services"
"""Not in 0.7.0 and earlier."""
COMMANDS = ("instances --health unhealthy", "machines")
ARTEMIS = Path(sys.executable).with_name("artemis")


@click.command()
@click.option("--against", metavar="VERSION", help="An earlier release, such as 0.7.0, or a commit.")
@click.option("--size", type=click.IntRange(1_000), default=100_000, show_default=True, help="Instances.")
@click.option("--rounds", type=click.IntRange(1, 100), default=7, show_default=True)
@click.option("--pause", type=click.IntRange(0, 3_600), default=90, show_default=True, help="In seconds.")
def main(against: str | None, size: int, rounds: int, pause: int) -> None:
    """Measure the CPU time of lists of problems, of the status, of the console's overview and of a scrape."""
    programs = {"this tree": ARTEMIS.parent}
    if against is not None:
        programs[against] = find_release(against).install()
    with scratch("reports") as directory:
        click.echo(machine(directory, "one Python client"))
        for number, (name, bin_dir) in enumerate(programs.items()):
            click.echo(f"\n| {name}: CPU ms | first | median | worst |\n|---|---|---|---|")
            with Cluster(
                directory / str(number),
                size=1,
                command=[str(bin_dir / "artemis-node")],
                arguments=["--no-rate-limiting"],
            ) as cluster:
                _measure(cluster, bin_dir / "artemis", size, rounds, pause)


def _measure(cluster: Cluster, program: Path, size: int, rounds: int, pause_s: int) -> None:
    url, pid = cluster.addresses["n1"].url, cluster.nodes["n1"].pid
    with httpx.Client(base_url=url, timeout=60, trust_env=False) as http:
        _fill(http, size)

        def cpu_ms(path: str) -> float:
            before_us = processor_us(pid)
            http.get(path).raise_for_status()
            return (processor_us(pid) - before_us) / 1000

        reads = READS | ({"`/metrics/services`": SCRAPE} if http.get(f"{SCRAPE}?x").status_code != 404 else {})
        with _changes(http, size):
            time.sleep(pause_s)  # until the pull-outs are no longer among the recent events
            samples = {name: [cpu_ms(path)] for name, path in reads.items()}
            for number in range(1, rounds + 1):
                time.sleep(pause_s if number == rounds else 1)
                for name, path in reads.items():
                    samples[name].append(cpu_ms(path))
    for name, (first_ms, *later) in samples.items():
        click.echo(f"| {name} | {first_ms:.0f} | {statistics.median(later):.0f} | {max(later):.0f} |")

    cluster.kill("n1")
    cluster.restart("n1")
    cluster.wait_ready()
    click.echo()
    if SCRAPE in reads.values():
        _measure_blocking(url, cluster.nodes["n1"].pid)
        cluster.kill("n1")
        cluster.restart("n1")
        cluster.wait_ready()
    with httpx.Client(base_url=url, timeout=60, trust_env=False) as http, _changes(http, size):
        for line in COMMANDS:
            started = time.perf_counter()
            done = subprocess.run([program, *line.split(), "--server", url], capture_output=True, check=False)
            took_s = time.perf_counter() - started
            click.echo(f"After a restart, `artemis {line}` exits with {done.returncode} in {took_s:.1f} s.")


def _measure_blocking(url: str, pid: int) -> None:
    """Report the cost of a restarted node's first two scrapes, and how long they delay another client."""
    with httpx.Client(base_url=url, timeout=60, trust_env=False) as http, ThreadPoolExecutor(1) as pool:
        for which in ("first", "second"):
            before_us = processor_us(pid)
            scrape = pool.submit(lambda: http.get(SCRAPE).raise_for_status())
            waits_s = [0.0]
            while not scrape.done():
                waits_s.append(http.get("/livez").elapsed.total_seconds())
                time.sleep(0.002)
            size_kb, cpu_ms = len(scrape.result().content) / 1000, (processor_us(pid) - before_us) / 1000
            click.echo(
                f"After a restart, the {which} scrape ({size_kb:.0f} kB) takes {cpu_ms:.0f} ms of CPU, including"
                f" {len(waits_s) - 1} concurrent requests. The slowest of those takes {max(waits_s) * 1000:.0f} ms."
            )


def _fill(http: httpx.Client, size: int) -> None:
    def key(number: int) -> dict[str, str]:
        return {"region_id": "local", "service_id": f"service-{number // 10}", "instance_id": f"instance-{number}"}

    for first in range(0, size + size // 5, BATCH_SIZE):
        numbers = range(first, first + BATCH_SIZE)
        _register(http, numbers, size)
        if gone := [key(number) for number in numbers if number >= size]:
            http.post("/api/registry/unregister", json={"instance_keys": gone}).raise_for_status()
    for number in range(PULL_OUTS):
        for action in ("pull-out", "bring-back"):
            http.post(f"/api/{action}", json={"instance": key(number), "by": "ann", "reason": "-"}).raise_for_status()


def _register(http: httpx.Client, numbers: range | list[int], size: int, version: int = 0) -> None:
    def instance(number: int) -> dict[str, object]:
        host = number % (size // 10)
        ip = f"10.{host >> 16}.{host >> 8 & 255}.{host & 255}"
        return {
            "region_id": "local",
            "zone_id": f"zone-{number % 3}",
            "service_id": f"service-{number // 10}",
            "instance_id": f"instance-{number}",
            "ip": ip,
            "port": 8080,
            "url": f"http://{ip}:8080/",
            "status": "down" if number % 1_001 == 0 else "up",
            "metadata": {"version": str(version)},
            "lease_ttl_ms": 3_600_000,
        }

    response = http.post("/api/registry/register", json={"instances": list(map(instance, numbers))})
    if response.raise_for_status().json()["response_status"]["error_code"] != "success":
        raise click.ClickException(response.text[:500])


@contextmanager
def _changes(http: httpx.Client, size: int) -> Iterator[None]:
    """Change ``CHANGES_PER_S`` random instances per second while the block runs."""
    has_ended, rng = threading.Event(), Random(0)

    def change() -> None:
        while not has_ended.wait(1 / CHANGES_PER_S):
            _register(http, [rng.randrange(size)], size, rng.randrange(1_000_000))

    thread = threading.Thread(target=change)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()
