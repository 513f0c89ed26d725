"""The wire format: camelCase JSON, as in ``tests/contract/specs/java-http.md``, sections 2-4 and 6.

Decoding is as lenient as in the Java and Rust clients: it ignores unknown fields and accepts ``"8080"`` as a number.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Literal, NamedTuple

import msgspec

from artemis.client.checks import Check
from artemis.model import Instance, Member

REGISTER_PATH = "/artemis/api/registry/register.json"
HEARTBEAT_PATH = "/artemis/api/registry/heartbeat.json"
UNREGISTER_PATH = "/artemis/api/registry/unregister.json"
LOOKUP_PATH = "/artemis/api/discovery/lookup.json"
SERVICES_PATH = "/artemis/api/discovery/services.json"
WATCH_PATH = "/artemis/api/watch"
MEMBERS_PATH = "/artemis/api/cluster/up-registry-nodes.json"


class WireInstance(msgspec.Struct, rename="camel", omit_defaults=True):
    """An instance on the wire. It starts with the fields of ``Instance`` in the same order, which ``to_wire`` relies
    on."""

    service_id: str | None = None
    instance_id: str | None = None
    region_id: str | None = None
    zone_id: str | None = None
    group_id: str | None = None
    machine_name: str | None = None
    ip: str | None = None
    port: int | None = None
    protocol: str | None = None
    url: str | None = None
    health_check_url: str | None = None
    status: str | None = None
    metadata: Mapping[str, str | None] | None = None
    lease_ttl_ms: int | None = None
    expected_revision: int | None = None
    expected_epoch: int | None = None
    revision: int | None = None
    lease_epoch: int | None = None
    """Like ``revision``, present only in lookups that request versions."""
    held: bool = False


class Precondition(NamedTuple):
    """The version that the current registration must have for a write to apply. 0 means none exists; None means any."""

    revision: int | None = None
    epoch: int | None = None


UNCONDITIONAL = Precondition()
WriteItem = tuple[Instance, int | None, Precondition] | tuple[Instance, int, Precondition, tuple[Check, ...]]
"""An instance, its TTL in milliseconds (0: permanent), the condition of the write, and the checks of a registration."""


class CheckedWireInstance(WireInstance, rename="camel", omit_defaults=True):
    """An instance in a registration that is permanent or has checks."""

    permanent: bool = False
    checks: tuple[Check, ...] = ()


class ResponseStatus(msgspec.Struct, rename="camel"):
    """Outcome of a request."""

    status: Literal["success", "partial_fail", "fail"]
    error_code: str | None = None
    message: str | None = None


class BaseResponse(msgspec.Struct, rename="camel"):
    """Base of all responses. Requiring the status rejects bodies that do not come from Artemis."""

    response_status: ResponseStatus


class SnakeStatus(msgspec.Struct):
    """Outcome of a request, in snake_case."""

    status: Literal["success", "partial_fail", "fail"]
    error_code: str | None = None
    message: str | None = msgspec.field(default=None, name="error_message")


class SnakeResponse(msgspec.Struct):
    """Base of the responses in snake_case.

    Not derived from ``BaseResponse``: in msgspec 0.19 a subclass cannot undo the renaming of an inherited field.
    """

    response_status: SnakeStatus


class WireFailedInstance(msgspec.Struct, rename="camel"):
    """An instance that the registry did not accept."""

    instance: WireInstance | None = None
    error_code: str | None = None
    error_message: str | None = None
    current_revision: int | None = None
    current_epoch: int | None = None


class RegistryResponse(BaseResponse, rename="camel"):
    """The response to register, heartbeat and unregister."""

    failed_instances: list[WireFailedInstance] | None = None


class WireGroup(msgspec.Struct, rename="camel"):
    """A group of instances in a route rule."""

    group_key: str
    weight: int
    instance_ids: list[str] | None = None


class WireRule(msgspec.Struct, rename="camel"):
    """A route rule."""

    route_id: str
    groups: list[WireGroup] | None = None
    by_name: bool = False


class WireService(msgspec.Struct, rename="camel"):
    """A service with its instances and route rules."""

    service_id: str
    instances: list[WireInstance] | None = None
    route_rules: list[WireRule] | None = None


class ServicesResponse(BaseResponse, rename="camel"):
    """The response to a lookup or to a request for all services."""

    services: list[WireService] | None = None


class WireChange(msgspec.Struct, rename="camel"):
    """One change in the response to a watch."""

    revision: int
    change_type: Literal["new", "change", "delete", "reload"]
    instance: WireInstance
    change_time: int = 0
    because: str | None = None


class WatchResponse(BaseResponse, rename="camel"):
    """The changes after the requested revision. ``compacted`` means that the node no longer retains them."""

    changes: list[WireChange] | None = None
    revision: int = 0
    compacted: bool = False


class _Zone(msgspec.Struct, rename="camel"):
    region_id: str | None = None
    zone_id: str | None = None


class _ServiceNode(msgspec.Struct, rename="camel"):
    url: str
    zone: _Zone | None = None
    node_id: str | None = None


class NodesResponse(BaseResponse, rename="camel"):
    """The nodes that are currently serving."""

    nodes: list[_ServiceNode] | None = None


_encode = msgspec.json.Encoder().encode


def encode_instances(items: Iterable[WriteItem]) -> bytes:
    """Encode a register, heartbeat or unregister request. Instances are sent in full, because nodes validate them each
    time."""
    return _encode({"instances": [to_wire(*item) for item in items]})


def encode_lookup(service_ids: Iterable[str], region_id: str | None, zone_id: str | None) -> bytes:
    configs = [{"serviceId": service_id} for service_id in service_ids]
    return _encode({"discoveryConfigs": configs, "regionId": region_id, "zoneId": zone_id})


def encode_scope(region_id: str | None, zone_id: str | None) -> bytes:
    """Body of a request for all services or nodes. None means any region or zone."""
    return _encode({"regionId": region_id, "zoneId": zone_id})


def from_wire(wire: WireInstance) -> Instance:
    """Convert to the model's ``Instance``. Missing IDs become empty strings."""
    return Instance(
        service_id=wire.service_id or "",
        instance_id=wire.instance_id or "",
        region_id=wire.region_id,
        zone_id=wire.zone_id,
        group_id=wire.group_id,
        machine_name=wire.machine_name,
        ip=wire.ip,
        port=wire.port or 0,
        protocol=wire.protocol,
        url=wire.url,
        health_check_url=wire.health_check_url,
        status=wire.status,
        metadata=wire.metadata,
    )


def decode_members(response: NodesResponse) -> tuple[Member, ...]:
    """Convert to the model's ``Member``. The Java and Rust servers send no ``node_id``, so it is empty for them."""
    return tuple(
        Member(
            node_id=node.node_id or "",
            url=node.url,
            region_id=(node.zone and node.zone.region_id) or "",
            zone_id=(node.zone and node.zone.zone_id) or "",
        )
        for node in response.nodes or ()
    )


def to_wire(
    instance: Instance,
    ttl_ms: int | None = None,
    expected: Precondition = UNCONDITIONAL,
    checks: tuple[Check, ...] = (),
) -> WireInstance:
    fields: list[Any] = [*msgspec.structs.astuple(instance), ttl_ms or None, expected.revision, expected.epoch]
    if checks or ttl_ms == 0:
        checked = CheckedWireInstance(*fields)
        checked.permanent, checked.checks = ttl_ms == 0, checks
        return checked
    return WireInstance(*fields)
