"""What Consul clients register, and the instance that the other protocols show for it.

There are no Consul agents. Each host that calls the agent API is treated as an agent with its own node, and ids are
unique only within that node. The stored types are defined in ``artemis.consul``.
"""

from __future__ import annotations

from typing import NamedTuple

from artemis.api.common.endpoints import parse_host
from artemis.checks.definitions import CheckDefinition
from artemis.common.text import url_host
from artemis.consul.model import url_of
from artemis.consul.registrations import (
    CHECK_PREFIX,
    STATUS_OF,
    CatalogNode,
    Check,
    Registration,
    Service,
    Status,
    decode,
)
from artemis.model import Instance
from artemis.traffic.weights import WEIGHT_MAX

__all__ = [
    "CHECK_PREFIX",
    "STATUS_OF",
    "CatalogNode",
    "Check",
    "CheckRequest",
    "Registration",
    "Service",
    "Status",
    "decode",
    "instance_of",
    "url_host_of",
]


class CheckRequest(NamedTuple):
    """A check for members to run, and the status with which it begins if it is new."""

    check: Check
    definition: CheckDefinition
    status: Status


def url_host_of(address: str) -> str | None:
    """An address as the host of a URL. None if it is neither a name nor an IP address."""
    host = parse_host(address)
    if host is None:
        name = parse_host(address.removesuffix("."))
        return f"{name[0]}." if name is not None and name[1] else None  # a fully qualified name keeps its dot
    return url_host(host[0])


def instance_of(registration: Registration, instance_id: str, region_id: str | None) -> Instance:
    """Derive the instance that the other protocols show for a service."""
    node, service = registration.node, registration.service
    assert service is not None
    address = service.address or node.address
    instance = Instance(
        region_id=region_id,
        service_id=service.name,
        instance_id=instance_id,
        machine_name=node.name,
        ip=address,
        port=service.port,
        status="up" if all(check.status != "critical" for check in registration.checks) else "down",
        metadata=_metadata(service),
    )
    return instance.replace(url=url_of(instance, url_host_of(address)))


def _metadata(service: Service) -> dict[str, str]:
    """Tags and weight as metadata: ``version=2`` becomes an entry, and other tags are joined with commas."""
    metadata = dict(tag.split("=", 1) for tag in service.tags if "=" in tag)
    if plain := [tag for tag in service.tags if "=" not in tag and "," not in tag]:
        metadata["tags"] = ",".join(plain)
    if service.weights[0] != 1:
        metadata["weight"] = str(min(service.weights[0], WEIGHT_MAX))
    return metadata | service.meta
