"""``python -m benchmarks undo``: the largest undo and restore of keys, and memory under an endless writer."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import click
import httpx

from artemis.client import ArtemisClient, Delete, InvalidInput, Put
from artemis.keys.versions import UNDO_KEYS_MAX
from benchmarks.node_facts import WORK_LAG, Metrics, longest, memory_mb
from benchmarks.report import machine
from benchmarks.scratch import scratch
from jepsen_lite.cluster import Cluster

VALUE_BYTES = 1_150
"""``UNDO_KEYS_MAX`` values of this size nearly fill the default memory budget for old versions of keys."""
OTHER_KEYS = 180_000
"""Number of further keys needed to reach the default key quota."""
BATCH_KEYS = 125
ROUNDS = 5


@click.command()
@click.option("--seconds", type=click.IntRange(1, 3_600), default=180, show_default=True, help="Of the endless writer.")
def main(seconds: int) -> None:
    """Measure the versions of keys on three nodes."""
    with scratch("undo") as directory:
        click.echo(machine(directory, "one Python client"))
        with Cluster(directory / "largest") as cluster, _client(cluster) as client:
            largest_undo(cluster, client)
        with Cluster(directory / "restore") as cluster, _client(cluster) as client:
            largest_restore(cluster, client)
        with Cluster(directory / "endless") as cluster:
            with httpx.Client(base_url=cluster.addresses[cluster.leader()].url, trust_env=False) as http:
                endless_writer(cluster, http, seconds)


def _client(cluster: Cluster) -> ArtemisClient:
    return ArtemisClient([cluster.addresses[cluster.leader()].url])


def fill(client: ArtemisClient, prefix: str, keys: int, value_bytes: int) -> int:
    """Write ``keys`` keys, a multiple of ``BATCH_KEYS``. Returns the last revision."""
    for first in range(0, keys, BATCH_KEYS):
        numbers = range(first, first + BATCH_KEYS)
        revision = client.keys.transaction([Put(f"{prefix}{number:06}", bytes(value_bytes)) for number in numbers])
    return revision


def largest_undo(cluster: Cluster, client: ArtemisClient) -> None:
    """Delete and restore the largest prefix, in a store at its quota of keys and with a full budget."""
    others = [f"config/other-{number}/" for number in range(OTHER_KEYS // UNDO_KEYS_MAX)]
    for prefix in others:
        fill(client, prefix, UNDO_KEYS_MAX, 20)
    fill(client, "config/large/", UNDO_KEYS_MAX, VALUE_BYTES)
    before = {node: Metrics(cluster, node) for node in cluster.ids}
    for _ in range(ROUNDS):
        started = time.perf_counter()
        revision = client.keys.transaction([Delete("config/large/", prefix=True)])
        deleted = time.perf_counter()
        restored = client.keys.undo(revision).restored
        undo_s = time.perf_counter() - deleted
        click.echo(f"{restored:,} keys: deleted in {deleted - started:.2f} s, restored in {undo_s:.2f} s")
    _report_pauses(cluster, before)

    client.keys.delete_prefix("config/large/")
    click.echo(f"{client.keys.purge('config/', prefix=True):,} values purged")
    with ThreadPoolExecutor(len(others)) as pool:
        total = sum(pool.map(lambda prefix: client.keys.delete_prefix(prefix, force=True), others))
    click.echo(f"{total:,} keys deleted by {len(others)} concurrent requests")
    _report_pauses(cluster, before)


def largest_restore(cluster: Cluster, client: ArtemisClient) -> None:
    """Overwrite and restore the largest prefix in a full store, and then try prefixes that are too large."""
    fill(client, "config/other/", OTHER_KEYS - BATCH_KEYS, 20)
    _time_refusal(client, 0, OTHER_KEYS - BATCH_KEYS)
    good = fill(client, "config/large/", UNDO_KEYS_MAX, VALUE_BYTES)
    before = {node: Metrics(cluster, node) for node in cluster.ids}
    for _ in range(ROUNDS):
        fill(client, "config/large/", UNDO_KEYS_MAX, VALUE_BYTES - 1)
        started = time.perf_counter()
        result = client.keys.restore("config/", good)
        click.echo(f"{result.restored:,} overwritten keys: restored in {time.perf_counter() - started:.2f} s")
        good = result.revision
    fill(client, "config/large/", UNDO_KEYS_MAX + BATCH_KEYS, VALUE_BYTES - 1)
    _time_refusal(client, good, UNDO_KEYS_MAX + BATCH_KEYS)
    _report_pauses(cluster, before)


def _time_refusal(client: ArtemisClient, revision: int, keys: int) -> None:
    started = time.perf_counter()
    try:
        client.keys.restore("config/", revision)
    except InvalidInput:
        click.echo(f"{keys:,} changed keys: refused in {time.perf_counter() - started:.2f} s")
    else:
        raise click.ClickException(f"a restore of {keys:,} keys was accepted")


def _report_pauses(cluster: Cluster, before: dict[str, Metrics]) -> None:
    for node, earlier in before.items():
        later = Metrics(cluster, node)
        elections = later.value("artemis_raft_term") - earlier.value("artemis_raft_term")
        pause_s = longest(earlier.buckets(WORK_LAG), later.buckets(WORK_LAG))
        click.echo(f"{node}: {elections:.0f} elections, longest pause under {pause_s * 1000:.0f} ms")


def endless_writer(cluster: Cluster, http: httpx.Client, seconds: int) -> None:
    """Write and delete keys whose names never repeat, so that only the budget bounds their versions.

    The requests have no request ids, because the deduplication cache would grow for ten minutes before leveling off.
    """
    batches = count(1)
    for sixth in range(1, 7):
        until = time.monotonic() + seconds / 6
        while time.monotonic() < until:
            batch = next(batches)
            puts = [{"op": "put", "key": f"jobs/{batch}/{number}", "value": "A" * 340} for number in range(BATCH_KEYS)]
            http.post("/api/keys/transaction", json={"operations": puts}).raise_for_status()
            http.post("/api/keys/delete", json={"prefix": "jobs/"}).raise_for_status()
        largest = max(memory_mb(process.pid) for process in cluster.nodes.values())
        click.echo(f"after {sixth * seconds / 6:.0f} s and {batch * BATCH_KEYS:,} keys: {largest:.0f} MB")
