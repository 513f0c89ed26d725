"""Real processes of the programs that mirror another system, for tests and benchmarks."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path

import httpx
from prometheus_client.parser import text_string_to_metric_families

from jepsen_lite.cluster import HOST, free_ports
from jepsen_lite.process import NodeProcess
from jepsen_lite.reaper import Reaper

PROGRAM = Path(sys.executable).with_name("artemis-kubernetes")
READY_S = 120.0


class MirrorProcess(NodeProcess):
    """The Kubernetes sync or the bridge, with its probes on a free port."""

    def __init__(self, name: str, command: Sequence[str], directory: Path) -> None:
        (port,) = free_ports(1)
        self._http = httpx.Client(base_url=f"http://{HOST}:{port}", verify=False, timeout=30, trust_env=False)
        super().__init__(name, [*command, f"--probe-listen={HOST}:{port}"], directory / f"{name}-{port}.log", {})

    def start_ready(self, reaper: Reaper) -> None:
        """Start it, and wait until it has completed its first pass."""
        self.start(reaper)
        self.wait_until(self.is_ready, "is ready", READY_S)

    def close(self) -> None:
        self.strike()
        self.reap()
        self._http.close()

    def get(self, path: str) -> httpx.Response:
        """Request a probe path. While the port is closed, the status is 503 and the body is empty."""
        try:
            return self._http.get(path)
        except httpx.TransportError:
            return httpx.Response(503)

    def is_ready(self) -> bool:
        return self.get("/readyz").is_success

    def metric(self, name: str, **labels: str) -> float:
        """Return the sum of the samples of ``name`` that have these labels."""
        families = text_string_to_metric_families(self.get("/metrics").text)
        samples = (sample for family in families for sample in family.samples if sample.name == name)
        return sum(sample.value for sample in samples if labels.items() <= sample.labels.items())


class SyncProcess(MirrorProcess):
    """``artemis-kubernetes``. It always gets a kubeconfig, so it never finds another cluster."""

    def __init__(self, kubeconfig: Path, flags: Sequence[str], directory: Path) -> None:
        super().__init__("sync", [str(PROGRAM), f"--kubeconfig={kubeconfig}", *flags], directory)
