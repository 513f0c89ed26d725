"""``python -m benchmarks history``: reads of a history of 30 days, and how many events the default size holds.

The events are generated, and written through the node's own store, in batches, before the node starts. They are
registrations and removals with a token, spread evenly over 30 days. One busy service has a fifth of them, and 999
others share the rest. With ``--jobs``, an eviction is timed too. Each read is timed at the client.
``fleet --without-history`` and ``request-cost --without-history`` measure the cost of recording.
"""

from __future__ import annotations

import statistics
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from random import Random

import click
import httpx

from artemis.access.actor import Actor
from artemis.access.tokens import Tokens
from artemis.api.config.sources import load
from artemis.api.service.history.conversion import ChangeContext, instance_row
from artemis.api.service.history.disk import FILE_NAME, PAGE_BYTES, Allowance, DatabaseFiles
from artemis.api.service.history.model import Mark, Row
from artemis.api.service.history.schema import HOUR_S, MINUTE_S, Bucket, encode_row
from artemis.api.service.history.store import Store
from artemis.changes import InstanceChange
from artemis.model import Instance, encode_instance
from benchmarks.report import machine
from benchmarks.scratch import scratch
from jepsen_lite.cluster import Cluster

DAY_MS = 86_400_000
SERVICES = 1_000
EVICTED_BYTES = 3 * 1024 * 1024
READS = {
    "last 100 of the busy service": "/api/history?service=service-0&collapse=true",
    "last 100 of another service": "/api/history?service=service-500&collapse=true",
    "its last 100 with `--include all`": "/api/history?service=service-500&collapse=true&include=all",
    "chart of 30 days of the busy service": "/api/history/availability?service=service-0&period=30d",
    "chart of 24 hours of the busy service": "/api/history/availability?service=service-0&period=24h",
    "last 100 of all services": "/api/history?collapse=true",
    "search of all events for an actor": "/api/history?actor=nobody",
}


@click.command()
@click.option("--events", type=click.IntRange(1_000), default=1_000_000, show_default=True)
@click.option("--rounds", type=click.IntRange(1, 1_000), default=21, show_default=True)
@click.option("--history-bytes", type=click.IntRange(8 << 20), help="[default: that of the setting]")
@click.option("--jobs", type=click.IntRange(0), default=0, help="Short-lived services, which have the oldest events.")
def main(events: int, jobs: int, rounds: int, history_bytes: int | None) -> None:
    """Measure reads of a large history, and its size for each event."""
    size_bytes = history_bytes or load({}, {}).history_bytes
    with scratch("history") as directory:
        click.echo(machine(directory, "one Python client"))
        cluster = Cluster(directory, size=1, arguments=[f"--history-bytes={size_bytes}"])
        cluster.data_dir("n1").mkdir(mode=0o700)
        click.echo(fill(cluster.data_dir("n1"), size_bytes, events, jobs=jobs))
        if jobs:
            click.echo(_evict(cluster.data_dir("n1")))
        with cluster, httpx.Client(base_url=cluster.addresses["n1"].url, timeout=60, trust_env=False) as http:
            click.echo("\n| read: ms | first | median | worst |\n|---|---|---|---|")
            for name, path in READS.items():
                first_ms, *later = (_timed_ms(http, path) for _ in range(rounds + 1))
                click.echo(f"| {name} | {first_ms:.0f} | {statistics.median(later):.0f} | {max(later):.0f} |")


def _timed_ms(http: httpx.Client, path: str) -> float:
    response = http.get(path).raise_for_status()
    found = response.json()
    has_content = len(found.get("events", ())) > 0 or max(found.get("serving", [0])) > 0
    if "degraded" in found or has_content == ("nobody" in path):
        raise click.ClickException(f"{path}: {response.text[:300]}")
    return response.elapsed.total_seconds() * 1000


def fill(directory: Path, size_bytes: int, count: int, *, jobs: int = 0) -> str:
    """Write a history of ``count`` events, of which the oldest are those of ``jobs``, and describe it."""
    store, now_ms = Store(directory, size_bytes), int(time.time() * 1000)
    progress, _ = store.open("")
    progress.started_ms, progress.mark = now_ms - 30 * DAY_MS, Mark(tokens_digest=Tokens().digest)
    largest_bytes, rows = 0, _rows(count, jobs, now_ms)
    while batch := [row for _, row in zip(range(store.budget.allowance.rows_max // 2), rows, strict=False)]:
        store.add_events([encode_row(row) for row, _ in batch])
        store.add_buckets([bucket for _, buckets in batch for bucket in buckets])
        largest_bytes = max(largest_bytes, store.budget.used_bytes())
    store.save(progress, None, now_ms)
    ((stored,),) = store.read(lambda connection: connection.execute("SELECT sum(events) FROM subjects").fetchall())
    store.close()
    return (
        f"The history holds {stored:,} of {count:,} events in {store.budget.used_bytes() / 2**20:.0f} MiB. With the"
        f" write-ahead log, it took at most {largest_bytes / 2**20:.0f} of {size_bytes / 2**20:.0f} MiB."
    )


def _evict(directory: Path) -> str:
    """Open the history with an allowance that is ``EVICTED_BYTES`` too small, and describe the eviction."""
    before_bytes = DatabaseFiles(directory / FILE_NAME).size_bytes()
    size_bytes = before_bytes - EVICTED_BYTES
    while Allowance(size_bytes).pages_bytes < before_bytes - EVICTED_BYTES:
        size_bytes += PAGE_BYTES
    store = Store(directory, size_bytes)
    progress, _ = store.open("")
    started = time.perf_counter()
    store.save(progress, None, int(time.time() * 1000))
    seconds = time.perf_counter() - started
    store.close()
    return f"Evicting {EVICTED_BYTES / 2**20:.0f} MiB takes {seconds:.2f} s."


def _rows(count: int, jobs: int, now_ms: int) -> Iterator[tuple[Row, list[Bucket]]]:
    rng, changes = Random(0), Counter[int]()
    for number in range(count):
        at_ms = now_ms - 30 * DAY_MS + 30 * DAY_MS * number // count
        service = 0 if rng.random() < 0.2 else rng.randrange(1, SERVICES)
        if number < 2 * jobs:
            service = SERVICES + number // 2
        changes[service] += 1
        is_new, host = changes[service] % 2 == 1, (changes[service] + 1) // 2
        ip = f"10.{service % 256}.{host >> 8 & 255}.{host & 255}"
        instance = Instance(
            service_id=f"service-{service}",
            instance_id=f"{ip}-8080",
            region_id="eu",
            zone_id="eu-1a",
            ip=ip,
            port=8080,
            url=f"http://{ip}:8080/",
        )
        change = InstanceChange(
            revision=number + 1,
            type="new" if is_new else "delete",
            key=instance.key,
            encoded=encode_instance(instance),
            clock_ms=0,
            because=None if is_new else "unregistered",
            address=ip,
            at_ms=at_ms,
            actor=Actor("deploy"),
        )
        before, after = (10, 11) if is_new else (11, 10)
        # A node has deleted the buckets of minutes after a day.
        widths_s = (MINUTE_S, HOUR_S) if now_ms - at_ms < DAY_MS else (HOUR_S,)
        at_s = at_ms // 1000
        buckets = [Bucket(instance.service_id, each, at_s - at_s % each, before, after, after) for each in widths_s]
        yield instance_row(change, 0, ChangeContext(serving=after)), buckets
