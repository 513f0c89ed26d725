"""``python -m benchmarks teams``: what teams cost a write, and how long ``team set`` blocks a full cluster.

``cost --against COMMIT`` counts instructions with callgrind, because differences of 1 % are below the noise of any
clock. Every write adds an instance or a key, and has a share to check. A *request* is served as in ``handling``,
without network, disk and peers. A *log entry* is only decoded and applied, so its ratio is the upper bound.

``full`` fills three members to the default quotas of instances, checks and keys, and then changes teams. The figures
are the CPU time of the longest event-loop iteration, as in ``large-writes``.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path

import click
import httpx

from benchmarks.handling import ROOT
from benchmarks.large_writes import TIMEOUT_S, measured, write
from benchmarks.metered_node import VARIABLE, Meter
from benchmarks.scratch import scratch
from jepsen_lite.cluster import HOST, Cluster
from jepsen_lite.registry import REGION, ZONE

TEAMS = 1_000
DAY_MS = 86_400_000
WORKER = f"""
import runpy, time
time.monotonic = time.perf_counter = time.thread_time = time.process_time = float
time.clock_gettime = float
runpy.run_path({str(Path(__file__).with_name("teams_worker.py"))!r}, run_name="__main__")
"""
"""Runs the worker with stopped clocks. Under callgrind the server would otherwise seem stalled, and refuse requests."""


@click.group()
def main() -> None:
    """Measure the cost of teams."""


def instructions(tree: Path, team_count: int, directory: Path) -> dict[str, float]:
    """The instructions of each write of ``teams_worker``, with the source in ``tree``."""
    directory.mkdir()
    callgrind = ["valgrind", "-q", "--tool=callgrind", "--dump-before=getppid", f"--callgrind-out-file={directory}/out"]
    environment = {"PATH": os.environ["PATH"], "PYTHONHASHSEED": "0", "PYTHONPYCACHEPREFIX": str(directory / "cache")}
    command = [sys.executable, "-c", WORKER, str(team_count)]
    run = partial(subprocess.run, cwd=tree, env=environment, stdout=subprocess.PIPE, text=True, check=True)
    run(command)  # compiles the modules, which would take minutes under callgrind
    printed = run([*callgrind, *command]).stdout
    found = {}
    for number, line in enumerate(printed.splitlines(), 1):
        name, _, writes = line.rpartition(" ")
        total = re.search(r"(?m)^summary: (\d+)", (directory / f"out.{2 * number}").read_text())
        assert total is not None
        found[name] = int(total[1]) / int(writes)
    return found


@main.command()
@click.option("--against", metavar="COMMIT", required=True, help="A commit without teams.")
def cost(against: str) -> None:
    """Compare the instructions of a write with those of an earlier commit. Needs valgrind."""
    with scratch("teams") as directory, ThreadPoolExecutor(3) as pool:
        earlier = directory / "earlier"
        earlier.mkdir()
        archive = subprocess.run(("git", "archive", against), cwd=ROOT, stdout=subprocess.PIPE, check=True)
        subprocess.run(("tar", "-x"), cwd=earlier, input=archive.stdout, check=True)
        shutil.copy(ROOT / "benchmarks/handling.py", earlier / "benchmarks")  # the same harness for both
        counts = [directory / name for name in "abc"]
        before, without, many = pool.map(instructions, (earlier, ROOT, ROOT), (0, 0, TEAMS), counts)
    print(f"| write | instructions, {against} | no teams | {TEAMS:,} teams |\n|---|---|---|---|")
    for name, count in before.items():
        print(f"| {name} | {count:,.0f} | {without[name] / count - 1:+.1%} | {many[name] / count - 1:+.1%} |")


def post(cluster: Cluster, path: str, **body: object) -> None:
    leader = cluster.leader()
    headers = {"authorization": f"Bearer {(cluster.data_dir(leader) / 'admin-token').read_text().strip()}"}
    url = f"{cluster.addresses[leader].url}/api/{path}"
    response = httpx.post(url, json=body, headers=headers, timeout=TIMEOUT_S, trust_env=False)
    if not response.is_success or "x-artemis-outcome" in response.headers:
        raise click.ClickException(f"{path} failed: {response.text[:1000]}")


def fill(cluster: Cluster, size: int, services: int) -> None:
    """Register ``size`` instances, a tenth of them with a check, and write 0.4 keys for each."""
    fields = {"region_id": REGION, "zone_id": ZONE, "url": f"http://{HOST}:1", "lease_ttl_ms": DAY_MS}
    checks = {"checks": [{"type": "ttl", "ttl_ms": DAY_MS, "initial": "passing"}]}
    for first in range(0, size, 2_000):
        names = [{"service_id": f"job-{n % services}", "instance_id": f"i{n}"} for n in range(first, first + 2_000)]
        write(cluster, "register", instances=[each | fields | (checks if first < size // 10 else {}) for each in names])
    with ThreadPoolExecutor(8) as pool:
        batches = (
            [{"op": "put", "key": f"job/{n}", "value": "dg=="} for n in range(first, first + 100)]
            for first in range(0, size * 2 // 5, 100)
        )
        list(pool.map(lambda batch: post(cluster, "keys/transaction", operations=batch), batches))


@main.command()
@click.option("--size", type=click.IntRange(2_000, 500_000), default=500_000, show_default=True, help="Instances.")
@click.option("--services", type=click.IntRange(1), default=10_000, show_default=True)
def full(size: int, services: int) -> None:
    """Measure the longest event-loop iteration while teams change in a full cluster."""
    size -= size % 2_000
    command = [sys.executable, "-m", "benchmarks.metered_node"]
    arguments = ["--no-protection", "--request-timeout-ms=10000", f"--ttl-ms-max={DAY_MS}"]
    with scratch("teams") as directory, closing(Cluster(directory, command=command, arguments=arguments)) as cluster:
        meters = {}
        for node, process in cluster.nodes.items():
            path = directory / f"{node}.meter"
            meters[node] = Meter(path)
            process.command = ("env", f"{VARIABLE}={path}", *process.command)
        cluster.start()
        fill(cluster, size, services)
        print("| write | leader, ms | followers, ms | elections |\n|---|---|---|---|")
        with measured(cluster, meters, "create a team that owns everything", size):
            post(cluster, "teams/set", name="job", services=["job-"], keys=["job/"], share="50%")
        with measured(cluster, meters, "change its share", size):
            post(cluster, "teams/set", name="job", share="10%")
        with measured(cluster, meters, "delete it", size):
            post(cluster, "teams/delete", name="job")
        teams = [{"name": f"t{n}", "services": [f"job-{n}"], "keys": [f"job/{n}"]} for n in range(1_000, 1_000 + TEAMS)]
        with measured(cluster, meters, f"apply {TEAMS:,} teams", size):
            for _ in range(2):  # they take two transactions
                post(cluster, "apply", set="teams", objects={"teams": teams}, by="benchmark")
        with measured(cluster, meters, "create 20 more at once", size), ThreadPoolExecutor(20) as pool:
            list(pool.map(lambda n: post(cluster, "teams/set", name=f"u{n}", services=[f"job-{n}"]), range(20, 40)))
