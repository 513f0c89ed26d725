"""What the registry stores: instances, services, members.

Field names are those of ``java-http.md`` 3.1 in snake case. ``artemis.api`` translates them for clients.

All values are immutable, so a snapshot can share them with the live state. They hold no cycles, so the garbage
collector does not track them (``gc=False``): a full collection that visited 100,000 instances would stall the event
loop.

A *pull-out* is an operator's drain: it hides instances from lookups. *Protection* is self-preservation: after a mass
failure it keeps timed-out instances listed.
"""

from __future__ import annotations

from collections.abc import Mapping
from operator import attrgetter
from typing import ClassVar, Literal

import msgspec

from artemis.common.fields import Fields
from artemis.common.lower_case import lower_case
from artemis.errors import DataDamaged

_encoder = msgspec.msgpack.Encoder()

ChangeType = Literal["new", "change", "delete", "reload"]
"""The type of a change as clients see it. ``reload``: the routes of a service changed."""

Cause = Literal[
    "expired",
    "unregistered",
    "replaced",
    "pulled-out",
    "brought-back",
    "check-failed",
    "check-passed",
    "check-changed",
    "check-removed",
    "failover",
    "failback",
    "unlinked",
    "elected",
    "deposed",
]
"""Why an instance disappeared, appeared or changed, if the ``ChangeType`` does not say. ``replaced``: it was
registered again at another address, so probably by another process. ``check-changed``: its checks changed without
hiding or showing it. ``check-removed``: it was unregistered because a check failed for ``remove_after_ms``.
``failover``, ``failback``: its service started or stopped using the instance's region. ``unlinked``: its region is no
longer imported. ``elected``, ``deposed``: it became or ceased to be the primary of its service."""

Source = Literal["own", "import", "failover"]
"""Where a record comes from: a registration in this cluster, another region, or failover to such an import."""

Verdict = Literal["starting", "passing", "warning", "held", "failing"]
"""The state of a health check. ``held``: it would be failing, but protection keeps its instance listed."""

NodeVerdict = Literal["warning", "failing"]
"""The verdict that an unhealthy Consul node passes on to its instances."""

HIDING_VERDICTS: tuple[Verdict, ...] = ("starting", "failing")
_WORST_FIRST: tuple[Verdict, ...] = ("failing", "starting", "held", "warning")

DEADLINE_MS_MAX = 2**63 - 1
"""Latest deadline. An entry may carry any 64-bit TTL, and msgpack cannot write a sum beyond 64 bits."""


