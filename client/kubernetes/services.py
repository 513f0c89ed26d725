"""Names the Service of each exported service, and builds it. No IO."""

from __future__ import annotations

import re
import shlex
from collections import Counter
from collections.abc import Iterable, Mapping

from lightkube.models.core_v1 import ServicePort, ServiceSpec
from lightkube.models.meta_v1 import ObjectMeta
from lightkube.resources.core_v1 import Service
from msgspec.structs import replace

from artemis.client.kubernetes.labels import (
    CLUSTER_LABEL,
    EXPORTED_AS,
    EXPORTED_FROM,
    MANAGER,
    SERVICE_MANAGER_LABEL,
    annotations_of,
    label_of,
    name_of,
)
from artemis.client.kubernetes.settings import Settings
from artemis.client.kubernetes.slices import PORT_NAME, Exported
from artemis.client.kubernetes.status import Problem

NAME_CHARACTERS_MAX = 63


def service_name(service_id: str) -> str:
    """Map a service id to a valid Service name. Different ids can get the same name."""
    name = re.sub("[^a-z0-9-]+", "-", service_id.lower()).strip("-")
    return (name if name[:1].isalpha() else f"svc-{name}")[:NAME_CHARACTERS_MAX].rstrip("-")


def exported_from(service: Service, cluster: str) -> str | None:
    """Return the service id for which the sync of ``cluster`` created ``service``, or None if it did not."""
    annotations = annotations_of(service)
    is_ours = (
        label_of(service, SERVICE_MANAGER_LABEL) == MANAGER
        and label_of(service, CLUSTER_LABEL) == cluster
        and annotations.get(EXPORTED_AS) == name_of(service)
    )
    return annotations.get(EXPORTED_FROM) if is_ours else None


def assign_names(
    service_ids: Iterable[str], existing: Mapping[str, Service], settings: Settings
) -> tuple[dict[str, str], list[Problem]]:
    """Return the service id for each Service that should exist, by name, and the conflicts.

    ``service_ids`` have endpoints. A service without any keeps its Service, and thus its cluster IP, for as long as the
    settings choose it. Of several services with one name none is exported, except one that has the Service already.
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
        for service_id in claimants:
            if not is_foreign and (len(claimants) == 1 or holders.get(name) == service_id):
                names[name] = service_id
                continue
            if is_foreign:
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

    Callers depend on its port, so that is chosen once, unless the settings name one. Fields that the sync does not set
    stay as they are.
    """
    spec = existing.spec if existing else None
    rule = settings.export_rule(service_id)
    present = next((port for port in (spec.ports if spec else None) or () if port.name == PORT_NAME), None)
    number = (rule.port if rule else None) or (present.port if present else _most_common_port(exported))
    if number is None:
        return None
    port = ServicePort(name=PORT_NAME, port=number, protocol="TCP")
    if existing is not None and spec is not None:
        ports = spec.ports if present and (present.port, present.protocol) == (number, "TCP") else [port]
        return replace(existing, spec=replace(spec, ports=ports, selector=None))
    metadata = ObjectMeta(
        name=name,
        labels={SERVICE_MANAGER_LABEL: MANAGER, CLUSTER_LABEL: settings.cluster},
        annotations={EXPORTED_FROM: service_id, EXPORTED_AS: name},
    )
    return Service(metadata=metadata, spec=ServiceSpec(ports=[port], ipFamilyPolicy="PreferDualStack"))


def _most_common_port(exported: Exported) -> int | None:
    counts = Counter[int]()
    for group, endpoints in exported.groups.items():
        counts[group.port] += len(endpoints)
    return min(counts, key=lambda port: (-counts[port], port), default=None)
