"""The reference of a node's metrics, from the ``# HELP`` lines that a real node serves."""

from __future__ import annotations

import re
import tempfile
from collections.abc import Iterator
from pathlib import Path

import httpx

from tools.local_cluster import LocalCluster, free_ports
from tools.manual.markup import definition, escaped, indexed

FAMILY = re.compile(r"^# HELP (\w+) (.*)\n# TYPE \w+ (\w+)", re.MULTILINE)


def scrape() -> str:
    """Start a node on loopback with its optional listeners, and return its ``/metrics``."""
    http, raft, dns, xds = free_ports(4)
    with tempfile.TemporaryDirectory() as directory:
        cluster = LocalCluster(Path(directory), [http], [raft])
        try:
            cluster.start_all(
                f"--dns-listen=127.0.0.1:{dns}",
                f"--xds-listen=127.0.0.1:{xds}",
                "--check-networks=127.0.0.1",
                f"--backup-dir={directory}/backups",
            )
            cluster.wait_ready(["n1"])
            return httpx.get(f"http://127.0.0.1:{http}/metrics", timeout=30, trust_env=False).raise_for_status().text
        finally:
            cluster.stop()


def render() -> Iterator[str]:
    """Yield the blocks of the page."""
    for name, text, kind in sorted(FAMILY.findall(scrape())):
        yield indexed(name)
        yield definition(f"`{name}` ({kind})", escaped(text))
