"""``python -m benchmarks kubernetes``: the sync between a real API server and three nodes, in both directions at once.

The benchmark writes the EndpointSlices itself, so the lag does not include the controllers of Kubernetes. Its addresses
are data: nothing connects to them.
"""

from __future__ import annotations

import re
import statistics
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from ipaddress import IPv4Address
from pathlib import Path

import click
import msgspec

from artemis.client import ArtemisClient, Instance, RetryPolicy, WatchBookmark, WatchChanges
from benchmarks.scratch import scratch
from jepsen_lite.cluster import Cluster
from tools.control_plane import ControlPlane, Json, missing_programs, path_of
from tools.sync_process import MirrorProcess, SyncProcess

PODS, MACHINES = "pods", "machines"
"""The namespaces to import from and to export into."""
SLICE_SIZE = 100
FIRST_ADDRESS = IPv4Address("198.18.0.1")
"""In the range that RFC 2544 reserves for benchmarks."""
DEADLINE_S = 300.0
PAUSE_S = 0.2
"""Pause between changes, so that the sync is idle when each change arrives."""


class Figures(msgspec.Struct):
    """Times of the first sync and of the restart are from the start of the process."""

    endpoints: int
    services: int
    first_import_s: float
    first_export_s: float
    import_lag_ms: list[float]
    export_lag_ms: list[float]
    peak_memory_mb: float
    restart_s: float
    changes_in_artemis_at_restart: int
    changes_in_kubernetes_at_restart: int


@dataclass
class Run:
    """Both sides, with ``size`` endpoints in each service."""

    plane: ControlPlane
    client: ArtemisClient
    services: int
    size: int

    def endpoints(self, service: int, first: int, *, is_ready: bool = True) -> list[Json]:
        """Return the endpoints of one slice. ``is_ready`` applies to its first."""
        return [
            {
                "addresses": [str(FIRST_ADDRESS + service * self.size + number)],
                "conditions": {"ready": is_ready or number != first, "terminating": False},
                "nodeName": f"machine-{number % 50}",
                "zone": f"zone-{number % 3}",
                "targetRef": {"kind": "Pod", "namespace": PODS, "name": f"pods-{service}-7d9c5b6f4d-{number:05}"},
            }
            for number in range(first, min(first + SLICE_SIZE, self.size))
        ]

    def machine(self, service: int, number: int, status: str = "up") -> Instance:
        ip = str(FIRST_ADDRESS + 65_536 + service * self.size + number)
        url = f"http://{ip}:8080/"
        return Instance(service_id=f"machines-{service}", instance_id=ip, ip=ip, port=8080, url=url, status=status)

    def populate(self) -> None:
        for namespace in (PODS, MACHINES):
            self.plane.create_namespace(namespace)
        for service in range(self.services):
            name, ports = f"pods-{service}", [{"name": "http", "port": 8080}]
            metadata = {"name": name, "annotations": {"artemis/import": "true"}}
            self.plane.create(PODS, "services", {"metadata": metadata, "spec": {"ports": ports}})
            for first in range(0, self.size, SLICE_SIZE):
                metadata = {"name": f"{name}-{first}", "labels": {"kubernetes.io/service-name": name}}
                body = {"metadata": metadata, "addressType": "IPv4", "ports": ports}
                self.plane.create(PODS, "endpointslices", {**body, "endpoints": self.endpoints(service, first)})
            self.client.register_all([self.machine(service, number) for number in range(self.size)], shared=True)

    def verify(self) -> None:
        """Check on both sides, and not by the sync's own account, that everything has arrived."""
        imported = sum(len(each.instances) for each in self.client.services() if each.service_id.startswith(PODS))
        exported = sum(len(each["endpoints"]) for each in self.plane.get(MACHINES, "endpointslices")["items"])
        if not imported == exported == self.services * self.size:
            raise click.ClickException(f"the sync is ready, but has imported {imported} and exported {exported}")

    def import_lags(self, changes: int) -> Iterator[float]:
        """From sending a change of a slice until a watcher of Artemis has it."""
        events = iter(self.client.watch("pods-0", since=self.revision()))
        for change in range(changes):
            body = {"endpoints": self.endpoints(0, 0, is_ready=change % 2 == 1)}
            time.sleep(PAUSE_S)
            started = time.monotonic()
            self.plane.patch(PODS, "endpointslices/pods-0-0", body)
            if not isinstance(next(events), WatchChanges):
                raise click.ClickException("a change of a slice did not reach Artemis")
            yield (time.monotonic() - started) * 1000

    def export_lags(self, changes: int) -> Iterator[float]:
        """From sending a change of an instance until a watcher of Kubernetes has it."""
        version = self.plane.get(MACHINES, "endpointslices", limit="1")["metadata"]["resourceVersion"]
        query = {"watch": "1", "resourceVersion": version}
        with self.plane.http.stream("GET", path_of(MACHINES, "endpointslices"), params=query) as response:
            events = response.iter_lines()
            for change in range(changes):
                time.sleep(PAUSE_S)
                started = time.monotonic()
                self.client.register(self.machine(0, 0, "up" if change % 2 else "down"), shared=True)
                next(events)
                yield (time.monotonic() - started) * 1000

    def revision(self) -> int:
        return self.client.lookup("none").revision or 0

    def changes_since(self, revision: int) -> int:
        """Count what a watcher of Artemis sees. The revision does not tell, because the sync's lock raises it too."""
        event = next(iter(self.client.watch(since=revision, wait_s=0.01)))
        if isinstance(event, WatchBookmark):
            return 0
        return len(event.changes) if isinstance(event, WatchChanges) else self.revision() - revision

    def versions(self) -> set[tuple[str, str]]:
        found = (each for kind in ("services", "endpointslices") for each in self.plane.get(MACHINES, kind)["items"])
        return {(each["metadata"]["name"], each["metadata"]["resourceVersion"]) for each in found}


