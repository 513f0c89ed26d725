"""Types of requests and answers in the API document. Each is a named schema there.

Handlers join JSON from cached fragments and do not use these types. ``tests/contract/test_openapi.py`` holds every
answer against them. Enumerations are text, and long numbers have a format: generators need both.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal, NotRequired, TypedDict

import msgspec
from msgspec import UNSET, Meta, UnsetType

from artemis.auth.tokens import Permission
from artemis.model import Cause

TEXT = {"type": "string"}
LONG = {"format": "int64"}

Revision = Annotated[int, Meta(ge=0, extra_json_schema=LONG)]
Version = Annotated[int, Meta(description="The revision of the answer.", extra_json_schema=LONG)]
Oldest = Annotated[int, Meta(description="The oldest revision that works.", extra_json_schema=LONG)]
Millis = Annotated[int, Meta(description="Milliseconds since 1970-01-01 UTC.", extra_json_schema=LONG)]
Duration = Annotated[int, Meta(ge=0, description="Milliseconds.", extra_json_schema=LONG)]
Port = Annotated[int, Meta(ge=0, le=65_535)]
Name = Annotated[str, Meta(pattern=r"\S", description="Compared without case.")]
Expected = Annotated[
    int,
    Meta(
        ge=0,
        description="Write only if the present registration has this value. 0: only if there is none.",
        extra_json_schema=LONG,
    ),
]
ChangeType = Annotated[Literal["new", "change", "delete", "reload"], Meta(extra_json_schema=TEXT)]
TargetKind = Annotated[Literal["instance", "machine", "zone", "group"], Meta(extra_json_schema=TEXT)]
EarlierName = Annotated[str, Meta(description="Its name, if it came from an earlier tool.")]
Behind = Annotated[int, Meta(description="Log entries that it has not taken yet. Known to the leader.")]
Truncated = Annotated[bool, Meta(description="There are more than the answer lists.")]
Next = Annotated[str, Meta(description="The `after` of the next page. Absent on the last one.")]


class ResponseStatus(TypedDict):
    """Whether the registry did what was asked. `partial_fail`: the answer lists what failed; the rest was done."""

    status: Annotated[Literal["success", "partial_fail", "fail"], Meta(extra_json_schema=TEXT)]
    error_code: Annotated[
        Literal["success", "bad-request", "service-unavailable", "rate-limited", "internal-error"],
        Meta(extra_json_schema=TEXT),
    ]
    error_message: NotRequired[str]


class Done(TypedDict):
    response_status: ResponseStatus


def answer(name: str, about: str | None = None, **fields: Any) -> type:
    """The type of an answer that has ``fields``, unless the registry refused the request."""
    optional = [(field, kind | UnsetType, UNSET) for field, kind in fields.items()]
    return msgspec.defstruct(name, [("response_status", ResponseStatus), *optional], namespace={"__doc__": about})


class Described(TypedDict, total=False):
    """What every form of an instance may have."""

    group_id: str
    machine_name: str
    protocol: str
    health_check_url: str
    metadata: dict[str, str]


class NewInstance(Described):
    """An instance to register. Region, service and instance id identify it."""

    region_id: str
    zone_id: NotRequired[str]
    service_id: Name
    instance_id: Name
    ip: NotRequired[str]
    port: NotRequired[Port]
    url: str
    status: NotRequired[Annotated[str, Meta(description="`up` if absent. Look-ups of a service show only these.")]]
    lease_ttl_ms: NotRequired[
        Annotated[
            int, Meta(ge=1, le=31_622_400_000, description="Renew every third of this time.", extra_json_schema=LONG)
        ]
    ]
    expected_revision: NotRequired[Expected]
    expected_epoch: NotRequired[Expected]


class InstanceKey(TypedDict):
    """The identity of an instance."""

    region_id: str
    service_id: Name
    instance_id: Name
    expected_revision: NotRequired[Expected]
    expected_epoch: NotRequired[Expected]


class Instance(Described):
    """A registered instance."""

    region_id: str
    zone_id: str
    service_id: str
    instance_id: str
    ip: str
    port: Port
    url: str
    status: Annotated[Literal["starting", "up", "down", "unhealthy", "unknown"], Meta(extra_json_schema=TEXT)]
    held: NotRequired[
        Annotated[bool, Meta(description="The instance is silent, but kept while too many are silent at once.")]
    ]
    revision: NotRequired[Revision]
    lease_epoch: NotRequired[Revision]


class FailedInstance(Instance):
    """An instance that was not registered, and why. Of a failed condition also what is there; 0: nothing."""

    error_code: str
    error_message: str
    current_revision: NotRequired[Revision]
    current_epoch: NotRequired[Revision]


class FailedKey(TypedDict):
    """A key that was refused or is unknown."""

    region_id: str
    service_id: str
    instance_id: str
    error_code: NotRequired[str]
    error_message: NotRequired[str]
    current_revision: NotRequired[Revision]
    current_epoch: NotRequired[Revision]


class Instances(TypedDict):
    instances: list[NewInstance]


class InstanceKeys(TypedDict):
    instance_keys: list[InstanceKey]


class ServiceRouteGroup(TypedDict):
    group_key: str
    weight: int
    instance_ids: list[str]
    metadata: dict[str, str]


class ServiceRoute(TypedDict):
    """How callers should divide their requests between groups of instances."""

    route_id: str
    strategy: str
    groups: list[ServiceRouteGroup]


class Service(TypedDict):
    service_id: str
    instances: list[Instance]
    route_rules: NotRequired[list[ServiceRoute]]
    logic_instances: NotRequired[list[Instance]]


class ServiceName(TypedDict):
    service_id: Name


class ServiceNames(TypedDict):
    discovery_configs: list[ServiceName]


class Change(TypedDict):
    revision: Revision
    change_type: ChangeType
    change_time: Millis
    instance: Instance
    because: NotRequired[Annotated[Cause, Meta(extra_json_schema=TEXT)]]


class Zone(TypedDict):
    region_id: str
    zone_id: str


class Node(TypedDict):
    url: str
    zone: Zone


class CoveredService(TypedDict):
    """A service with instances of the target."""

    service_id: str
    instances: Annotated[int, Meta(description="Registered instances that the target covers.")]
    registered: Annotated[int, Meta(description="All registered instances of the service.")]
    in_traffic: Annotated[int, Meta(description="Those that look-ups list after the order.")]


class Event(TypedDict):
    """What happened to an instance. Or the order of an operator, with its target: then it has `by` and `reason`."""

    at: Millis
    event: Annotated[
        Literal[
            "registered",
            "changed",
            "replaced",
            "expired",
            "unregistered",
            "removed",
            "pulled-out",
            "brought-back",
            "pull-out",
            "bring-back",
        ],
        Meta(extra_json_schema=TEXT),
    ]
    region_id: NotRequired[str]
    zone_id: NotRequired[str]
    service_id: NotRequired[str]
    instance_id: NotRequired[str]
    group_id: NotRequired[str]
    ip: NotRequired[str]
    address: NotRequired[Annotated[str, Meta(description="IP address of the client that asked for it.")]]
    in_traffic: NotRequired[Annotated[bool, Meta(description="Whether look-ups list the instance since then.")]]
    target: NotRequired[TargetKind]
    operation: NotRequired[EarlierName]
    by: NotRequired[str]
    reason: NotRequired[str]


class Reason(TypedDict):
    """A reason why an instance is not there, or not as expected."""

    code: Annotated[
        Literal[
            "listed",
            "never-seen",
            "other-spelling",
            "expired",
            "unregistered",
            "removed",
            "replaced",
            "pulled-out",
            "held",
            "not-up",
            "other-region",
            "other-zone",
        ],
        Meta(extra_json_schema=TEXT),
    ]
    text: str
    region_id: NotRequired[str]
    service_id: NotRequired[str]
    instance_id: NotRequired[str]


class ServiceCounts(TypedDict):
    """A service and its instances: all, those that operators left in traffic, and those of them that are up."""

    service_id: str
    registered: int
    in_traffic: int
    up: int
    zones: list[str]


class RegisteredInstance(Described):
    """An instance as it was registered, whether clients see it, and its lease."""

    region_id: NotRequired[str]
    zone_id: NotRequired[str]
    service_id: str
    instance_id: str
    ip: NotRequired[str]
    port: Port
    url: NotRequired[str]
    status: NotRequired[str]
    in_traffic: Annotated[bool, Meta(description="No operator took it out.")]
    held: Annotated[bool, Meta(description="It is silent, but kept while too many are silent at once.")]
    revision: Revision
    lease_epoch: Revision
    lease_ttl_ms: Duration
    lease_left_ms: Duration
    registered_at: Millis
    renewed_at: Millis


class Order(TypedDict):
    """Who took a target out of traffic, and why."""

    by: NotRequired[str]
    reason: NotRequired[str]
    operation: NotRequired[EarlierName]
    at: Millis
    until: NotRequired[Millis]


class OutOfTraffic(TypedDict):
    """An instance, a machine, or a zone or group of a service that is out of traffic."""

    target: TargetKind
    region_id: str
    zone_id: NotRequired[str]
    service_id: NotRequired[str]
    instance_id: NotRequired[str]
    group_id: NotRequired[str]
    ip: NotRequired[str]
    orders: list[Order]


class RoutedGroup(TypedDict):
    """A group of instances, and the part of the requests that it gets."""

    region_id: NotRequired[str]
    zone_id: NotRequired[str]
    group_id: str
    share: Annotated[float, Meta(ge=0, le=1)]
    weight: NotRequired[int]
    new_weight: NotRequired[Annotated[int, Meta(description="Counts after `release`.")]]


class RouteRule(TypedDict):
    service_id: str
    name: str
    status: str
    strategy: str
    groups: list[RoutedGroup]


class Listener(TypedDict):
    """A client that is told of changes, and how many it has not taken yet."""

    address: NotRequired[Annotated[str, Meta(description="Absent behind a proxy.")]]
    services: NotRequired[Annotated[list[str], Meta(description="At most 20. Absent: all.")]]
    service_count: NotRequired[int]
    behind: int


class Listeners(Done):
    """At most 1,000 of them. `count` is the number of all."""

    count: int
    listeners: list[Listener]
    truncated: Truncated


class ClusterMember(TypedDict):
    node_id: str
    incarnation: Annotated[int, Meta(description="How many earlier members had this name.")]
    votes: Annotated[bool, Meta(description="A new member has no vote until it is promoted.")]
    leads: bool
    connected: Annotated[bool, Meta(description="Whether the node that answers reaches it.")]
    behind: NotRequired[Behind]
    address: NotRequired[Annotated[str, Meta(description="For the other members.")]]
    url: Annotated[str, Meta(description="For clients. Empty until it has started.")]
    region_id: str
    zone_id: str


class Members(Done):
    members: list[ClusterMember]
    removed: Annotated[list[str], Meta(description="Names of former members that were not added again.")]


class CreatedToken(Done):
    id: str
    token: NotRequired[Annotated[str, Meta(description="The secret. No other answer has it.")]]


class AccessToken(TypedDict):
    id: str
    right: Annotated[Permission, Meta(extra_json_schema=TEXT)]
    services: Annotated[
        list[str], Meta(description="The right `register` counts for services whose names begin so. Empty: for all.")
    ]
    ends_at: NotRequired[Millis]
    used_at: NotRequired[Millis]
    certificate: Annotated[bool, Meta(description="It has no secret: clients show a certificate with its name.")]


class Tokens(Done):
    tokens: list[AccessToken]


class Report(Members):
    """What a node knows of itself and of the cluster."""

    node_id: str
    cluster_id: NotRequired[Annotated[str, Meta(description="Absent until all members run 0.3.0 or later.")]]
    version: str
    ready: bool
    reasons: Annotated[list[str], Meta(description="Why it is not ready.")]
    warnings: list[str]
    role: str
    leader_id: NotRequired[Annotated[str, Meta(description="Absent without a leader.")]]
    term: int
    state_age_ms: NotRequired[Annotated[int, Meta(description="How old its state may be. Absent: not known.")]]
    applied_index: int
    committed_index: int
    revision: Revision
    log_format: int
    services: int
    instances: int
    differing: Annotated[list[str], Meta(description="Members whose state differs.")]
    protection: NotRequired[
        Annotated[str, Meta(description="`registry` or `services`, while it keeps silent instances.")]
    ]


class Fault(TypedDict):
    """A request that cannot be read or is not allowed. The message names the wrong part and what is allowed."""

    timestamp: Millis
    status: int
    error: str
    message: str
    path: str
