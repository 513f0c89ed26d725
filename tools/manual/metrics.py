"""The reference of a node's metrics, from the ``# HELP`` lines that a real node serves."""

from __future__ import annotations

import re
import tempfile
from collections.abc import Iterator
from pathlib import Path

import httpx

from jepsen_lite.cluster import free_ports
from tools.local_cluster import LocalCluster
from tools.manual.markup import definition, escaped

FAMILY = re.compile(r"^# HELP (\w+) (.*)\n# TYPE \w+ (\w+)", re.MULTILINE)
PATHS = {"Node": "/metrics", "Services": "/metrics/services"}


def scrape() -> dict[str, str]:
    """Start a node on loopback with its optional listeners and a team. Return the response for each of ``PATHS``."""
    dns, xds = free_ports(2)
    with tempfile.TemporaryDirectory() as directory:
        flags = [
            f"--dns-listen=127.0.0.1:{dns}",
            f"--xds-listen=127.0.0.1:{xds}",
            "--check-networks=127.0.0.1",
            f"--backup-dir={directory}/backups",
        ]
        with (
            LocalCluster(Path(directory), size=1, arguments=flags) as cluster,
            httpx.Client(base_url=cluster.urls["n1"], timeout=30, trust_env=False) as http,
        ):
            cluster.manage("/api/teams/set", {"name": "shop", "services": ["shop-"]})
            return {path: http.get(path).raise_for_status().text for path in PATHS.values()}


def render() -> Iterator[str]:
    """Yield the blocks of the page."""
    responses = scrape()
    for title, path in PATHS.items():
        yield f"## {title}"
        yield f"`GET {path}` returns:"
        families = sorted(FAMILY.findall(responses[path]))
        yield "\n".join(definition(f"`{name}` ({kind})", escaped(text)) for name, text, kind in families)
