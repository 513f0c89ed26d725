"""``python -m benchmarks outages``: the console's overview and the list of outages, with a full history.

A node has services of ten instances. Short-lived jobs, which register and unregister, then fill its history until it
evicts events and orderly periods. The share of failures is filled twice: by 99 flapping services, for which the
overview has to visit every period, and by jobs that crash. Reads are timed at the client, and bypass the page cache.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Sequence
from itertools import count

import click
import httpx

from artemis.api.config.sources import load
from artemis.api.console.outages import OVERVIEW_OUTAGES
from benchmarks.report import machine
from benchmarks.scratch import scratch
from jepsen_lite.cluster import Cluster
from jepsen_lite.waiting import until

BATCH_SIZE = 1_000
REQUESTS_MAX = 20_000
"""For filling one part of the history."""
READS = {
    "overview": "/ui/?uncached={round}",
    "latest 100 failures": "/api/outages",
    "latest 100 with orderly stops": "/api/outages?orderly=true",
    "failures of a team": "/api/outages?team=jobs",
    "failures without a team": "/api/outages?team=-",
}


@click.command()
@click.option("--instances", type=click.IntRange(BATCH_SIZE, 400_000), default=100_000, show_default=True)
@click.option("--rounds", type=click.IntRange(1, 1_000), default=21, show_default=True)
@click.option("--history-bytes", type=click.IntRange(8 << 20), help="[default: that of the setting]")
def main(instances: int, rounds: int, history_bytes: int | None) -> None:
    """Measure the overview and the list of outages with a large registry and a full history."""
    size_bytes = history_bytes or load({}, {}).history_bytes
    arguments = [f"--history-bytes={size_bytes}", "--no-rate-limiting"]
    with scratch("outages") as directory, Cluster(directory, size=1, arguments=arguments) as cluster:
        click.echo(machine(directory, "one Python client"))
        token = (cluster.data_dir("n1") / "admin-token").read_text().strip()
        headers = {"authorization": f"Bearer {token}", "x-artemis-timeout-ms": "30000"}
        with httpx.Client(base_url=cluster.addresses["n1"].url, headers=headers, timeout=60, trust_env=False) as http:
            _post(http, "teams/set", {"name": "jobs", "services": ["job-"]})
            for first in range(0, instances, BATCH_SIZE):
                _register(http, [(f"service-{each // 10}", f"i{each}") for each in range(first, first + BATCH_SIZE)])
            numbers = count()

            def jobs() -> list[str]:
                return [f"job-{next(numbers)}" for _ in range(BATCH_SIZE)]

            _stop_until_evicted(http, jobs, "/api/history?limit=1&service=job-0", crashes=False)
            flapping = [f"flapping-{number}" for number in range(OVERVIEW_OUTAGES - 1)]
            _stop_until_evicted(http, lambda: flapping, "/api/outages?limit=1", crashes=True)
            _measure(http, "flapping services", rounds)
            _stop_until_evicted(http, jobs, "/api/outages?limit=1&service=never", crashes=True)
            _measure(http, "crashed jobs", rounds)
        stored_bytes = sum(path.stat().st_size for path in cluster.data_dir("n1").glob("history*"))
        click.echo(f"\nAfter {next(numbers):,} jobs, the history has {stored_bytes / 2**20:.0f} MiB.")


def _stop_until_evicted(http: httpx.Client, services: Callable[[], Sequence[str]], path: str, *, crashes: bool) -> None:
    """Start and stop services until the response at ``path`` is no longer complete."""

    def current() -> dict[str, int]:
        """Empty while the history is behind."""
        found: dict[str, int] = http.get(path).raise_for_status().json()
        return {} if "degraded" in found else found

    for _ in range(REQUESTS_MAX):
        keys = [(service_id, "a") for service_id in services()]
        _register(http, keys)
        body = {"instance_keys": [_key(*each) for each in keys]}
        _post(http, "registry/unregister", body, {"x-artemis-crash": "1"} if crashes else {})
        if until(current)["complete_since"]:
            return
    raise click.ClickException(f"{path} is still complete after {REQUESTS_MAX:,} requests")


def _measure(http: httpx.Client, failures: str, rounds: int) -> None:
    if "Timeline" not in http.get("/ui/").text:
        raise click.ClickException("the overview shows no outage")
    click.echo(f"\n| with {failures}: ms | median | worst |\n|---|---|---|")
    for name, path in READS.items():
        responses = [http.get(path.format(round=each)).raise_for_status() for each in range(rounds)]
        times_ms = [each.elapsed.total_seconds() * 1000 for each in responses]
        click.echo(f"| {name} | {statistics.median(times_ms):.0f} | {max(times_ms):.0f} |")


def _key(service_id: str, instance_id: str) -> dict[str, str]:
    return {"region_id": "local", "service_id": service_id, "instance_id": instance_id}


def _register(http: httpx.Client, keys: Sequence[tuple[str, str]]) -> None:
    fields = {"ip": "10.0.0.1", "port": 80, "url": "http://10.0.0.1/", "status": "up", "lease_ttl_ms": 3_600_000}
    _post(http, "registry/register", {"instances": [{**_key(*each), **fields} for each in keys]})


def _post(http: httpx.Client, path: str, body: object, headers: dict[str, str] | None = None) -> None:
    response = http.post(f"/api/{path}", json=body, headers=headers)
    if response.raise_for_status().json()["response_status"]["status"] != "success":
        raise click.ClickException(f"{path}: {response.text[:300]}")
