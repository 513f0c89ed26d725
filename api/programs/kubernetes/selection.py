"""Decides from their annotations which Services are imported, and how. No IO."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field
from difflib import get_close_matches
from typing import NamedTuple

from lightkube.models.core_v1 import ServicePort, ServiceSpec
from lightkube.resources.core_v1 import Service

from artemis.api.programs.kubernetes.labels import (
    EXPORTED_AS,
    EXPORTED_FROM,
    MANAGER,
    RESERVED_KEYS,
    SERVICE_MANAGER_LABEL,
    annotations_of,
    label_of,
    meta_of,
    name_of,
)
from artemis.api.programs.kubernetes.status import Problem
from artemis.model import canonical

PREFIX = "artemis/"
IMPORT = "artemis/import"
SERVICE_ID = "artemis/service-id"
PORT = "artemis/port"
ADDRESS = "artemis/address"
METADATA = "artemis/metadata."
_KNOWN = (IMPORT, SERVICE_ID, PORT, ADDRESS)
_OF_EXPORTS = (EXPORTED_FROM, EXPORTED_AS)

SERVICE_ID_CHARACTERS_MAX = 255
METADATA_BYTES_MAX = 16 * 1024


class ServiceRef(NamedTuple):
    """Identifies a Service."""

    namespace: str
    name: str

    def __str__(self) -> str:
        return f"Service {self.namespace}/{self.name}"


@dataclass(frozen=True, kw_only=True, slots=True)
class ImportSpec:
    """How to import one Service."""

    ref: ServiceRef
    service_id: str
    is_explicit: bool
    """Whether an annotation gives the service id, which allows other namespaces to share it."""
    port: ServicePort
    metadata: Mapping[str, str]
    load_balancer: tuple[str, ...] | None
    """The addresses of the load balancer, or None to register pods."""


@dataclass(slots=True)
class Selection:
    """The Services to import, and those that ask for it but cannot be imported."""

    accepted: dict[ServiceRef, ImportSpec] = field(default_factory=dict)
    refused: dict[ServiceRef, Problem] = field(default_factory=dict)


def select(services: Iterable[Service], holders: Mapping[str, Set[str]], *, import_all: bool) -> Selection:
    """Choose among ``services``. ``holders``: for each service id, the namespaces that have instances of it now."""
    selection = Selection()
    claims: dict[str, list[ImportSpec]] = {}
    for service in services:
        ref = ServiceRef(meta_of(service).namespace or "", name_of(service))
        try:
            if _is_chosen(service, import_all):
                spec = _parse(ref, service)
                claims.setdefault(canonical(spec.service_id), []).append(spec)
        except ValueError as exc:
            selection.refused[ref] = Problem("annotation", f"{ref} is not imported: {exc}")
    for service_id, specs in claims.items():
        _resolve_claims(specs, holders.get(service_id, frozenset()), selection)
    return selection


def _resolve_claims(specs: Sequence[ImportSpec], holders: Set[str], selection: Selection) -> None:
    """Accept or refuse the Services that claim one service id, so that namespaces do not share an id by accident.

    A new namespace does not displace one that already has instances under the id.
    """
    namespaces = {spec.ref.namespace for spec in specs} | set(holders)
    is_agreed = len(namespaces) == 1 or all(spec.is_explicit for spec in specs)
    holders_agree = len(holders) == 1 or all(spec.is_explicit for spec in specs if spec.ref.namespace in holders)
    for spec in specs:
        if is_agreed or (holders_agree and spec.ref.namespace in holders):
            selection.accepted[spec.ref] = spec
        else:
            others = ", ".join(sorted(namespaces - {spec.ref.namespace}))
            selection.refused[spec.ref] = Problem(
                "name-conflict",
                f"{spec.ref} is not imported: namespace {others} also has the service id {spec.service_id!r};"
                f" set {SERVICE_ID} on each of these Services, to the same id or to different ones",
            )


def _is_chosen(service: Service, import_all: bool) -> bool:
    annotations = annotations_of(service)
    wish = annotations.get(IMPORT, "").strip().lower()
    # Skip Services that the sync has exported, unless they have a selector. A selector means that the application has
    # moved into Kubernetes, although the sync's label remains.
    if label_of(service, SERVICE_MANAGER_LABEL) == MANAGER and not (service.spec and service.spec.selector):
        if wish == "true":
            raise ValueError("it is exported from Artemis, and importing it would make a loop")
        return False
    if IMPORT in annotations and wish not in ("true", "false"):
        raise ValueError(f'{IMPORT} must be "true" or "false", not {annotations[IMPORT][:100]!r}')
    if wish == "false":
        return False
    ours = sorted(key for key in annotations if key.lower().startswith(PREFIX) and key not in _OF_EXPORTS)
    for key in ours:
        if key not in _KNOWN and not key.startswith(METADATA):
            guesses = get_close_matches(key, (*_KNOWN, f"{METADATA}KEY"), n=1, cutoff=0.8)
            raise ValueError(f"unknown annotation {key}" + "".join(f"; did you mean {each}?" for each in guesses))
    if wish or import_all:
        return True
    if ours:
        raise ValueError(f'it has {ours[0]}, but not {IMPORT}: "true"')
    if label_of(service, IMPORT):
        raise ValueError(f"{IMPORT} must be an annotation, not a label")
    return False


def _parse(ref: ServiceRef, service: Service) -> ImportSpec:
    annotations, spec = annotations_of(service), service.spec or ServiceSpec()
    if spec.type == "ExternalName":
        raise ValueError("a Service of type ExternalName has no endpoints")
    service_id = annotations.get(SERVICE_ID, ref.name).strip()
    if not 0 < len(service_id) <= SERVICE_ID_CHARACTERS_MAX or "," in service_id or not service_id.isprintable():
        rule = f"1 to {SERVICE_ID_CHARACTERS_MAX} printable characters without a comma"
        raise ValueError(f"{SERVICE_ID} must be {rule}, not {service_id[:100]!r}")
    return ImportSpec(
        ref=ref,
        service_id=service_id,
        is_explicit=SERVICE_ID in annotations,
        port=_choose_port(spec.ports or [], annotations.get(PORT)),
        metadata=_metadata(annotations),
        load_balancer=_load_balancer(service, annotations.get(ADDRESS, "pod").strip()),
    )


def _choose_port(ports: Sequence[ServicePort], wanted: str | None) -> ServicePort:
    if not ports:
        raise ValueError("it has no ports")
    for port in ports:
        if wanted is None or wanted.strip() in (port.name, str(port.port)):
            return port
    known = ", ".join(f"{port.name} ({port.port})" if port.name else str(port.port) for port in ports)
    raise ValueError(f"{PORT} must be the name or number of one of its ports, {known}, not {(wanted or '')[:100]!r}")


def _metadata(annotations: Mapping[str, str]) -> dict[str, str]:
    metadata = {key.removeprefix(METADATA): value for key, value in annotations.items() if key.startswith(METADATA)}
    for key in RESERVED_KEYS:
        if key in metadata:
            raise ValueError(f"{METADATA}{key} is reserved: the sync sets this entry")
    if (size := sum(len(f"{key}{value}".encode()) for key, value in metadata.items())) > METADATA_BYTES_MAX:
        raise ValueError(f"the {METADATA}* annotations may have {METADATA_BYTES_MAX} bytes, not {size}")
    return metadata


def _load_balancer(service: Service, address: str) -> tuple[str, ...] | None:
    if address == "pod":
        return None
    if address != "load-balancer":
        raise ValueError(f'{ADDRESS} must be "pod" or "load-balancer", not {address[:100]!r}')
    if service.spec is None or service.spec.type != "LoadBalancer":
        raise ValueError(f'{ADDRESS}: "load-balancer" requires a Service of type LoadBalancer')
    balancer = service.status.loadBalancer if service.status else None
    ingresses = (balancer.ingress if balancer else None) or ()
    return tuple(host for each in ingresses if (host := each.ip or each.hostname))
