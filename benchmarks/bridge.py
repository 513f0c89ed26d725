"""``python -m benchmarks bridge``: the bridge between three nodes and a real Eureka or Consul, both ways at once.

Eureka runs without its read-only response cache, so the lag is the bridge's own. The addresses of the instances are
data: nothing connects to them.
"""

from __future__ import annotations

import random
import shutil
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any

import click
import msgspec

from artemis.client import ArtemisClient, Instance, RetryPolicy, WatchBookmark, WatchChanges
from benchmarks.kubernetes import FIRST_ADDRESS, peak_memory_mb
from benchmarks.scratch import scratch
from jepsen_lite.cluster import Cluster
from jepsen_lite.reaper import Reaper
from tests.support import old_servers
from tests.support.old_servers import OldRegistry
from tools.bridge_process import BridgeProcess

Json = dict[str, Any]

DEADLINE_S = 600.0
POLL_S = 0.02
REQUESTS = "artemis_bridge_requests_total"
EUREKA_DEFAULTS = {
    "eureka.server.response-cache-auto-expiration-in-seconds": 180,
    "eureka.server.retention-time-in-m-s-in-delta-queue": 180_000,
    "eureka.server.delta-retention-timer-interval-in-ms": 30_000,
}
"""Restores the Eureka defaults that the test server (``old_servers.eureka``) overrides."""
METADATA = {"version": "1.42.0", "team": "checkout", "zone": "zone-1"}


class Figures(msgspec.Struct):
    """The times of the first copy are from the start of the process."""

    kind: str
    instances: int
    services: int
    first_copy_in_s: float
    first_copy_out_s: float
    lag_in_ms: list[float]
    lag_out_ms: list[float]
    peak_memory_mb: float
    idle_requests_per_s: float
    busy_requests_per_s: float
    """Request rate to Eureka or Consul while the lags are measured."""
    idle_cpu_percent: float
    changes_in_artemis_at_restart: int


class Eureka:
    program = "java"

    def __init__(self, directory: Path) -> None:
        self.server: OldRegistry = old_servers.eureka(directory, EUREKA_DEFAULTS, heap_mb=1024)

    def register(self, instances: Sequence[Instance]) -> None:
        for each in instances:
            body = {
                "instanceId": each.instance_id,
                "app": each.service_id.upper(),
                "hostName": each.ip,
                "ipAddr": each.ip,
                "vipAddress": each.service_id,
                "status": "UP" if each.status == "up" else "DOWN",
                "port": {"$": each.port, "@enabled": "true"},
                "homePageUrl": each.url,
                "statusPageUrl": f"{each.url}actuator/info",
                "healthCheckUrl": f"{each.url}actuator/health",
                "dataCenterInfo": {"@class": "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo", "name": "MyOwn"},
                "leaseInfo": {"durationInSecs": 86_400},
                "metadata": each.metadata,
            }
            self.server.http.post(f"/apps/{body['app']}", json={"instance": body}).raise_for_status()

    def count_up(self, service: str) -> int:
        response = self.server.http.get(f"/apps/{service.upper()}", headers={"accept": "application/json"})
        rows = response.json()["application"]["instance"] if response.is_success else ()
        return sum(row["status"] == "UP" for row in rows)


class Consul:
    program = "consul"

    def __init__(self, directory: Path) -> None:
        self.server: OldRegistry = old_servers.consul(directory)

    def register(self, instances: Sequence[Instance]) -> None:
        for first in range(0, len(instances), 20):  # a transaction may have 64 operations
            operations = [part for each in instances[first : first + 20] for part in self._operations(each)]
            self.server.http.put("/v1/txn", json=operations).raise_for_status()

    def _operations(self, instance: Instance) -> Iterator[Json]:
        node, name = f"host-{instance.ip}", instance.instance_id
        service = {"ID": name, "Service": instance.service_id, "Port": instance.port, "Meta": instance.metadata}
        check = {"Node": node, "CheckID": f"service:{name}", "Name": "HTTP", "ServiceID": name}
        status = "passing" if instance.status == "up" else "critical"
        yield {"Node": {"Verb": "set", "Node": {"Node": node, "Address": instance.ip}}}
        yield {"Service": {"Verb": "set", "Node": node, "Service": {**service, "Weights": {"Passing": 1}}}}
        yield {"Check": {"Verb": "set", "Check": {**check, "Status": status}}}

    def count_up(self, service: str) -> int:
        return len(self.server.http.get(f"/v1/health/service/{service}?passing").raise_for_status().json())


