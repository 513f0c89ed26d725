"""What Consul clients register, as it is stored.

A service is a permanent instance whose foreign registration holds what the client sent.
"""

from __future__ import annotations

from typing import Literal

import msgspec
from msgspec import Struct

from artemis.model import ForeignRegistration, Instance, Record, Verdict

PROTOCOL = "consul"
LEASED = "consul.agent"
"""Metadata key that marks a legacy Consul instance, which has no foreign registration and whose TTL check is a lease.
Log formats before 6 store all Consul services this way."""
LEASED_BYTES = LEASED.encode()
CHECK_PREFIX = "service:"
"""Turns a service id into the default id of its check."""

Status = Literal["passing", "warning", "critical"]
STATUS_OF: dict[Verdict, Status] = {
    "starting": "critical",
    "passing": "passing",
    "warning": "warning",
    "held": "passing",
    "failing": "critical",
}


class CatalogNode(Struct, frozen=True, omit_defaults=True):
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
    """The definition that was written to the catalog. It is only displayed, never run."""
    output_bytes_max: int = 0
    """``OutputMaxSize`` of a check that members run, or 0."""


class Registration(Struct, frozen=True, omit_defaults=True):
    """The foreign registration of a service. Format 6 also stores nodes like this, without ``service``."""

    node: CatalogNode
    """The service's node. If the node is stored separately, this copy has only its name and address."""
    service: Service | None = None
    checks: tuple[Check, ...] = ()
    agent: str | None = None
    """The address of the host that registered the service. None if the catalog API was used, or the host is unknown."""
    maintenance: str | None = None
    """The reason for maintenance mode, while that is enabled."""

    def encode(self) -> ForeignRegistration:
        """Encode the registration. A node's is marked ``drained``, so that lookups, watches and DNS never list it."""
        return ForeignRegistration(PROTOCOL, msgspec.msgpack.encode(self), drained=self.service is None)


_decoder = msgspec.msgpack.Decoder(Registration)


def decode(foreign: ForeignRegistration | None) -> Registration | None:
    """The registration in ``foreign``. None if there is none, or if it belongs to another protocol."""
    if foreign is None or foreign.protocol != PROTOCOL:
        return None
    try:
        return _decoder.decode(foreign.data)
    except (msgspec.DecodeError, ValueError):  # a command may carry any bytes, and applying it must not raise
        return None


def is_leased(record: Record) -> bool:
    """Whether an instance has the mark ``LEASED``."""
    return record.foreign is None and LEASED_BYTES in record.encoded and LEASED in (record.instance.metadata or ())


def consul_id(instance: Instance) -> str:
    """The id under which Consul clients know an instance that has no foreign registration."""
    is_scoped = LEASED in (instance.metadata or ()) and instance.machine_name
    return instance.instance_id.removesuffix(f"@{instance.machine_name}") if is_scoped else instance.instance_id
