"""The labels, annotations and metadata keys by which the sync recognizes its own work."""

from __future__ import annotations

from collections.abc import Mapping

from lightkube.models.meta_v1 import ObjectMeta
from lightkube.resources.core_v1 import Service
from lightkube.resources.discovery_v1 import EndpointSlice

from artemis.model import Instance

MANAGER = "artemis-kubernetes"

SERVICE_MANAGER_LABEL = "app.kubernetes.io/managed-by"
SLICE_MANAGER_LABEL = "endpointslice.kubernetes.io/managed-by"
SERVICE_NAME_LABEL = "kubernetes.io/service-name"
CLUSTER_LABEL = "artemis/cluster"

EXPORTED_FROM = "artemis/exported-from"
"""Annotation of an exported Service: the service id in Artemis."""
EXPORTED_AS = "artemis/exported-as"
"""Annotation of an exported Service: its own name. Lets the sync ignore a copy that was saved under another name."""

SOURCE_KEY = "source"
CLUSTER_KEY = "kubernetes_cluster"
NAMESPACE_KEY = "kubernetes_namespace"
SERVICE_KEY = "kubernetes_service"
POD_KEY = "kubernetes_pod"
RESERVED_KEYS = (SOURCE_KEY, CLUSTER_KEY, NAMESPACE_KEY, SERVICE_KEY, POD_KEY)

Resource = Service | EndpointSlice


def meta_of(resource: Resource) -> ObjectMeta:
    """Return the metadata, which the library's types declare optional."""
    return resource.metadata or ObjectMeta()


def name_of(resource: Resource) -> str:
    return meta_of(resource).name or ""


def label_of(resource: Resource, label: str) -> str:
    """Return the value of a label, or an empty string."""
    labels: Mapping[str, str] = meta_of(resource).labels or {}
    return labels.get(label, "")


def annotations_of(resource: Resource) -> Mapping[str, str]:
    return meta_of(resource).annotations or {}


def entry_of(instance: Instance, key: str) -> str:
    """Return the value of a metadata entry, or an empty string."""
    return (instance.metadata or {}).get(key) or ""
