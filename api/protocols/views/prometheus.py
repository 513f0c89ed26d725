"""Prometheus HTTP service discovery (``http_sd_configs``).

The response has one target group per instance. Labels that start with ``__meta_`` exist only during relabeling, so many
of them cost nothing. ``job`` and ``instance`` are left to the user.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from urllib.parse import urlsplit

import orjson

from artemis.api.common.endpoints import PORT_MAX, address_of
from artemis.api.common.instance_states import State
from artemis.api.common.text import whole_number
from artemis.api.protocols.common.targets import JSON_LINE, SEPARATOR
from artemis.api.protocols.common.views import View
from artemis.api.service.discovery.routing import Endpoint
from artemis.model import Member, canonical
from artemis.traffic.weights import NO_RULE

_META = "__meta_artemis_"
_NO_LABEL = re.compile(r"[^a-zA-Z0-9_]")


def line(endpoint: Endpoint) -> bytes:
    """Encode the target group of one instance. The metadata entries ``prometheus.port`` and ``prometheus.path``
    override where its metrics are scraped."""
    instance, metadata = endpoint.instance, endpoint.metadata
    labels = _labels(
        service=instance.service_id,
        instance_id=instance.instance_id,
        region=instance.region_id,
        zone=instance.zone_id,
        group=instance.group_id,
        machine=instance.machine_name,
        status=_status(endpoint),
        protocol=instance.protocol,
        url=instance.url,
        imported_from=endpoint.record.imported_from,
    )
    for key, value in sorted(metadata.items()):
        labels.setdefault(f"{_META}metadata_{_NO_LABEL.sub('_', key)}", value)
    port = whole_number(metadata.get("prometheus.port", "")) or 0
    address = address_of(endpoint.host, port if 0 < port <= PORT_MAX else endpoint.port)
    return _group(address, labels, endpoint.scheme, metadata.get("prometheus.path"))


VIEW = View("prometheus", line, default_rule=NO_RULE)
"""No route rule applies by default, so that a canary instance is scraped even while it gets no traffic."""


def members(found: Iterable[Member]) -> bytes:
    """Encode the members of the cluster as target groups."""
    groups: list[bytes] = []
    for member in found:
        url = urlsplit(member.url)
        port = url.port or (443 if url.scheme == "https" else 80)
        labels = _labels(node=member.node_id, region=member.region_id, zone=member.zone_id)
        path = f"{url.path}/metrics" if url.path else None
        groups.append(_group(address_of(url.hostname or "", port), labels, url.scheme, path))
    return b"[%b]" % b"".join(groups).removesuffix(SEPARATOR)


def _status(endpoint: Endpoint) -> str:
    """``pulled-out`` for a drained instance, ``failing`` while a check hides it, or else its registered status."""
    if endpoint.state.is_listed:
        return canonical(endpoint.instance.status) or State.UP.value
    return (State.FAILING if endpoint.state.fails_check else State.PULLED_OUT).value


def _labels(**values: str | None) -> dict[str, str]:
    return {_META + name: value for name, value in values.items() if value}


def _group(address: str, labels: dict[str, str], scheme: str, path: str | None) -> bytes:
    if scheme == "https":
        labels["__scheme__"] = scheme
    if path:
        labels["__metrics_path__"] = path if path.startswith("/") else f"/{path}"
    return JSON_LINE % orjson.dumps({"targets": [address], "labels": labels})
