"""Names and builds the Kubernetes Service for each exported Artemis service. No IO.

Characters that a name cannot have become ``-``, a leading digit gets ``svc-``, and the name is cut at 63 characters. If
two services map to one name, neither is exported, unless one has the Service already. A Service keeps its cluster IP
while it has no instances.
"""

from __future__ import annotations

import re
import shlex
from collections import Counter
from collections.abc import Iterable, Mapping, Set

from lightkube.models.core_v1 import ServicePort, ServiceSpec
from lightkube.models.meta_v1 import ObjectMeta
from lightkube.resources.core_v1 import Service
from msgspec.structs import replace

from artemis.api.programs.kubernetes.labels import (
    CLUSTER_LABEL,
    EXPORTED_AS,
    EXPORTED_FROM,
    MANAGER,
    SERVICE_MANAGER_LABEL,
    annotations_of,
    meta_of,
)
from artemis.api.programs.kubernetes.ownership import exported_from
from artemis.api.programs.kubernetes.settings import Settings
from artemis.api.programs.kubernetes.slices import PORT_NAME, Exported
from artemis.api.programs.kubernetes.status import Problem

NAME_CHARACTERS_MAX = 63
RESERVED_NAMES = re.compile("kubernetes(-service|-port-[0-9]+-tcp)?")
"""Service names that would override the environment variables by which pods find the API server.

The kubelet gives each pod variables named after the Services of its namespace, and these names would collide with
``KUBERNETES_SERVICE_HOST``, ``KUBERNETES_SERVICE_PORT`` and the like.
"""


def service_name(service_id: str) -> str:
    """Map a service id to a valid Service name. Different ids can get the same name."""
    name = re.sub("[^a-z0-9-]+", "-", service_id.lower()).strip("-")
    return (name if name[:1].isalpha() else f"svc-{name}")[:NAME_CHARACTERS_MAX].rstrip("-")


def assign_names(
    service_ids: Iterable[str], existing: Mapping[str, Service], settings: Settings
) -> tuple[dict[str, str], list[Problem]]:
    """Return the service id for each Service that should exist, by name, and the conflicts.

    ``service_ids`` are the services that have endpoints or a configured port. Any other service keeps an existing
    Service, and thus its cluster IP, for as long as an export rule matches it. If several services map to one name,
    only the one that already owns the Service is exported, if any.
    """
    holders = {name: exported_from(service, settings.cluster) for name, service in existing.items()}
    claims: dict[str, list[str]] = {}
    for service_id in sorted({*service_ids, *filter(None, holders.values())}):
        if (rule := settings.export_rule(service_id)) is not None:
            claims.setdefault(rule.name or service_name(service_id), []).append(service_id)
    names: dict[str, str] = {}
    problems = []
    for name, claimants in claims.items():
        is_foreign = name in existing and holders[name] is None
        is_reserved = RESERVED_NAMES.fullmatch(name) is not None
        for service_id in claimants:
            if not is_foreign and not is_reserved and (len(claimants) == 1 or holders.get(name) == service_id):
                names[name] = service_id
                continue
            if is_reserved:
                why = f"the name {name} is reserved, because pods would take this Service for the API server"
            elif is_foreign:
                why = f"Service {settings.export_namespace}/{name} exists, and this sync did not create it"
            else:
                why = f"{next(each for each in claimants if each != service_id)!r} also maps to the name {name}"
            advice = f"choose another name with --export {shlex.quote(f'{service_id}=NAME')}"
            problems.append(Problem("name-conflict", f"service {service_id!r} is not exported: {why}; {advice}"))
    return names, problems


def desired_service(
    name: str, service_id: str, exported: Exported, existing: Service | None, settings: Settings
) -> Service | None:
    """Return the Service as it should be, or None if no port is known for it.

    Clients depend on the Service's port, so an existing port changes only if the export rule names another. Fields that
    the sync does not set stay as they are. If the result has no ``uid`` although the Service exists, it must be deleted
    and created again.
    """
    spec = existing.spec if existing else None
    rule = settings.export_rule(service_id)
    present = next((port for port in (spec.ports if spec else None) or () if port.name == PORT_NAME), None)
    number = (rule.port if rule else None) or (present.port if present else _most_common_port(exported))
    if number is None:
        return None
    port = ServicePort(name=PORT_NAME, port=number, protocol="TCP")
    families = {group.family for group in exported.groups}
    if existing is None or spec is None:
        metadata = ObjectMeta(
            name=name,
            labels={SERVICE_MANAGER_LABEL: MANAGER, CLUSTER_LABEL: settings.cluster},
            annotations={EXPORTED_FROM: service_id, EXPORTED_AS: name},
        )
        return Service(metadata=metadata, spec=_with_families(ServiceSpec(ports=[port]), families))
    ports = spec.ports if present and (present.port, present.protocol) == (number, "TCP") else [port]
    desired = _with_families(replace(spec, ports=ports), families)
    if spec.ipFamilies and desired.ipFamilies and desired.ipFamilies[0] != spec.ipFamilies[0]:
        # Kubernetes cannot change the first IP family of a Service. Omit the uid, so that the caller recreates it.
        metadata = ObjectMeta(name=name, labels=meta_of(existing).labels, annotations=dict(annotations_of(existing)))
        return Service(metadata=metadata, spec=desired)
    return replace(existing, spec=desired)


def _with_families(spec: ServiceSpec, families: Set[str]) -> ServiceSpec:
    """Give a Service cluster IPs only for the address ``families`` that have endpoints.

    Connections to a cluster IP of another family would fail.
    """
    if not families:
        return spec
    if len(families) > 1 or (spec.ipFamilies and not families <= set(spec.ipFamilies)):
        # Go dual-stack first: the API server adds the missing family if the cluster supports it. Only then is it safe
        # to drop the current family.
        return replace(spec, ipFamilyPolicy="PreferDualStack")
    (family,) = families
    address = dict(zip(spec.ipFamilies or (), spec.clusterIPs or (), strict=False)).get(family)
    addresses = [address] if address else None
    return replace(spec, ipFamilyPolicy="SingleStack", ipFamilies=[family], clusterIP=address, clusterIPs=addresses)


def takes_our_endpoints(service: Service) -> bool:
    """Whether a Service that somebody has taken over still sends its traffic to the sync's slices, and only there."""
    spec = service.spec or ServiceSpec()
    has_port = any((port.name, port.protocol) == (PORT_NAME, "TCP") for port in spec.ports or ())
    return has_port and not spec.selector and spec.type != "ExternalName"


def _most_common_port(exported: Exported) -> int | None:
    counts = Counter[int]()
    for group, endpoints in exported.groups.items():
        counts[group.port] += len(endpoints)
    return min(counts, key=lambda port: (-counts[port], port), default=None)