KINDS: dict[str, type[Eureka] | type[Consul]] = {"eureka": Eureka, "consul": Consul}


@dataclass
class Run:
    """Artemis and the ``old`` registry, with ``size`` instances per service. ``old-N`` services start there."""

    old: Eureka | Consul
    client: ArtemisClient
    bridge: BridgeProcess
    services: int
    size: int

    def instance(self, side: str, service: int, number: int, status: str = "up") -> Instance:
        ip = str(IPv4Address(int(FIRST_ADDRESS) + (65_536 if side == "new" else 0) + service * self.size + number))
        return Instance(
            service_id=f"{side}-{service}",
            instance_id=f"{ip}:{side}-{service}:8080",
            ip=ip,
            port=8080,
            url=f"http://{ip}:8080/",
            status=status,
            metadata=METADATA,
        )

    def populate(self) -> None:
        def of_service(side: str, service: int) -> list[Instance]:
            return [self.instance(side, service, number) for number in range(self.size)]

        with ThreadPoolExecutor(4) as pool:
            list(pool.map(self.old.register, (of_service("old", service) for service in range(self.services))))
        for service in range(self.services):
            self.client.register_all(of_service("new", service), shared=True)

    def count_up(self, service: str) -> int:
        return sum(each.status == "up" for each in self.client.lookup(service).instances)

    def wait(self, condition: Callable[[], bool], what: str, poll_s: float = POLL_S) -> None:
        deadline = time.monotonic() + DEADLINE_S
        while not condition():
            if self.bridge.state == "dead" or time.monotonic() > deadline:
                raise click.ClickException(f"{what} did not happen:\n{self.bridge.log_tail()}")
            time.sleep(poll_s)

    def first_copies(self, reaper: Reaper) -> dict[str, float]:
        """Start the bridge, and return the seconds until each direction keeps all instances up to date."""
        started, times = time.monotonic(), dict[str, float]()
        self.bridge.start(reaper)

        def is_done() -> bool:
            for direction in {"in", "out"} - times.keys():
                if self.bridge.metric("artemis_bridge_synced", direction=direction) == self.services * self.size:
                    times[direction] = time.monotonic() - started
            return len(times) == 2

        self.wait(is_done, "the first copy", poll_s=0.2)
        return times

    def verify(self) -> None:
        """Check on both sides, and not by the bridge's own account, that everything has arrived."""
        copied_in = sum(self.count_up(f"old-{service}") for service in range(self.services))
        copied_out = sum(self.old.count_up(f"new-{service}") for service in range(self.services))
        if not copied_in == copied_out == self.services * self.size:
            raise click.ClickException(f"the bridge has copied {copied_in} instances in and {copied_out} out")

    def lag_ms(self, side: str, change: int) -> float:
        """Time a change until a lookup on the other side shows it. Changes alternately add and disable an instance."""
        service, status = change // 2 % self.services, "down" if change % 2 else "up"
        instance = self.instance(side, service, 0, status).replace(instance_id=f"extra-{change // 2}")
        count_up = self.count_up if side == "old" else self.old.count_up
        time.sleep(random.random())  # to meet the bridge at any point of its interval
        started = time.monotonic()
        if side == "old":
            self.old.register([instance])
        else:
            self.client.register(instance, shared=True)
        self.wait(lambda: count_up(instance.service_id) == self.size + (status == "up"), f"the copy of {instance.key}")
        return (time.monotonic() - started) * 1000

    def rates(self) -> Callable[[], tuple[float, float]]:
        """Return a function that gives the requests to the old registry, and the CPU time, per second from now on."""

        def sample() -> tuple[float, float, float]:
            return time.monotonic(), self.bridge.metric(REQUESTS), self.bridge.metric("process_cpu_seconds_total")

        before = sample()

        def since() -> tuple[float, float]:
            seconds, requests, cpu_s = (now - then for now, then in zip(sample(), before, strict=True))
            return requests / seconds, cpu_s / seconds

        return since

    def revision(self) -> int:
        return self.client.lookup("none").revision or 0

    def changes_since(self, revision: int) -> int:
        """Count the changes that a watcher sees. Revisions overcount: the bridge's lock raises them too."""
        event = next(iter(self.client.watch(since=revision, wait_s=1)))
        if isinstance(event, WatchBookmark):
            return 0
        return len(event.changes) if isinstance(event, WatchChanges) else self.revision() - revision


