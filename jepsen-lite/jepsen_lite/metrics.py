"""Reads a node's ``/metrics`` (Prometheus text format 0.0.4) and its memory use from ``/proc``."""

from __future__ import annotations

import time
from pathlib import Path

from jepsen_lite.cluster import Cluster
from jepsen_lite.process import ClusterError

TIMEOUT_S = 30.0
"""Generous, because tests read the metrics of overloaded nodes on shared machines."""


def value_of(cluster: Cluster, node: str, name: str) -> float:
    """The metric ``name``, summed over its labels; 0 if it has no sample yet. Raises ``ClusterError``."""
    began = time.monotonic()
    text = cluster.text(node, "/metrics", TIMEOUT_S)
    if not text:
        took_s = time.monotonic() - began
        raise ClusterError(f"{node} sent no metrics after {took_s:.1f} s; running: {cluster.running()}")
    if f"# TYPE {name} " not in text:
        raise ClusterError(f"the metrics of {node} lack {name}: {text[:200]!r}")
    samples = (line.rpartition(" ") for line in text.splitlines() if not line.startswith("#"))
    return sum(float(value) for sample, _, value in samples if sample.partition("{")[0] == name)


def rss_bytes(pid: int) -> int:
    """Resident memory of a process."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) * 1024 for line in lines if line.startswith("VmRSS:"))
