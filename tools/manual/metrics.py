"""The reference of a node's metrics, from the ``# HELP`` lines that a real node serves."""

from __future__ import annotations

import re
import tempfile
from collections.abc import Iterator
from pathlib import Path

import httpx

from jepsen_lite.cluster import free_ports
from tools.local_cluster import LocalCluster
from tools.manual.markup import definition, escaped, indexed

FAMILY = re.compile(r"^# HELP (\w+) (.*)\n# TYPE \w+ (\w+)", re.MULTILINE)


def scrape() -> str:
    """Start a node on loopback with its optional listeners, and return its ``/metrics``."""
    dns, xds = free_ports(2)
    with tempfile.TemporaryDirectory() as directory:
        flags = [
            f"--dns-listen=127.0.0.1:{dns}",
            f"--xds-listen=127.0.0.1:{xds}",
            "--check-networks=127.0.0.1",
            f"--backup-dir={directory}/backups",
        ]
        with LocalCluster(Path(directory), size=1, arguments=flags) as cluster:
            return httpx.get(f"{cluster.urls['n1']}/metrics", timeout=30, trust_env=False).raise_for_status().text


def render() -> Iterator[str]:
    """Yield the blocks of the page."""
    for name, text, kind in sorted(FAMILY.findall(scrape())):
        yield indexed(name)
        yield definition(f"`{name}` ({kind})", escaped(text))