def first_passes(sync: SyncProcess, plane: ControlPlane) -> dict[str, float]:
    """Start the sync, and return the seconds until each direction has completed its first pass."""
    started = time.monotonic()
    sync.start(plane.reaper)
    times: dict[str, float] = {}
    while len(times) < 2:
        time.sleep(0.05)
        report, elapsed = sync.get("/readyz").text, time.monotonic() - started
        for direction in ("import", "export"):
            if report and f"[-]{direction}" not in report:
                times.setdefault(direction, elapsed)
        if sync.state == "dead" or elapsed > DEADLINE_S:
            raise click.ClickException(f"the sync does not become ready:\n{sync.log_tail()}")
    return times


def peak_memory_mb(sync: MirrorProcess) -> float:
    (kibibytes,) = re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{sync.pid}/status").read_text("ascii"))
    return int(kibibytes) * 1024 / 1e6


def measure(run: Run, sync: SyncProcess, changes: int) -> Figures:
    run.populate()
    first = first_passes(sync, run.plane)
    run.verify()
    import_lags, export_lags = list(run.import_lags(changes)), list(run.export_lags(changes))
    memory, revision, versions = peak_memory_mb(sync), run.revision(), run.versions()
    sync.terminate(30)
    restart = first_passes(sync, run.plane)
    time.sleep(2)  # for any write that a later pass would make
    return Figures(
        endpoints=run.services * run.size,
        services=run.services,
        first_import_s=first["import"],
        first_export_s=first["export"],
        import_lag_ms=import_lags,
        export_lag_ms=export_lags,
        peak_memory_mb=max(memory, peak_memory_mb(sync)),
        restart_s=max(restart.values()),
        changes_in_artemis_at_restart=run.changes_since(revision),
        changes_in_kubernetes_at_restart=len({name for name, _ in run.versions() ^ versions}),
    )


def show(figures: Figures) -> None:
    print(f"{figures.endpoints:,} endpoints in {figures.services} services, in each direction")
    print(f"first sync: import {figures.first_import_s:.1f} s, export {figures.first_export_s:.1f} s")
    for name, lags in (("import", figures.import_lag_ms), ("export", figures.export_lag_ms)):
        print(f"{name} lag: median {statistics.median(lags):.0f} ms, maximum {max(lags):.0f} ms of {len(lags)} changes")
    print(f"peak memory of the sync: {figures.peak_memory_mb:.0f} MB")
    print(
        f"restart: {figures.restart_s:.1f} s, {figures.changes_in_artemis_at_restart} changes in Artemis,"
        f" {figures.changes_in_kubernetes_at_restart} in Kubernetes"
    )


@click.command()
@click.option("--endpoints", type=click.IntRange(1, 60_000), default=10_000, show_default=True, help="Each way.")
@click.option("--services", type=click.IntRange(1, 1_000), default=100, show_default=True, help="Each way.")
@click.option("--changes", type=click.IntRange(1), default=30, show_default=True, help="Samples of each lag.")
@click.option("--json", "as_json", is_flag=True, help="Print the figures as JSON.")
def main(endpoints: int, services: int, changes: int, as_json: bool) -> None:
    """Measure the first sync, the lag, the memory and a restart of artemis-kubernetes."""
    if missing := missing_programs():
        raise click.ClickException(f"needs {', '.join(missing)}; .ci/install installs them")
    if endpoints % services:
        raise click.UsageError("--endpoints must be a multiple of --services")
    with (
        scratch("kubernetes") as directory,
        ControlPlane(directory, service_range="10.96.0.0/16") as plane,
        Cluster(directory / "registry") as cluster,
    ):
        urls = [address.url for address in cluster.addresses.values()]
        flags = [f"--server={','.join(urls)}", "--cluster=benchmark", f"--import-namespace={PODS}"]
        flags += [f"--export-namespace={MACHINES}", "--export=machines-*"]
        with (
            ArtemisClient(urls, default_ttl_ms=3_600_000, policy=RetryPolicy(budget_s=60, read_timeout_s=30)) as client,
            closing(SyncProcess(plane.kubeconfig, flags, directory)) as sync,
        ):
            figures = measure(Run(plane, client, services, endpoints // services), sync, changes)
    if as_json:
        print(msgspec.json.encode(figures).decode())
    else:
        show(figures)
    if figures.changes_in_artemis_at_restart or figures.changes_in_kubernetes_at_restart:
        raise click.ClickException("the restart was visible to watchers")
