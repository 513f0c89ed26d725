"""Decides which Services the sync may change. No IO."""

from __future__ import annotations

import msgspec
from lightkube.models.meta_v1 import ManagedFieldsEntry
from lightkube.resources.core_v1 import Service

from artemis.api.programs.kubernetes.labels import (
    CLUSTER_LABEL,
    EXPORTED_AS,
    EXPORTED_FROM,
    MANAGER,
    SERVICE_MANAGER_LABEL,
    Resource,
    annotations_of,
    label_of,
    meta_of,
    name_of,
)

LAST_APPLIED = "kubectl.kubernetes.io/last-applied-configuration"


class _Applied(msgspec.Struct):
    spec: dict[str, msgspec.Raw] | None = None


def exported_from(service: Service, cluster: str) -> str | None:
    """Return the service id for which the sync of ``cluster`` created ``service``, or None if it did not."""
    annotations = annotations_of(service)
    is_ours = (
        label_of(service, SERVICE_MANAGER_LABEL) == MANAGER
        and label_of(service, CLUSTER_LABEL) == cluster
        and annotations.get(EXPORTED_AS) == name_of(service)
    )
    return annotations.get(EXPORTED_FROM) if is_ours else None


def takeover_of(service: Service) -> str | None:
    """Describe the evidence that somebody else now manages a Service that the sync created, or return None.

    The sync's labels prove nothing, because ``kubectl apply`` leaves them in place. Foreign labels and annotations do
    not count as a takeover, because controllers add them to every Service.
    """
    if service.spec is not None and service.spec.selector:
        return "it has a selector"
    if managers := foreign_managers(service):
        return f"{managers[0].manager!r} has changed its spec"
    if owners := meta_of(service).ownerReferences:
        return f"{owners[0].kind} {owners[0].name} owns it"
    # A client-side apply leaves no ``managedFields`` entry for values that it does not change, so check its annotation.
    try:
        is_applied = msgspec.json.decode(annotations_of(service).get(LAST_APPLIED, "{}"), type=_Applied).spec
    except (msgspec.DecodeError, RecursionError):
        is_applied = None
    return "kubectl has applied a spec to it" if is_applied else None


def foreign_managers(resource: Resource) -> list[ManagedFieldsEntry]:
    """Return the ``managedFields`` of others who have set a part of the spec of an exported Service."""
    if label_of(resource, SERVICE_MANAGER_LABEL) != MANAGER:
        return []
    entries = meta_of(resource).managedFields or ()
    return [each for each in entries if each.manager != MANAGER and (each.fieldsV1 or {}).get("f:spec")]
