"""What Consul clients register, and how it is stored.

There are no agents. A host that calls the agent API stands for one, and ids are unique only within its node. A service
is a permanent instance whose native registration holds what the client sent. What belongs to a node itself (its catalog
entry, its own checks, its maintenance mode) is stored in the same way, as an instance of the service ``NODES``.
"""

from __future__ import annotations

from typing import Literal, NamedTuple

import msgspec
from msgspec import Struct

from artemis.api.service.endpoints import address_of, parse_host
from artemis.health.definitions import CheckDefinition
from artemis.model import Instance, NativeRegistration, Record, Verdict, canonical

PROTOCOL = "consul"
NODES = "_consul-nodes"
"""The internal service whose instances stand for nodes. Lists of services leave it out."""
LEASED = "consul.agent"
"""Metadata key of a Consul instance without a native registration, whose TTL check is its lease. Log formats before 6
can store nothing else."""
CHECK_PREFIX = "service:"
"""Turns a service id into the default id of its check."""
WEIGHT_MAX = 10_000

Status = Literal["passing", "warning", "critical"]
STATUS_OF: dict[Verdict, Status] = {
    "starting": "critical",
    "passing": "passing",
    "warning": "warning",
    "held": "passing",
    "failing": "critical",
}


class Node(Struct, frozen=True, omit_defaults=True):
    """A machine in the catalog. The field names of these structs are part of the stored data."""

    name: str
    address: str
    id: str = ""
    tagged_addresses: dict[str, str] = {}
    meta: dict[str, str] = {}
    is_agent: bool = False
    """The node was derived from the address of a host or a member, and not registered in the catalog."""


class Service(Struct, frozen=True, omit_defaults=True):
    """One instance of a service, as the client described it."""

    id: str
    name: str
    tags: tuple[str, ...] = ()
    address: str = ""
    port: int = 0
    meta: dict[str, str] = {}
    tagged_addresses: dict[str, tuple[str, int]] = {}
    weights: tuple[int, int] = (1, 1)
    """The weight while all checks pass, and the weight while one warns."""
    enable_tag_override: bool = False
    locality: tuple[str, str] | None = None
    """Region and zone."""


class Check(Struct, frozen=True, omit_defaults=True):
    """The description of a check. One that members run also has a ``CheckDefinition`` whose name is ``id``."""

    id: str
    name: str = ""
    notes: str = ""
    type: str = ""
    status: str | None = None
    """The status that was written to the catalog. None for a check that members run."""
    output: str = ""
    definition: dict[str, object] = {}
    """The definition that was written to the catalog. It is only shown."""
    output_bytes_max: int = 0
    """``OutputMaxSize`` of a check that members run, or 0."""


class Registration(Struct, frozen=True, omit_defaults=True):
    """The native registration of a service or, without ``service``, of a node."""

    node: Node
    service: Service | None = None
    checks: tuple[Check, ...] = ()
    agent: str | None = None
    """The address of the host that registered it. None if it was written to the catalog, or the host is unknown."""
    maintenance: str | None = None
    """The reason for maintenance mode, while that is enabled."""

    def encode(self) -> NativeRegistration:
        """A node is stored as drained, so that lookups, watches and DNS never show it as an instance."""
        return NativeRegistration(PROTOCOL, msgspec.msgpack.encode(self), drained=self.service is None)


class CheckRequest(NamedTuple):
    """A check for members to run, and the status with which it begins if it is new."""

    check: Check
    definition: CheckDefinition
    status: Status


_decoder = msgspec.msgpack.Decoder(Registration)


def decode(native: NativeRegistration | None) -> Registration | None:
    """The registration in ``native``. None if there is none, or if it belongs to another protocol."""
    return _decoder.decode(native.data) if native is not None and native.protocol == PROTOCOL else None


def is_leased(record: Record) -> bool:
    """Whether an instance has the mark ``LEASED``."""
    return record.native is None and LEASED.encode() in record.encoded and LEASED in (record.instance.metadata or ())


def consul_id(instance: Instance) -> str:
    """The id under which Consul clients know an instance that has no native registration."""
    is_scoped = LEASED in (instance.metadata or ()) and instance.machine_name
    return instance.instance_id.removesuffix(f"@{instance.machine_name}") if is_scoped else instance.instance_id


def instance_of(registration: Registration, instance_id: str, region_id: str | None) -> Instance:
    """Derive the instance that the other protocols show."""
    node, service = registration.node, registration.service or Service(instance_id, NODES)
    address, metadata = service.address or node.address, _metadata(service)
    scheme = "https" if canonical(metadata.get("secure")) == "true" or metadata.get("scheme") == "https" else "http"
    host = parse_host(address)
    return Instance(
        region_id=region_id,
        service_id=service.name,
        instance_id=instance_id,
        machine_name=node.name,
        ip=address,
        port=service.port,
        url=f"{scheme}://{address_of(host[0], service.port)}/" if host and service.port else None,
        status="up" if all(check.status != "critical" for check in registration.checks) else "down",
        metadata=metadata,
    )


def _metadata(service: Service) -> dict[str, str]:
    """Tags and weight as metadata: ``version=2`` becomes an entry, and other tags are joined with commas."""
    metadata = dict(tag.split("=", 1) for tag in service.tags if "=" in tag)
    if plain := [tag for tag in service.tags if "=" not in tag and "," not in tag]:
        metadata["tags"] = ",".join(plain)
    if service.weights[0] != 1:
        metadata["weight"] = str(min(service.weights[0], WEIGHT_MAX))
    return metadata | service.meta
