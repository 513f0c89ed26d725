"""Writes, heartbeats and linearizable lookups while every fsync is slow, beside etcd. Both use their default settings.

    python -m benchmarks slow-disk --fsync-ms 600

strace delays the system calls, so it must be installed and allowed to attach to the nodes. Requests of each kind are
sent when the delay begins, and again afterwards, when the members have adapted their timeouts.
"""

from __future__ import annotations

import asyncio
import subprocess
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from itertools import cycle, islice
from pathlib import Path
from statistics import median

import click

from benchmarks.etcd import Etcd
from benchmarks.registry_load import Artemis
from benchmarks.systems import TIMEOUT_S, System
from benchmarks.wrk import BenchmarkError, Workload
from jepsen_lite.cluster import Cluster
from jepsen_lite.http1 import Lost, NotSent

INSTANCES = 100
INTERVAL_S = 0.37
"""Interval between requests of one kind. Requests overlap, and so arrive at every phase of an fsync."""


@contextmanager
def slow_fsync(cluster: Cluster, nodes: Iterable[str], delay_ms: int) -> Iterator[None]:
    """Delay every fsync of these running nodes. Raises ``BenchmarkError`` if strace cannot attach."""
    options = ["-f", "-o/dev/null", "-etrace=fsync,fdatasync", f"-einject=fsync,fdatasync:delay_enter={delay_ms}ms"]
    with ExitStack() as stack:
        for node in nodes:
            command = ["strace", *options, f"-p{cluster.nodes[node].pid}"]
            tracer = stack.enter_context(subprocess.Popen(command, stderr=subprocess.PIPE, text=True))
            stack.callback(tracer.kill)
            assert tracer.stderr is not None
            if "attached" not in (line := tracer.stderr.readline()):
                raise BenchmarkError(line)
        yield


async def measure(system: System, count: int) -> dict[str, list[float]]:
    """Send ``count`` requests of each kind to the running nodes in turn. Returns the seconds of those that succeed."""
    # Heartbeats renew the last instance. One that races with a registration of its instance takes two commits.
    heartbeat = system.heartbeat()
    heartbeat = replace(heartbeat, bodies=heartbeat.bodies[-1:])
    workloads = (system.register(), heartbeat, system.lookup("linearizable"))
    seconds: dict[str, list[float]] = {workload.name: [] for workload in workloads}
    nodes = system.running()

    async def send(workload: Workload, number: int, path: str, body: bytes) -> None:
        await asyncio.sleep(number * INTERVAL_S)
        connection = system.connection(nodes[number % len(nodes)])
        began = time.perf_counter()
        try:
            answer = await connection.request(workload.method, path, body, workload.headers, timeout_s=TIMEOUT_S)
        except (NotSent, Lost):
            return
        finally:
            await connection.aclose()
        if answer.status == 200 and workload.expects in answer.body:
            seconds[workload.name].append(time.perf_counter() - began)

    async with asyncio.TaskGroup() as tasks:
        for workload in workloads:
            for number, (path, body) in enumerate(islice(cycle(workload.requests()), count)):
                tasks.create_task(send(workload, number, path, body))
    return seconds


@click.command(help=__doc__)
@click.option("--fsync-ms", default=600, show_default=True, help="Delay of each fsync.")
@click.option("--requests", default=15, show_default=True, help="Requests of each kind in each phase.")
@click.option("--one-down", is_flag=True, help="Kill a follower, and slow down only the leader.")
def main(fsync_ms: int, requests: int, one_down: bool) -> None:
    for kind in (Artemis, Etcd):
        if kind.version() is None:
            print(f"{kind.name} is not installed")
            continue
        with tempfile.TemporaryDirectory() as home, kind(Path(home), INSTANCES) as system:
            system.grow(0, INSTANCES)
            slow = system.ids
            if one_down:
                slow = [system.leader()]
                system.kill(system.followers()[0])
            with slow_fsync(system, slow, fsync_ms):
                for phase in ("onset", "steady"):
                    for name, seconds in asyncio.run(measure(system, requests)).items():
                        line = f"{kind.name:<8} {phase:<7} {name:<20} {len(seconds)} of {requests}"
                        if seconds:
                            line += f", median {median(seconds) * 1000:.0f} ms, worst {max(seconds) * 1000:.0f} ms"
                        print(line, flush=True)
