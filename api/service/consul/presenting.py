"""Presents the instances of other protocols as Consul services."""

from __future__ import annotations

from uuid import NAMESPACE_DNS, uuid5

from artemis.api.common.instance_states import State
from artemis.api.service.discovery.routing import EMPTY_TABLE
from artemis.consul.registrations import CHECK_PREFIX, CatalogNode, Check, Registration, Service, consul_id
from artemis.model import Record, is_serving


def describe(record: Record) -> Registration | None:
    """Present an instance that has no Consul registration. None if it has no usable host."""
    # An empty routing table suffices, because neither pull-outs nor route rules affect the fields used here.
    endpoint = EMPTY_TABLE.endpoint(record)
    if endpoint is None:
        return None
    instance = endpoint.instance
    service = Service(
        id=consul_id(instance),
        name=instance.service_id,
        tags=tuple(endpoint.tags),
        address=endpoint.host,
        port=endpoint.port,
        # Spring Cloud Consul calls an instance with https only if it has this entry.
        meta={"secure": "true", **endpoint.metadata} if endpoint.scheme == "https" else endpoint.metadata,
        weights=(endpoint.weight, 1),
    )
    status = "passing" if is_serving(instance) else "critical"
    output = f"status: {instance.status or State.UP}"
    lease = Check(CHECK_PREFIX + service.id, "Status" if record.permanent else "Lease", "", "ttl", status, output)
    name = instance.machine_name or endpoint.host
    node = CatalogNode(name, endpoint.host, str(uuid5(NAMESPACE_DNS, name)))
    # Every instance needs a check, because Traefik detects added and removed instances only from the list of checks.
    has_other_check = record.source == "own" and record.health is not None and bool(record.health.checks)
    is_redundant = record.permanent and status == "passing" and has_other_check
    return Registration(node, service, () if is_redundant else (lease,))
