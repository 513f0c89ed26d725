"""``python -m benchmarks client-soak``: do Python clients lose registrations, or grow, while nodes fail?

Nodes are killed and paused, sometimes until quorum is lost. Meanwhile a blocking and an asyncio client keep 50
instances registered, and this process cancels calls and forks. Even a briefly expired lease is detected, because
registering again changes the instance's version.
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
import signal
import sys
import time
import warnings
from collections import Counter
from contextlib import suppress
from pathlib import Path

import click

from artemis.client import ArtemisClient, AsyncArtemisClient, Instance, InstanceVersion, Unavailable
from benchmarks.node_facts import memory_mb
from benchmarks.scratch import scratch
from jepsen_lite.cluster import Cluster
from jepsen_lite.nemesis import PROCESS_FAULTS, plan, unleash
from jepsen_lite.process import ClusterError

SERVICE = "soak"
INSTANCES = [Instance(service_id=SERVICE, instance_id=f"{n}", url=f"http://127.0.0.1:{n}/") for n in range(1, 51)]
CHILD = Instance(service_id="soak-child", instance_id="1", url="http://127.0.0.1/")
CHILD_S = 60
"""A forked child that runs for longer than this is considered hung."""
PARTS = 10
SAMPLES = 50
"""Resource samples per part of the run. The minimum is reported, since calls in flight add sockets and threads."""


@click.command()
@click.option("--seconds", type=click.FloatRange(30), default=600.0, show_default=True)
@click.option("--seed", type=int, default=None, help="Start of the random faults. Default: the time.")
def main(seconds: float, seed: int | None) -> None:
    """Keep 50 registrations amid faults. Exit code 1 if one was lost, or if a forked child failed."""
    logging.disable(logging.WARNING)  # the clients would log every outage
    warnings.simplefilter("ignore", DeprecationWarning)  # Python 3.12 warns of forks beside threads
    try:
        with scratch("client-soak") as directory:
            with Cluster(directory, arguments=("--log-level", "warning")) as cluster:
                sys.exit(asyncio.run(_soak(cluster, seconds, int(time.time()) if seed is None else seed)))
    except (ClusterError, OSError) as exc:
        raise click.ClickException(str(exc)) from exc


async def _soak(cluster: Cluster, seconds: float, seed: int) -> int:
    nodes = [address.url for address in cluster.addresses.values()]
    stop, events = asyncio.Event(), Counter[str]()
    with ArtemisClient(nodes) as blocking:
        async with AsyncArtemisClient(nodes) as awaiting:
            blocking.register_all(INSTANCES[::2], on_lease_lost=lambda _: events.update(["lease in doubt"]))
            await awaiting.register_all(INSTANCES[1::2], on_lease_lost=lambda _: events.update(["lease in doubt"]))
            before = _versions(blocking)
            faults = plan(seed, seconds, (*PROCESS_FAULTS, ("pause", "followers"), ("kill", "followers")))
            tasks = (
                asyncio.create_task(
                    unleash(cluster, faults, lambda kind, node, about: events.update([kind]), seed, seconds)
                ),
                asyncio.create_task(_use(blocking, awaiting, events, stop)),
            )
            await _print_use(seconds)
            stop.set()
            not_healed, _ = await asyncio.gather(*tasks)
            if not_healed:
                raise ClusterError(not_healed)
            lost = len(before.items() - _versions(blocking).items())
    print(f"seed {seed}: {dict(events)}\n{lost} of {len(INSTANCES)} registrations lost")
    return int(lost > 0 or events["failed child"] > 0)


def _versions(client: ArtemisClient) -> dict[str, InstanceVersion]:
    found = client.lookup(SERVICE, versions=True)
    return dict(zip([instance.instance_id for instance in found.instances], found.versions, strict=True))


async def _use(
    blocking: ArtemisClient, awaiting: AsyncArtemisClient, events: Counter[str], stop: asyncio.Event
) -> None:
    async def cancelled() -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(random.uniform(0.0, 0.01)):
                await awaiting.lookup(SERVICE)

    views = [blocking.follow(SERVICE), await awaiting.follow(SERVICE)]
    while not stop.is_set():
        try:
            await asyncio.gather(*(cancelled() for _ in range(10)))
            await asyncio.gather(awaiting.lookup(SERVICE), asyncio.to_thread(blocking.lookup, SERVICE))
            events["round of calls"] += 1
        except Unavailable:
            events["call without an answer"] += 1
        events["incomplete view"] += sum(len(view.instances) != len(INSTANCES) for view in views)
        _, status = await asyncio.to_thread(os.waitpid, _forked(blocking), 0)
        events["failed child" if status else "child"] += 1
        await asyncio.sleep(random.random() / 5)


def _forked(client: ArtemisClient) -> int:
    """The process ID of a child that uses the client of its parent."""
    child = os.fork()
    if child == 0:
        signal.alarm(CHILD_S)
        code = 1
        try:
            with suppress(Unavailable):
                client.lookup(SERVICE)
                client.register(CHILD)
            client.close()
            code = 0
        finally:
            os._exit(code)
    return child


async def _print_use(seconds: float) -> None:
    """Print what this process uses, ten times."""
    print(f"{'seconds':>8}{'threads':>8}{'sockets':>8}{'MB':>6}")
    for part in range(1, PARTS + 1):
        threads, sockets, memory = [], [], []
        for _ in range(SAMPLES):
            await asyncio.sleep(seconds / PARTS / SAMPLES)
            threads.append(len(os.listdir("/proc/self/task")))
            sockets.append(_sockets())
            memory.append(memory_mb(os.getpid()))
        print(f"{seconds * part / PARTS:8.0f}{min(threads):8}{min(sockets):8}{min(memory):6.0f}", flush=True)


def _sockets() -> int:
    count = 0
    for file in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):  # closed a moment ago
            count += str(file.readlink()).startswith("socket:")
    return count