def measure(run: Run, reaper: Reaper, changes: int, idle_s: float) -> Figures:
    run.populate()
    first = run.first_copies(reaper)
    run.verify()
    busy = run.rates()
    lags = {side: [run.lag_ms(side, change) for change in range(changes)] for side in ("old", "new")}
    busy_requests, idle = busy()[0], run.rates()
    time.sleep(idle_s)
    idle_requests, idle_cpu = idle()
    memory, revision = peak_memory_mb(run.bridge), run.revision()
    run.bridge.terminate(30)
    run.bridge.start(reaper)
    run.wait(lambda: run.bridge.is_ready() and run.bridge.metric("artemis_bridge_synced") > 0, "the restart", 0.2)
    time.sleep(2)  # for any write that a later pass would make
    return Figures(
        kind=run.old.server.kind,
        instances=run.services * run.size,
        services=run.services,
        first_copy_in_s=first["in"],
        first_copy_out_s=first["out"],
        lag_in_ms=lags["old"],
        lag_out_ms=lags["new"],
        peak_memory_mb=max(memory, peak_memory_mb(run.bridge)),
        idle_requests_per_s=idle_requests,
        busy_requests_per_s=busy_requests,
        idle_cpu_percent=100 * idle_cpu,
        changes_in_artemis_at_restart=run.changes_since(revision),
    )


def run_kind(kind: str, services: int, size: int, changes: int, idle_s: float) -> Figures:
    with scratch("bridge") as directory, closing(Reaper()) as reaper, Cluster(directory / "registry") as cluster:
        old, urls = KINDS[kind](directory), [address.url for address in cluster.addresses.values()]
        with (
            old.server.running(),
            ArtemisClient(urls, default_ttl_ms=3_600_000, policy=RetryPolicy(budget_s=60, read_timeout_s=30)) as client,
            closing(BridgeProcess([kind, old.server.url, f"--server={','.join(urls)}"], directory)) as bridge,
        ):
            return measure(Run(old, client, bridge, services, size), reaper, changes, idle_s)


def show(figures: Figures) -> None:
    print(f"{figures.kind}: {figures.instances:,} instances in {figures.services} services, on each side")
    print(f"  first copy (aim: 20 s): in {figures.first_copy_in_s:.1f} s, out {figures.first_copy_out_s:.1f} s")
    for name, lags in (("in", figures.lag_in_ms), ("out", figures.lag_out_ms)):
        median = statistics.median(lags)
        print(f"  lag {name} (aim: 2 s): median {median:.0f} ms, maximum {max(lags):.0f} ms of {len(lags)} changes")
    print(f"  peak memory of the bridge (aim: 150 MB): {figures.peak_memory_mb:.0f} MB")
    print(
        f"  requests per second to {figures.kind}: {figures.idle_requests_per_s:.0f} without changes,"
        f" {figures.busy_requests_per_s:.0f} during them"
    )
    print(f"  CPU of the bridge without changes: {figures.idle_cpu_percent:.0f}% of a core")
    print(f"  changes in Artemis at a restart of the bridge: {figures.changes_in_artemis_at_restart}")


@click.command()
@click.option("--kind", "kinds", type=click.Choice(list(KINDS)), multiple=True, help="The old registry. Default: both.")
@click.option("--instances", type=click.IntRange(1, 60_000), default=10_000, show_default=True, help="On each side.")
@click.option("--services", type=click.IntRange(1, 5_000), default=100, show_default=True, help="On each side.")
@click.option("--changes", type=click.IntRange(1), default=20, show_default=True, help="Samples of each lag.")
@click.option("--idle-seconds", type=click.FloatRange(1), default=60, show_default=True, help="Time without changes.")
@click.option("--json", "as_json", is_flag=True, help="Print the figures as JSON.")
def main(kinds: Sequence[str], instances: int, services: int, changes: int, idle_seconds: float, as_json: bool) -> None:
    """Measure the first copy, the lag, the memory and the requests of artemis bridge."""
    kinds = kinds or list(KINDS)
    if missing := [KINDS[kind].program for kind in kinds if shutil.which(KINDS[kind].program) is None]:
        raise click.ClickException(f"needs {', '.join(missing)}; .ci/install installs them")
    if instances % services:
        raise click.UsageError("--instances must be a multiple of --services")
    results = []
    for kind in kinds:
        results.append(run_kind(kind, services, instances // services, changes, idle_seconds))
        if not as_json:
            show(results[-1])
    if as_json:
        print(msgspec.json.encode(results).decode())
    if any(figures.changes_in_artemis_at_restart for figures in results):
        raise click.ClickException("the restart was visible to watchers")
