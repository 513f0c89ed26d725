"""Turns the instances of a service into EndpointSlices, with as few writes as possible. No IO."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from ipaddress import IPv6Address, ip_address
from itertools import islice
from typing import NamedTuple

from lightkube.models.discovery_v1 import Endpoint, EndpointConditions, EndpointPort
from lightkube.models.meta_v1 import ObjectMeta, OwnerReference
from lightkube.resources.core_v1 import Service
from lightkube.resources.discovery_v1 import EndpointSlice
from msgspec.structs import replace

from artemis.api.common.endpoints import endpoint_of
from artemis.api.programs.kubernetes.instances import is_from
from artemis.api.programs.kubernetes.labels import (
    CLUSTER_LABEL,
    MANAGER,
    SERVICE_NAME_LABEL,
    SLICE_MANAGER_LABEL,
    meta_of,
    name_of,
)
from artemis.api.programs.kubernetes.status import Problem, Reason, left_out_problems
from artemis.model import Instance

SLICE_SIZE = 100
"""Maximum endpoints per slice, as in the slices that Kubernetes writes.

The API accepts 1,000, but every change sends the whole slice to all Kubernetes nodes.
"""
PORT_NAME = "default"
"""The port name in both the Service and its slices. Kubernetes matches their ports by name."""

_WHY: dict[Reason, str] = {
    "unusable-address": "its address is missing, a host name, or loopback, link-local, multicast or unspecified",
    "no-port": "it has no port",
}


class Group(NamedTuple):
    """What all endpoints of one slice have in common."""

    family: str
    port: int


class Exported(NamedTuple):
    """The endpoints of one service, by group and address, and what was left out."""

    groups: dict[Group, dict[str, Endpoint]]
    problems: list[Problem]


class SliceWrites(NamedTuple):
    """The writes that bring the slices of a Service up to date.

    No endpoint moves between slices, so the writes can run in any order.
    """

    create: list[EndpointSlice]
    update: list[EndpointSlice]
    delete: list[EndpointSlice]


def slice_labels(cluster: str) -> dict[str, str]:
    """Return the labels that mark a slice as written by the sync of ``cluster``."""
    return {SLICE_MANAGER_LABEL: MANAGER, CLUSTER_LABEL: cluster}


def endpoints_of(service_id: str, ready: Iterable[Instance], not_ready: Iterable[Instance], cluster: str) -> Exported:
    """Map instances to endpoints. Instances that were imported from ``cluster`` are ignored."""
    groups: dict[Group, dict[str, Endpoint]] = {}
    skipped: dict[Reason, list[str]] = {}
    candidates = [*((each, False) for each in not_ready), *((each, True) for each in ready)]
    # Of several instances at one address, the last wins. Sorting prefers a ready instance, and makes the result
    # independent of the input order.
    for instance, is_ready in sorted(candidates, key=lambda pair: (pair[1], pair[0].zone_id or "")):
        if is_from(instance, cluster):
            continue
        host, _, port, _ = endpoint_of(instance) or ("", False, 0, "http")
        address = usable_address(host)
        if address is None or not port:
            skipped.setdefault("no-port" if address else "unusable-address", []).append(instance.instance_id)
            continue
        conditions = EndpointConditions(ready=is_ready, serving=is_ready, terminating=False)
        endpoint = Endpoint(addresses=[address], conditions=conditions, zone=instance.zone_id or None)
        groups.setdefault(Group("IPv6" if ":" in address else "IPv4", port), {})[address] = endpoint
    return Exported(groups, left_out_problems(f"service {service_id!r}", skipped, _WHY))


def usable_address(host: str) -> str | None:
    """Return ``host`` in the canonical form that Kubernetes requires, or None if it would reject the whole slice."""
    try:
        address = ip_address(host)
    except ValueError:
        return None
    if isinstance(address, IPv6Address) and address.ipv4_mapped is not None:
        address = address.ipv4_mapped
    if address.is_loopback or address.is_link_local or address.is_multicast or address.is_unspecified:
        return None
    return str(address)


def plan_slices(
    service: Service, existing: Sequence[EndpointSlice], groups: Mapping[Group, Mapping[str, Endpoint]], cluster: str
) -> SliceWrites:
    """Compare the sync's slices of ``service`` with ``groups``. An endpoint stays in the slice that it is in."""
    writes = SliceWrites([], [], [])
    unassigned = {group: dict(sorted(endpoints.items())) for group, endpoints in groups.items()}
    kept: list[tuple[EndpointSlice, dict[str, Endpoint], list[Endpoint]]] = []
    for each in existing:
        group = _group_of(each, service)
        pool = unassigned.get(group, {}) if group else {}
        addresses = [address for endpoint in each.endpoints or () for address in endpoint.addresses[:1]]
        kept.append((each, pool, [pool.pop(address) for address in addresses[:SLICE_SIZE] if address in pool]))
    for each, pool, endpoints in kept:
        endpoints += _take(pool, SLICE_SIZE - len(endpoints))
        if not endpoints:
            writes.delete.append(each)
        elif endpoints != each.endpoints:
            writes.update.append(replace(each, endpoints=endpoints))
    for group, pool in sorted(unassigned.items()):
        while pool:
            writes.create.append(_new_slice(service, group, _take(pool, SLICE_SIZE), cluster))
    return writes


def _take(pool: dict[str, Endpoint], count: int) -> list[Endpoint]:
    return [pool.pop(address) for address in list(islice(pool, count))]


def _ports(port: int) -> list[EndpointPort]:
    return [EndpointPort(name=PORT_NAME, port=port, protocol="TCP")]


def _group_of(resource: EndpointSlice, service: Service) -> Group | None:
    """Return None if the slice belongs to an earlier Service of this name, or if its ports were edited."""
    owners = [owner.uid for owner in meta_of(resource).ownerReferences or ()]
    port = (resource.ports[0].port or 0) if resource.ports else 0
    is_intact = owners == [meta_of(service).uid] and resource.ports == _ports(port)
    return Group(resource.addressType, port) if is_intact else None


def _new_slice(service: Service, group: Group, endpoints: list[Endpoint], cluster: str) -> EndpointSlice:
    name = name_of(service)
    metadata = ObjectMeta(
        # The server completes the name, so it cannot collide with somebody else's slice.
        generateName=f"{name[:45]}-{group.family.lower()}-{group.port}-",
        labels={**slice_labels(cluster), SERVICE_NAME_LABEL: name},
        ownerReferences=[OwnerReference(apiVersion="v1", kind="Service", name=name, uid=meta_of(service).uid or "")],
    )
    return EndpointSlice(metadata=metadata, addressType=group.family, endpoints=endpoints, ports=_ports(group.port))
