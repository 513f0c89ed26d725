"""The reference of a node's metrics, from the ``# HELP`` lines that a real node serves."""

from __future__ import annotations

import re
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import httpx
from prometheus_client.parser import text_string_to_metric_families

from artemis.api.common.instance_states import State
from artemis.api.protocols.views import service_metrics
from artemis.api.service.reports.service_health import HealthPage, ServiceHealth
from jepsen_lite.cluster import free_ports
from tools.local_cluster import LocalCluster
from tools.manual.markup import definition, escaped

FAMILY = re.compile(r"^# HELP (\w+) (.*)\n# TYPE \w+ (\w+)", re.MULTILINE)
PATHS = {"Node": "/metrics", "Services": "/metrics/services"}
NODE = Path(__file__).with_name("node_with_labels.py")

Labels = dict[str, list[str]]
"""The labels of each metric, by its name without ``_total``."""


def scrape() -> tuple[dict[str, str], Labels]:
    """Start a node on loopback with its optional listeners and a team.

    Return the response for each of ``PATHS``, and the labels that the node has declared.
    """
    dns, xds = free_ports(2)
    with tempfile.TemporaryDirectory() as directory:
        flags = [
            f"--dns-listen=127.0.0.1:{dns}",
            f"--xds-listen=127.0.0.1:{xds}",
            "--check-networks=127.0.0.1",
            f"--backup-dir={directory}/backups",
        ]
        declared = Path(directory, "labels")
        command = [sys.executable, "-P", str(NODE), str(declared)]
        with (
            LocalCluster(Path(directory), size=1, command=command, arguments=flags) as cluster,
            httpx.Client(base_url=cluster.urls["n1"], timeout=30, trust_env=False) as http,
        ):
            cluster.manage("/api/teams/set", {"name": "shop", "services": ["shop-"], "share": "10%"})
            query = {"/metrics/services": {"required": "shop-cart"}}
            responses = {
                path: http.get(path, params=query.get(path)).raise_for_status().text for path in PATHS.values()
            }
        lines = declared.read_text("utf-8").splitlines()
    return responses, {name: labels for name, *labels in map(str.split, lines)}


def sampled_labels(response: str) -> Labels:
    """The labels of the metrics that have samples in a scrape, apart from the bounds of a histogram's buckets."""
    families = text_string_to_metric_families(response)
    return {
        each.name: [label for label in each.samples[0].labels if label != "le"] for each in families if each.samples
    }


def troubled_service() -> str:
    """The series of a service in every state at once, which on a real node would take another region and an expiry."""
    service = ServiceHealth("orders", (1,) * len(State), failover=1, is_lost=True, is_interrupted=True)
    return b"".join(service_metrics.encode_page(HealthPage([service], 0), 0)).decode()


def _term(name: str, kind: str, labels: Labels) -> str:
    known = labels[name.removesuffix("_total") if kind == "counter" else name]
    return f"`{name}` ({kind}{'; by ' if known else ''}{', '.join(f'`{label}`' for label in known)})"


def render() -> Iterator[str]:
    """Yield the blocks of the page. Raises ``KeyError`` for a metric with neither declared labels nor a sample."""
    responses, labels = scrape()
    for response in (*responses.values(), troubled_service()):
        labels = sampled_labels(response) | labels
    for title, path in PATHS.items():
        yield f"## {title}"
        yield f"`GET {path}` returns:"
        families = sorted(FAMILY.findall(responses[path]))
        yield "\n".join(definition(_term(name, kind, labels), escaped(text)) for name, text, kind in families)
