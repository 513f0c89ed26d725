"""Values of the management plane: operations, groups, route rules, logical instances, and the rows of the log.

Field names are those of the management API in snake case. Ids count up within one kind and never change, because
operators' tools store them. Identities are compared in lower case, as those of instances are.

An *operation* is one named reason for which a target is drained (pulled out of traffic).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from artemis.access.actor import Actor
from artemis.catalog.machines import machine_of
from artemis.model import Instance, InstanceKey, canonical
from artemis.traffic.weights import DEFAULT_GROUP as DEFAULT_GROUP

TargetKind = Literal["instance", "server", "zone", "group", "whole-group"]
PULL_OUT = "pull-out"
"""Name of an operator's operation, unless the protocol has its own."""
ROLLBACK = "rollback"
"""Name of the operation that hides a group after its rollback, and the label of rollbacks in the operation log."""
STAGE = "stage"
"""The label in the operation log of a request that only stages weights."""
RELEASE = "release"
"""The label in the operation log of a request that only releases staged weights."""


class Target(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=1):
    """What an operation pulls out of traffic.

    - ``instance``: the instance ``name`` of a service in a region, registered or not. Since format 7, also its
      workers (``artemis.catalog.worker_ids``).
    - ``server``: all instances of a region whose ``ip`` is ``name``, or since format 6 whose ``machine_of`` is.
    - ``zone``: all instances of a service in one zone of a region. Since format 6, of all services if
      ``service_id`` is empty.
    - ``group``: the instances of a service in one zone whose ``group_id`` is ``name``.
    - ``whole-group``: the instances of a service in any zone whose ``group_id`` is ``name``. Since format 14.
    """

    kind: TargetKind
    region_id: str
    service_id: str = ""
    zone_id: str = ""
    name: str = ""

    @property
    def is_whole_zone(self) -> bool:
        """Whether the target covers every service in a zone."""
        return self.kind == "zone" and not self.service_id

    @property
    def in_all_zones(self) -> Target:
        """The target that covers this group wherever it runs in its region."""
        return Target("whole-group", self.region_id, self.service_id, "", self.name)

    @property
    def canonical(self) -> Target:
        """The target in the form in which it is compared."""
        return Target(
            self.kind,
            canonical(self.region_id),
            canonical(self.service_id),
            canonical(self.zone_id),
            canonical(self.name),
        )


