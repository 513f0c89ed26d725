"""The objects in responses to operators. Handlers build them, and the OpenAPI document is generated from them.

Fields are sent in this order. None is omitted in snake_case and null in camelCase; ``UNSET`` is always omitted.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Literal

from msgspec import UNSET, Meta, Struct, UnsetType

from artemis.api.http.readers import ReaderProtocol
from artemis.api.protocols.common.watchers import Listener
from artemis.api.service.cluster import Contact
from artemis.api.service.event_filters import ActorInfo
from artemis.api.service.findings import HealthFinding
from artemis.api.service.traffic.target_fields import TargetFields
from artemis.checks.definitions import Outcome
from artemis.model import Verdict

INT64 = {"format": "int64"}
"""Without this format, code generators may choose 32 bits."""

Revision = Annotated[int, Meta(ge=0, extra_json_schema=INT64)]
Millis = Annotated[int, Meta(description="Milliseconds since 1970-01-01 UTC.", extra_json_schema=INT64)]
Truncated = Annotated[bool, Meta(description="Whether the list was truncated.")]
OperationName = Annotated[
    str, Meta(description="The operation's name, if it was made through the Java server's management API.")
]


class Order(Struct, kw_only=True):
    """Who took a target out of traffic, and why."""

    operation: OperationName | None = None
    by: str | None = None
    reason: str | None = None
    at: Millis
    until: Millis | None = None
    actor: ActorInfo | UnsetType = UNSET


class OutOfTraffic(TargetFields, kw_only=True):
    """An instance, a machine, or a zone or group of a service that is out of traffic."""

    orders: list[Order]


class HistoryGap(Struct):
    """A period in which the responding member recorded no history. Events from it may be missing or lack details."""

    since: Annotated[
        int,
        Meta(
            description="Milliseconds since 1970. 0 for the gap before the member's first start.",
            extra_json_schema=INT64,
        ),
    ]
    until: Millis


class Fault(Struct):
    """A request that is invalid or not allowed. The message names the invalid part and what is allowed."""

    timestamp: Millis
    status: int
    error: str
    message: str
    path: str


class BelowMinimumFault(Fault, kw_only=True):
    """A pull-out would leave fewer available instances than `min_available`. Nothing was changed."""

    code: Literal["below-minimum"]
    remaining: Annotated[
        dict[str, int], Meta(description="At most 100 services, each with the available instances that it would keep.")
    ]


class CheckState(Struct, kw_only=True):
    """The verdict of a health check, and the transition that led to it."""

    type: str
    name: str | None = None
    verdict: Verdict
    since: Millis
    reason: Annotated[str | None, Meta(description="Why the check is not passing, such as `refused` or `status`.")] = (
        None
    )
    code: Annotated[int | None, Meta(description="The HTTP or gRPC status.")] = None
    seen_by: Annotated[list[str], Meta(description="The members whose probes caused the verdict.")]
    note: Annotated[str | None, Meta(description="The text of a TTL report.")] = None
    summary: Annotated[str, Meta(description="Human-readable summary of reason, members and note.")]


class ListedCheck(CheckState, kw_only=True):
    """A health check of an instance. Header values and the query of a URL are never shown."""

    region_id: str
    service_id: str
    instance_id: str
    target: Annotated[str, Meta(description="What is probed. Empty for a TTL check.")]
    interval_ms: int | None = None
    timeout_ms: int | None = None
    ttl_ms: Annotated[int, Meta(extra_json_schema=INT64)] | None = None
    remove_after_ms: Annotated[int, Meta(extra_json_schema=INT64)] | None = None
    probers: Annotated[list[str], Meta(description="The members that currently probe the check.")]
    suspected_by: Annotated[
        str | None,
        Meta(description="A member whose probe has failed, until another member confirms or overrules that."),
    ] = None


class ProbedCheck(Struct, kw_only=True):
    """The result of one probe."""

    region_id: str
    type: str
    name: str | None = None
    target: str
    result: Outcome
    reason: str | None = None
    code: int | None = None
    summary: str


class Listeners(Struct):
    """At most 1,000 watchers. `count` is the total."""

    count: int
    listeners: list[Listener]
    truncated: Truncated
    missing_members: Annotated[
        list[str] | None,
        Meta(description="With `members=all`: members that did not respond, or are too old for this query."),
    ] = None


class Reader(Struct, kw_only=True):
    """A client that has read instances in the last ten minutes. Programs that send equal requests from one address
    appear as one."""

    address: Annotated[str | None, Meta(description="The address of the client, or of its proxy.")] = None
    token: Annotated[str | None, Meta(description="The name of its token.")] = None
    subject: Annotated[str | None, Meta(description="The subject of its JWT.")] = None
    user_agent: str | None = None
    protocol: ReaderProtocol
    services: Annotated[list[str] | None, Meta(description="At most 20. Absent if its requests name no service.")] = (
        None
    )
    service_count: int | None = None
    age_ms: Annotated[int, Meta(description="The time since its last read.")]
    interval_ms: Annotated[int | None, Meta(description="The longest gap between its last six reads.")] = None
    polling: Annotated[bool, Meta(description="It has read regularly, and has not stopped.")]
    watching: Annotated[bool, Meta(description="Its reads start a watch, or are blocking queries of Consul.")]
    passing: Annotated[bool | None, Meta(description="For Consul: whether it asks only for passing instances.")] = None


class ReadersWarning(Struct):
    """A reason why the list of readers is incomplete."""

    code: Literal["truncated", "no-response", "table-full", "restarted"]
    text: str


class Readers(Struct):
    """At most 1,000 readers, the slowest pollers first."""

    readers: list[Reader]
    warnings: list[ReadersWarning]


class ClusterMember(Struct, kw_only=True):
    node_id: str
    incarnation: Annotated[int, Meta(description="How many earlier members had this name.")]
    votes: Annotated[bool, Meta(description="A new member is a learner until it is promoted.")]
    leads: bool
    connected: Annotated[
        bool, Meta(description="Whether the node has a connection to the member, which may be frozen.")
    ]
    contact: Annotated[
        Contact,
        Meta(
            description="`silent`: connected, but without a report for 5 s. `unreachable`: not connected. "
            "`unknown`: connected, but the node has no leader, and so gets no reports."
        ),
    ]
    behind: Annotated[int | None, Meta(description="Replication lag, in log entries. Known only to the leader.")] = None
    address: Annotated[str | None, Meta(description="The member's Raft address.")] = None
    url: Annotated[str, Meta(description="The member's client URL. Empty until it has started.")]
    region_id: str
    zone_id: str


class Members(Struct, kw_only=True):
    members: list[ClusterMember]
    removed: Annotated[list[str], Meta(description="Names of former members that were not added again.")]


class Report(Struct, kw_only=True):
    """What a node knows of itself and of the cluster."""

    node_id: str
    cluster: Annotated[str, Meta(description="The setting `cluster_name`.")]
    cluster_id: Annotated[str | None, Meta(description="Absent until the cluster has an id.")] = None
    version: str
    ready: bool
    reasons: Annotated[Sequence[str], Meta(description="Why the node is not ready.")]
    warnings: list[str]
    bootstrap_warnings: Annotated[
        Sequence[str], Meta(description="The warnings about members that still run with `--bootstrap`.")
    ] = ()
    findings: list[HealthFinding]
    healthy_peers: Annotated[
        list[str], Meta(description="The other members that the node reaches, and whose state is correct and current.")
    ]
    role: str
    leader_id: Annotated[str | None, Meta(description="Absent without a leader.")] = None
    term: int
    state_age_ms: Annotated[
        int | None, Meta(description="Upper bound on the staleness of the node's state. Absent if unknown.")
    ] = None
    applied_index: int
    committed_index: int
    revision: Revision
    log_format: int
    rollback_version: Annotated[
        str | None, Meta(description="Until an upgrade is finalized, the earlier version that can open the data.")
    ] = None
    upgrade_hold_members: Annotated[
        Sequence[str],
        Meta(description="The members that have an `upgrade_hold`, among this node and those connected to it."),
    ] = ()
    certificate_expires_ms: Annotated[
        int | None, Meta(description="When the node's certificate or its CA expires, in Unix time. Absent without TLS.")
    ] = None
    services: int
    instances: int
    differing: Annotated[Sequence[str], Meta(description="Members whose state differs.")]
    protection: Annotated[str | None, Meta(description="`registry` or `services`, while protection is on.")] = None
    stale_imports: Annotated[list[str] | UnsetType, Meta(description="Regions whose links are stale.")] = UNSET
    failover_count: Annotated[int | UnsetType, Meta(description="Services that use another region.")] = UNSET
    failover_services: Annotated[list[str] | UnsetType, Meta(description="The first ten of them.")] = UNSET
