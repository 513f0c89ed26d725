"""Turns the EndpointSlices of a Service into instances. No IO.

An instance id is ``CLUSTER:NAMESPACE:POD:PORT``, with the port's name if it has one, and the address if there is no
pod. An instance is up if its endpoint is ready, serving and not terminating, so a failed pod is down even with
``publishNotReadyAddresses``.

The id of a load balancer's instance ends in ``:load-balancer``. ``zone_id`` and ``machine_name`` are the endpoint's
zone and node, and ``protocol`` is the port's ``appProtocol``.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from lightkube.models.discovery_v1 import Endpoint
from lightkube.resources.discovery_v1 import EndpointSlice

from artemis.api.common.endpoints import address_of
from artemis.api.programs.kubernetes.labels import (
    CLUSTER_KEY,
    MANAGER,
    NAMESPACE_KEY,
    POD_KEY,
    SERVICE_KEY,
    SLICE_MANAGER_LABEL,
    SOURCE_KEY,
    entry_of,
    label_of,
)
from artemis.api.programs.kubernetes.selection import ImportSpec
from artemis.api.programs.kubernetes.settings import Settings
from artemis.api.programs.kubernetes.status import Problem, Reason, left_out_problems
from artemis.model import Instance, InstanceKey

_LOAD_BALANCER_SUFFIX = ":load-balancer"
_PORT_SUFFIX = ":port="
"""Distinguishes instances with the same id. It cannot collide with a pod or port name, which never contains ``=``."""
_TLS_PROTOCOLS = ("https", "kubernetes.io/wss")


class Imported(NamedTuple):
    """The instances of one Service, and what was left out."""

    instances: list[Instance]
    """Several may have the same id, until ``assign_ids`` tells them apart."""
    problems: list[Problem]


def id_prefix(cluster: str) -> str:
    """Return the beginning of the id of every instance that is imported from ``cluster``."""
    return f"{cluster}:"


def is_from(instance: Instance, cluster: str) -> bool:
    """Whether a sync has imported ``instance`` from ``cluster``."""
    return entry_of(instance, CLUSTER_KEY) == cluster and instance.instance_id.startswith(id_prefix(cluster))


def instances_of(spec: ImportSpec, slices: Sequence[EndpointSlice], settings: Settings) -> Imported:
    """Return an instance for each endpoint of ``slices``, or for each address of the load balancer."""
    if spec.load_balancer is not None:
        return _load_balancer_instances(spec, slices, settings)
    found: list[Instance] = []
    skipped: dict[Reason, list[str]] = {}
    other_family: list[str] = []
    for each, endpoint in _endpoints(slices):
        # The slice has the pod's port, which may differ between the pods of one Service.
        port = next((port.port for port in each.ports or () if (port.name or "") == (spec.port.name or "")), None)
        address = endpoint.addresses[0]
        if each.addressType != settings.family:
            other_family.append(address)
        elif not port:
            skipped.setdefault("no-port", []).append(address)
        else:
            found.append(_instance(spec, settings, address, port, _is_ready(endpoint), endpoint))
    if other_family and not found and not skipped:  # otherwise these are the second addresses of a dual-stack Service
        skipped["address-family"] = other_family
    why: dict[Reason, str] = {
        "no-port": f"the endpoint has no port {spec.port.name or spec.port.port!r}",
        "address-family": f"--address-family is {settings.family}",
    }
    return Imported(found, left_out_problems(str(spec.ref), skipped, why))


def assign_ids(found: Iterable[Instance], registered: Mapping[InstanceKey, Instance]) -> dict[InstanceKey, Instance]:
    """Return one instance per id and destination (address, port and protocol) in ``found``.

    If several destinations share an id, all but one get a suffix.

    An id consists of a pod and a port name, and one port name can map to several port numbers. A ``registered``
    instance keeps its id, because pull-outs (drains) and route rules refer to that id.
    """
    candidates: dict[InstanceKey, list[Instance]] = {}
    for instance in found:
        candidates.setdefault(instance.key, []).append(instance)
    with_suffix: dict[InstanceKey, list[Instance]] = {}
    for key, instance in registered.items():
        if _PORT_SUFFIX in key.instance_id:
            with_suffix.setdefault(_without_suffix(instance).key, []).append(instance)
    assigned: dict[InstanceKey, Instance] = {}
    for key, group in candidates.items():
        if len(group) == 1 and key not in with_suffix:
            assigned[key] = group[0]
            continue
        holders = [*with_suffix.get(key, ()), *([registered[key]] if key in registered else [])]
        assigned |= {each.key: each for each in _tell_apart(group, holders)}
    return assigned


def _tell_apart(group: Sequence[Instance], holders: Sequence[Instance]) -> Iterator[Instance]:
    """Yield one instance, with a unique id, for each destination in ``group``, whose instances all have the same id.

    ``holders`` are the instances that are registered under that id now, with or without a suffix.
    """
    # A pod is listed twice while it moves between slices, or while its successor starts. The ready entry wins.
    ordered = sorted(group, key=lambda each: (each.status == "up", each.url))
    distinct = {_destination(each): each for each in ordered}
    ready_ports = {each.port for each in distinct.values() if each.status == "up"}
    distinct = {key: each for key, each in distinct.items() if each.status == "up" or each.port not in ready_ports}
    ids = {_destination(each): each.instance_id for each in holders if _destination(each) in distinct}
    for destination, instance in reversed(distinct.items()):
        if destination not in ids:
            with_port = f"{instance.instance_id}{_PORT_SUFFIX}{instance.port}"
            choices = (instance.instance_id, with_port, f"{with_port}-{destination[0]}-{destination[2]}")
            ids[destination] = next(each for each in choices if each not in ids.values())
        yield instance.replace(instance_id=ids[destination])


def _destination(instance: Instance) -> tuple[str | None, int, str]:
    scheme = (instance.url or "").partition(":")[0]
    return instance.ip, instance.port, "tcp" if scheme in ("http", "https") else scheme


def _without_suffix(instance: Instance) -> Instance:
    return instance.replace(instance_id=instance.instance_id.partition(_PORT_SUFFIX)[0])


def retained(instances: Iterable[Instance], slices: Sequence[EndpointSlice]) -> list[Instance]:
    """Return what remains of the instances of a Service that can no longer be imported.

    A mistyped annotation must not take a service down, so each instance stays registered while its endpoint exists, and
    follows that endpoint's readiness.
    """
    ready: dict[tuple[str, str], bool] = {}
    for _, endpoint in _endpoints(slices):
        pod_address = (_pod_of(endpoint), endpoint.addresses[0])
        ready[pod_address] = ready.get(pod_address, False) or _is_ready(endpoint)
    kept = []
    for instance in map(_without_suffix, instances):
        pod_address = (entry_of(instance, POD_KEY), instance.ip or "")
        if pod_address in ready:
            kept.append(instance.replace(status=_status(ready[pod_address])))
        elif not pod_address[0] and instance.instance_id.endswith(_LOAD_BALANCER_SUFFIX):
            kept.append(instance.replace(status=_status(any(ready.values()))))
    return kept


def _load_balancer_instances(spec: ImportSpec, slices: Sequence[EndpointSlice], settings: Settings) -> Imported:
    is_ready = any(_is_ready(endpoint) for _, endpoint in _endpoints(slices))
    hosts = [host for host in spec.load_balancer or () if _family_of(host) in (None, settings.family)]
    if not hosts:
        return Imported([], [Problem("no-address", f"{spec.ref}: its load balancer has no {settings.family} address")])
    found = [_instance(spec, settings, host, spec.port.port, is_ready, None) for host in hosts]
    return Imported(found, [])


def _family_of(host: str) -> str | None:
    """Return the address family, or None for a host name."""
    if ":" in host:
        return "IPv6"
    return "IPv4" if host.replace(".", "").isdecimal() else None


def _endpoints(slices: Iterable[EndpointSlice]) -> Iterator[tuple[EndpointSlice, Endpoint]]:
    for each in slices:
        if label_of(each, SLICE_MANAGER_LABEL) != MANAGER:  # what was exported is never imported
            yield from ((each, endpoint) for endpoint in each.endpoints or () if endpoint.addresses)


def _is_ready(endpoint: Endpoint) -> bool:
    conditions = endpoint.conditions
    if conditions is None:
        return True
    # With publishNotReadyAddresses every endpoint is ready, and only ``serving`` follows the pod.
    return conditions.ready is not False and conditions.serving is not False and not conditions.terminating


def _status(is_ready: bool) -> str:
    return "up" if is_ready else "down"


def _pod_of(endpoint: Endpoint | None) -> str:
    return (endpoint.targetRef.name or "") if endpoint and endpoint.targetRef else ""


def _scheme(spec: ImportSpec) -> str:
    port = spec.port
    if port.protocol not in (None, "TCP"):
        return port.protocol.lower()
    protocol = port.appProtocol or (port.name or "").partition("-")[0]
    return "https" if protocol.lower() in _TLS_PROTOCOLS else "http"


def _instance(
    spec: ImportSpec, settings: Settings, host: str, port: int, is_ready: bool, endpoint: Endpoint | None
) -> Instance:
    """Build the instance of ``endpoint``, or of a load balancer if that is None."""
    namespace, pod = spec.ref.namespace, _pod_of(endpoint)
    suffix = "" if endpoint else _LOAD_BALANCER_SUFFIX
    origin = {SOURCE_KEY: "kubernetes", CLUSTER_KEY: settings.cluster, NAMESPACE_KEY: namespace}
    return Instance(
        service_id=spec.service_id,
        instance_id=f"{id_prefix(settings.cluster)}{namespace}:{pod or host}:{spec.port.name or port}{suffix}",
        region_id=settings.region,
        zone_id=(endpoint.zone or None) if endpoint else None,
        machine_name=endpoint.nodeName if endpoint else None,
        ip=host,
        port=port,
        protocol=spec.port.appProtocol,
        url=f"{_scheme(spec)}://{address_of(host, port)}/",
        status=_status(is_ready),
        metadata={**spec.metadata, **origin, SERVICE_KEY: spec.ref.name, **({POD_KEY: pod} if pod else {})},
    )
