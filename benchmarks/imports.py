"""``python -m benchmarks imports``: what an imported region costs the state machine, and what it costs local watchers.

One process, no network and no disk, with the instances of ``python -m benchmarks state``. Times are processor time.
"""

from __future__ import annotations

import gc
import os
import time
from collections.abc import Iterable
from itertools import count, islice

import click

from artemis.api.server.interpreter import GC_THRESHOLDS
from artemis.catalog.commands import Register, Registration
from artemis.changes import ALL_SOURCES, LOCAL, ChangeRing, Compacted
from artemis.part import Command
from artemis.regions.commands import (
    Confirmation,
    DeleteImport,
    ImportBatch,
    LinkSettings,
    PutImport,
    RemotePut,
    SetFailover,
)
from artemis.traffic.model import Author
from benchmarks.node_facts import memory_mb
from benchmarks.state import Log, instance

REGION = "eu"
BATCH = 250
"""The size of a batch in a resync."""
LOCAL_PER_SECOND = 100
REMOTE_PER_SECOND = (0, 100, 1_000, 5_000)
"""Rates of imported changes to measure. The highest is that of a region's initial sync."""
CHURNING_INSTANCES = 10_000
DAY_MS = 86_400_000


def linked_log(instances_max: int) -> Log:
    log = Log()
    log.apply(log.entry(PutImport(REGION, LinkSettings(("https://127.0.0.1",), "", instances_max=instances_max))))
    return log


def batch(log: Log, numbers: Iterable[int], instances: int) -> ImportBatch:
    """Puts of ``instances`` different instances. Higher numbers are later versions of the same ones."""
    puts = tuple(RemotePut(instance(number % instances, number // instances)) for number in numbers)
    step = log.registry.imports.by_name[REGION].step
    return ImportBatch(REGION, step, "n1", puts, "cursor", 0, Confirmation(log.clock_ms, 0))


def retained_seconds(remote_per_second: int) -> tuple[int, int]:
    """Return the seconds of local change history retained under churn: actual, and if all regions shared one buffer."""
    log = linked_log(CHURNING_INSTANCES)
    registry, remote = log.registry, count()
    shared = ChangeRing(registry.limits.changes_max, registry.limits.change_bytes_max)
    for second in count():
        log.clock_ms = second * 1_000
        local = Register(tuple(Registration(instance(number, second), DAY_MS) for number in range(LOCAL_PER_SECOND)))
        for first in range(0, remote_per_second + 1, BATCH):
            before, numbers = registry.revision, islice(remote, min(BATCH, remote_per_second - first))
            log.apply(log.entry(*([] if first else [local]), batch(log, numbers, CHURNING_INSTANCES)))
            changes = registry.changes_since(before, sources=ALL_SOURCES)
            assert not isinstance(changes, Compacted)
            for change in changes:
                shared.append(change)
        if registry.oldest_revision(LOCAL):
            break
    separate, together = registry.history()[0], shared.copy()[0]
    return second + 1 - separate.clock_ms // 1_000, second + 1 - together.clock_ms // 1_000


def apply_ms(log: Log, *commands: Command) -> float:
    data, began = log.entry(*commands), time.process_time()
    log.apply(data)
    return 1_000 * (time.process_time() - began)


def until_finished(log: Log, command: Command) -> list[float]:
    """Return the milliseconds to apply ``command``, and each further entry needed to finish its deferred work."""
    times = [apply_ms(log, command)]
    while log.registry.unfinished:
        times.append(apply_ms(log))
    return times


def report(name: str, times: list[float]) -> None:
    print(f"{name:<32}{sum(times):8,.0f} ms in {len(times)} entries, the longest {max(times):.0f} ms")


@click.command()
@click.option("--instances", type=click.IntRange(BATCH), default=100_000, show_default=True)
@click.option("--churn/--no-churn", default=True, help="Also measure how long local changes are retained.")
def main(instances: int, churn: bool) -> None:
    """Measure a first copy, a failover of all services, and the retention of local changes."""
    gc.set_threshold(*GC_THRESHOLDS)
    log, before = linked_log(instances), memory_mb(os.getpid())
    numbers = (range(first, min(first + BATCH, instances)) for first in range(0, instances, BATCH))
    report("first copy", [apply_ms(log, batch(log, some, instances)) for some in numbers])
    print(f"{'memory of an imported instance':<32}{1e6 * (memory_mb(os.getpid()) - before) / instances:8,.0f} B")
    report("all services fail over", until_finished(log, SetFailover("*", (REGION,), 1, Author())))
    assert log.registry.record_count == 2 * instances
    report("all services return", until_finished(log, SetFailover("*", (), 1, Author())))
    report("the import is removed", until_finished(log, DeleteImport(REGION)))
    assert log.registry.record_count == 0
    if not churn:
        return
    for rate in REMOTE_PER_SECOND:
        separate, shared = retained_seconds(rate)
        name = f"{rate:,} remote changes per second"
        print(f"{name:<32}local changes are retained for {separate} s; in a shared ring for {shared} s")