class AuthenticatedClient(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The IP address and the identity of a client. Since format 9."""

    address: str
    actor: Actor


class Author(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """Who asked for a change, when, and why. Everything but the last two fields is stored as the client sent it."""

    operator_id: str = ""
    token: str = ""
    operation: str = ""
    """Label of the change in the log, such as "create". Operations are logged under their own names instead."""
    reason: str | None = None
    extensions: str = "{}"
    client: str | AuthenticatedClient = ""
    """The client's IP address. Applying the command adds the authenticated actor, if the proposal has one.

    Address and actor share one field, so that an author without an actor is encoded as in earlier log formats.
    """
    at_ms: int = 0
    """Wall clock of the node that accepted the request, in milliseconds since 1970.

    The lease clock would not do: it stops while a cluster is down or has no leases, and this log is kept for years.
    """

    @property
    def address(self) -> str:
        return self.client if isinstance(self.client, str) else self.client.address

    @property
    def actor(self) -> Actor | None:
        return None if isinstance(self.client, str) else self.client.actor

    @property
    def is_java(self) -> bool:
        """Whether the change came through Java's management API, which alone has a ``token``, and requires it."""
        return bool(self.token)

    def with_actor(self, actor: Actor | None) -> Author:
        """The author as it is stored for a proposal of ``actor``."""
        client = self.address if actor is None else AuthenticatedClient(self.address, actor)
        return msgspec.structs.replace(self, client=client)


class TrafficOperation(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """One reason why a target is out of traffic. A target returns when its last operation has ended."""

    name: str
    """Free text, such as "pull-out" or "maintenance"."""
    by: Author
    for_ms: int | None = None
    """Duration of the operation, if it expires."""
    until_ms: int | None = None
    """Expiry on the lease clock."""

    def is_by(self, operator_id: str) -> bool:
        return canonical(self.by.operator_id) == canonical(operator_id)

    def is_pull_out_by(self, operator_id: str) -> bool:
        return self.name == PULL_OUT and self.is_by(operator_id)


class Operations(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """All operations of a target, the oldest first."""

    target: Target
    """The target in the letter case that its first operation used."""
    operations: tuple[TrafficOperation, ...]


class GroupKey(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """Identity of a group."""

    service_id: str
    region_id: str
    zone_id: str
    name: str

    @property
    def canonical(self) -> GroupKey:
        """The key in the form in which it is compared."""
        return GroupKey(*map(canonical, msgspec.structs.astuple(self)))

    @property
    def target(self) -> Target:
        """The target of operations on this group."""
        return Target("group", self.region_id, self.service_id, self.zone_id, self.name)

    @property
    def path(self) -> str:
        """``service/region/zone/name`` in lower case without blank parts, the name of the group in lookups."""
        parts = [canonical(part.strip()) for part in msgspec.structs.astuple(self)]
        return "/".join(filter(None, parts))


class StaticMember(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """An instance that an operator has added to a group by id."""

    id: int
    instance_id: str


class Group(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=2):
    """Instances of a service that are routed together."""

    id: int
    key: GroupKey
    app_id: str
    description: str | None
    status: str
    """Only ``active`` groups take part in routing."""
    deleted: bool = False
    """Deleted groups keep their id and content. They come back when the same group is created again."""
    tags: Mapping[str, str] = {}
    members: tuple[StaticMember, ...] = ()


class Link(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A group in a route rule. Weights are staged: ``unreleased_weight`` takes effect with a release."""

    id: int
    group: GroupKey
    """In canonical form."""
    weight: int | None
    unreleased_weight: int | None


class RouteRule(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=3):
    """How callers divide requests between groups of a service."""

    id: int
    service_id: str
    name: str
    description: str | None
    status: str
    strategy: str
    deleted: bool = False
    links: tuple[Link, ...] = ()


class LastShare(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """When a group last had a share, among the earlier weights of a rule."""

    change: int
    """Number of the change that replaced these weights. Later changes have higher numbers."""
    weight: int
    """The sum over the group's zones."""


class RuleMemory(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """What Artemis knows about a route rule beyond the rows of the Java server. Since format 14.

    A *change* gives the rule other released weights. Group names are canonical, and have no white space around them.
    """

    by_name: bool = False
    """Whether the weights of a group add up, and apply wherever it runs. Otherwise each zone has its own."""
    staged_by_name: bool = False
    """Whether the staged weights will apply by name once they are released."""
    previous: tuple[tuple[GroupKey, int], ...] = ()
    """The weights before the last change, for all zones of the groups that had a share. Empty if there were none."""
    previous_by_name: bool = False
    withdrawn: tuple[str, ...] = ()
    """The groups whose rollback is the last change, with no other request for weights since."""
    resumed: tuple[str, ...] = ()
    """The groups whose rollback the last change has ended."""
    last_shares: Mapping[str, LastShare] = {}
    """For each linked group that had a share before the last change."""
    staged_returns: Mapping[str, int] = {}
    """The groups that were rolled back when their weight was staged, with the ``Author.at_ms`` of that rollback."""


class RememberedRule(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The row that holds the memory of a rule. Both names are canonical."""

    service_id: str
    name: str
    memory: RuleMemory


class LogicalInstance(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=4):
    """A static instance without a lease. An operator adds it, and it stays until it is deleted."""

    id: int
    instance: Instance
    description: str | None


class LinkChange(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=5):
    """Subject of a log row about a link."""

    rule_id: int
    group_id: int
    weight: int | None
    """The unreleased weight of the link that was written or deleted; None for a release."""


class MemberChange(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=6):
    """Subject of a log row about a static member."""

    group_id: int
    instance_id: str


class GroupOperation(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=7):
    """Subject of a log row about an operation on a group."""

    group_id: int
    target: Target


class FailoverChange(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=8):
    """Subject of a log row about a failover policy. Without regions, the policy was deleted."""

    service_id: str
    regions: tuple[str, ...]
    min_up: int | None


LogKind = Literal[
    "instance-operation",
    "server-operation",
    "zone-operation",
    "group-operation",
    "group",
    "route-rule",
    "route-rule-group",
    "group-instance",
    "service-instance",
    "failover",
]

Subject = Target | GroupOperation | Group | RouteRule | LinkChange | MemberChange | LogicalInstance | FailoverChange


class LogBounds(
    msgspec.Struct,
    frozen=True,
    kw_only=True,
    array_like=True,
    gc=False,
    forbid_unknown_fields=True,
    rename=lambda name: f"operation_log_{name}",
):
    """Bounds of the operation log. Replicated, because all nodes must drop the same rows.

    Each field is a setting of the node as well, as in ``artemis.leases.protection.ProtectionSettings``.
    """

    rows: Annotated[
        int,
        Meta(ge=1, le=10_000_000),
        "Maximum number of rows in the operation log. The oldest rows are dropped first. Its limits are cluster-wide.",
    ] = 100_000
    bytes: Annotated[int, Meta(ge=1, le=1 << 32), "Maximum size of the operation log."] = 32 * 1024 * 1024


class LogRow(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """One line of the operation log."""

    id: int
    """Increases with each row of the same ``kind``."""
    subject: Subject
    """What was changed, as it was after the change or before it was deleted."""
    operation: str
    by: Author
    complete: bool | None = None
    """For operations: False when one began, True when it ended."""

    @property
    def target(self) -> Target | None:
        """What this row has pulled out or brought back, if it has."""
        subject = self.subject.target if isinstance(self.subject, GroupOperation) else self.subject
        return subject if isinstance(subject, Target) else None

    @property
    def kind(self) -> LogKind:
        """The log that this row belongs to."""
        match self.subject:
            case Target(kind="instance"):
                return "instance-operation"
            case Target(kind="server"):
                return "server-operation"
            case GroupOperation() | Target(kind="whole-group"):
                return "group-operation"
            case Target():
                return "zone-operation"
            case Group():
                return "group"
            case RouteRule():
                return "route-rule"
            case LinkChange():
                return "route-rule-group"
            case MemberChange():
                return "group-instance"
            case LogicalInstance():
                return "service-instance"
            case FailoverChange():
                return "failover"


def targets_of(instance: Instance, key: InstanceKey) -> Iterator[Target]:
    """The canonical targets whose operations pull out an instance with this key, the widest first."""
    region_id, service_id, zone_id = key.region_id, key.service_id, canonical(instance.zone_id)
    yield Target("zone", region_id, service_id, zone_id, "")
    group = canonical(instance.group_id)
    if not group or group.isspace():
        group = DEFAULT_GROUP
    yield Target("whole-group", region_id, service_id, "", group)
    yield Target("group", region_id, service_id, zone_id, group)
    yield Target("server", region_id, "", "", canonical(instance.ip))
    yield Target("instance", region_id, service_id, "", key.instance_id)


def wide_targets_of(instance: Instance, key: InstanceKey) -> Iterator[Target]:
    """The canonical targets that pull out an instance in addition to ``targets_of``."""
    yield Target("zone", key.region_id, "", canonical(instance.zone_id), "")
    if (machine := machine_of(instance)) != canonical(instance.ip):
        yield Target("server", key.region_id, "", "", machine)