class InstanceKey(Fields, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """Identity of an instance, each part in lower case (``java-http.md`` 3.3).

    Not a joined string: ``("a.b", "c")`` and ``("a", "b.c")`` are different keys. Not a tuple either: the garbage
    collector visits each new tuple, and 50,000 of them are a pause of 50 ms.
    """

    region_id: str
    service_id: str
    instance_id: str


class Instance(
    Fields, msgspec.Struct, frozen=True, kw_only=True, array_like=True, gc=False, forbid_unknown_fields=True
):
    """One running copy of a service, exactly as it was registered. Zone and group are not part of its identity."""

    service_id: str
    instance_id: str
    region_id: str | None = None
    zone_id: str | None = None
    group_id: str | None = None
    machine_name: str | None = None
    ip: str | None = None
    port: int = 0
    protocol: str | None = None
    url: str | None = None
    health_check_url: str | None = None
    status: str | None = None
    metadata: Mapping[str, str | None] | None = None

    @property
    def key(self) -> InstanceKey:
        """The identity by which the registry compares instances."""
        return key_of(self)

    def replace(self, **changes: object) -> Instance:
        """A copy with other values: ``instance.replace(status="down")``. Raises ``TypeError`` for unknown fields."""
        return msgspec.structs.replace(self, **changes)

    def __hash__(self) -> int:
        """Hash only the key, because the metadata is not hashable. Applications keep instances in sets."""
        return key_of(self).__hash__()


class Member(Fields, frozen=True, kw_only=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """URL, region and zone of a cluster member, as it announced them in the log."""

    node_id: str
    url: str
    region_id: str
    zone_id: str


class ForeignRegistration(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A registration in the terms of the protocol that received it. Only that protocol interprets ``data``."""

    protocol: str
    data: bytes
    drained: bool = False
    """The client has taken its instance out of traffic. This acts like a pull-out that ends with the registration."""

    @property
    def size(self) -> int:
        """Size as it counts towards the quota."""
        return len(self.protocol) + len(self.data)

    def __repr__(self) -> str:
        """Leaves out the data, which may contain the secrets of a check."""
        return f"ForeignRegistration({self.protocol!r}, {len(self.data)} bytes)"


class CheckStatus(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The verdict of one health check, and the transition that led to it. Every change of it gets a revision."""

    id: int
    type: str
    name: str | None
    verdict: Verdict
    at_ms: int
    """Wall clock of the transition, in milliseconds since 1970. A later reason of the same verdict leaves it."""
    reason: str | None = None
    """Why the check is not passing: a ``ProbeReason``, or ``expired`` or ``reported`` for a TTL check."""
    code: int = 0
    """The HTTP or gRPC status that belongs to ``reason``, or 0."""
    seen_by: tuple[str, ...] = ()
    """The members whose probes caused the transition."""
    note: str = ""
    """The text that came with the report of a TTL check."""


class InstanceHealth(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The verdicts of an instance's checks, in the order of their definitions."""

    checks: tuple[CheckStatus, ...]
    pulled_out: bool
    """Whether the instance is hidden regardless of its checks."""
    node: NodeVerdict | None = None
    """The verdict of the instance's Consul node, which counts like a check's verdict. Since format 7."""

    def stored(self) -> object:
        """The value for a snapshot. It leaves out an empty ``node``, because format 6 has no such field."""
        return (self.checks, self.pulled_out) if self.node is None else self

    @property
    def verdict(self) -> Verdict:
        """The worst verdict of any check, or of the instance's Consul node."""
        verdicts = {self.node, *[check.verdict for check in self.checks]}
        return next((verdict for verdict in _WORST_FIRST if verdict in verdicts), "passing")

    @property
    def failing(self) -> bool:
        """Whether the instance is hidden by a ``starting`` or ``failing`` check, or by a failing Consul node."""
        for check in self.checks:  # every registration comes here, and ``any`` with a generator is slower
            if check.verdict in HIDING_VERDICTS:
                return True
        return self.node == "failing"

    @property
    def hidden(self) -> bool:
        return self.pulled_out or self.failing


class Record(msgspec.Struct, gc=False):
    """A registered instance with its revision and its lease. Times are in milliseconds on the lease clock.

    Only the deadline ever changes, so snapshots share records with the live state and copy the deadlines.
    """

    encoded: bytes
    """The instance as ``encode_instance`` makes it: a fifth of the memory that its values would take."""
    service_key: InstanceKey
    """A key with the region and service, and an empty instance id. The records of a service share this object."""
    instance_id: str
    """Canonical instance id."""
    lease_id: int
    """Also the lease epoch. Every registration gets a new one, so a renewal of an older registration fails."""
    revision: int
    """Cluster revision of the registration, or of the last edit of its checks or foreign registration."""
    ttl_ms: int
    granted_ms: int
    """Time of the registration. Only for display."""
    deadline_ms: int
    """Time at which the lease expires unless renewed."""
    foreign: ForeignRegistration | None = None
    health: InstanceHealth | None = None
    """None if the instance has no checks and no node verdict. A verdict change replaces the whole record, so frozen
    views are unaffected."""
    origin: int | None = None
    """The client that registered the instance (``machines.origin_of``). None before log format 9."""

    source: ClassVar[Source] = "own"
    """A class attribute that subclasses override, because a field would take memory in every record."""

    @property
    def imported_from(self) -> str | None:
        """The region of an imported or failover record. None for an instance that is registered in this cluster."""
        return None if self.source == "own" else self.instance_id.rpartition("@")[2]

    @property
    def permanent(self) -> bool:
        """Whether the instance has no lease. ``ttl_ms`` is 0 then, and ``lease_id`` is only its epoch."""
        return self.ttl_ms == 0 and self.deadline_ms == DEADLINE_MS_MAX

    @property
    def failing(self) -> bool:
        """Whether the instance is hidden by a ``starting`` or ``failing`` check, or by a failing Consul node."""
        return self.health is not None and self.health.failing

    @property
    def node_verdict(self) -> NodeVerdict | None:
        return None if self.health is None else self.health.node

    @property
    def drained(self) -> bool:
        """Whether the instance's own registration takes it out of traffic."""
        return self.foreign is not None and self.foreign.drained

    @property
    def size(self) -> int:
        """Size as it counts towards the quota."""
        return len(self.encoded) if self.foreign is None else len(self.encoded) + self.foreign.size

    # Read for every registration and removal. With attrgetter, that needs no Python call.
    service_id: ClassVar[str] = property(attrgetter("service_key.service_id"))  # type: ignore[assignment]
    """Canonical id of the instance's service."""

    @property
    def key(self) -> InstanceKey:
        """Identity of the instance, created on each access."""
        return InstanceKey(self.service_key.region_id, self.service_key.service_id, self.instance_id)

    @property
    def instance(self) -> Instance:
        """The instance, decoded on each access in about 1 µs."""
        return decode_instance(self.encoded)


class ImportedRecord(Record, gc=False):
    """An instance of another region. Its service id and instance id end in ``@region``, and it is permanent."""

    source = "import"


class FailoverRecord(Record, gc=False):
    """An imported instance that a local service lists in a failover. Its instance id keeps ``@region``."""

    source = "failover"


def is_serving(instance: Instance, *, pulled_out: bool = False) -> bool:
    """Whether an instance *serves*: its status is ``up``, in any case, or missing, and it is not out of traffic.

    A held instance serves, because protection exists to keep it in use. The counts of *available* instances, on which
    operators act, leave it out.
    """
    # Every registration comes here several times, and the first test is four times as fast as the second.
    return not pulled_out and (instance.status == "up" or canonical(instance.status) in ("", "up"))


def canonical(identifier: str | None) -> str:
    """The identifier in the form in which it is compared: lower case, and empty if it is missing."""
    if not identifier:
        return ""
    lowered = identifier.lower() if identifier.isascii() else lower_case(identifier)
    # Most identifiers are in lower case already. One string per instance instead of two equal ones saves memory.
    return identifier if identifier == lowered else lowered


_decoder = msgspec.msgpack.Decoder(Instance)


def encode_instance(instance: Instance) -> bytes:
    """The instance as msgpack. The bytes are the same on every node, so sizes and checksums can depend on them."""
    # The encoder over-allocates its result. Copying it saves 250 bytes for each record.
    return bytes(memoryview(_encoder.encode(instance)))


def decode_instance(encoded: bytes) -> Instance:
    """Decode what ``encode_instance`` made. Raises ``msgspec.DecodeError`` or ``ValueError``."""
    return _decoder.decode(encoded)


_SAMPLE = Instance(service_id="s" * 40, instance_id="ü", port=70_000, metadata={"a": None, "b": ""})
_ENCODED_SAMPLE = bytes.fromhex("9dd928" + "73" * 40 + "a2c3bc" + "c0" * 5 + "ce00011170" + "c0" * 4 + "82a161c0a162a0")


def check_encoding() -> None:
    """Raise ``DataDamaged`` if the installed msgspec encodes instances in another way than all nodes must."""
    if encode_instance(_SAMPLE) != _ENCODED_SAMPLE:
        raise DataDamaged(f"msgspec {msgspec.__version__} encodes instances differently; install a tested version")


def key_of(instance: Instance) -> InstanceKey:
    """The identity of an instance, in canonical form."""
    return InstanceKey(canonical(instance.region_id), canonical(instance.service_id), canonical(instance.instance_id))


def identity(region_id: str | None, service_id: str | None, instance_id: str | None) -> InstanceKey:
    """The key for these identifiers, spelled in any case."""
    return InstanceKey(canonical(region_id), canonical(service_id), canonical(instance_id))
