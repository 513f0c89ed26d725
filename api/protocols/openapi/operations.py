"""The operations of the API document, each once, as new clients use it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from artemis.api.protocols.admin.members import ChangeMember
from artemis.api.protocols.admin.tokens import NewToken, TokenName
from artemis.api.protocols.admin.traffic import BringBack, PullOut, Release
from artemis.api.protocols.openapi import types
from artemis.api.protocols.openapi.types import answer

Example = Mapping[str, object]


class Operation(NamedTuple):
    """One operation. ``parameters`` are names in ``PARAMETERS``; a ``!`` at the end marks those that are required."""

    name: str
    route: str
    """Method and path."""
    summary: str
    description: str
    answer: type
    example: Example
    """An answer, without its status."""
    parameters: tuple[str, ...] = ()
    body: type | None = None
    sent: Example | None = None
    """An example of the body."""


_KEY = {"region_id": "lab", "service_id": "orders", "instance_id": "orders-1"}
_NAMED = {**_KEY, "zone_id": "zone1", "url": "http://10.0.0.7:8080/"}
_INSTANCE = {**_NAMED, "ip": "", "port": 0, "status": "up"}
_SERVICE = {"service_id": "orders", "instances": [_INSTANCE]}
_ORDER = {"instance": _KEY, "reason": "its disk fails", "by": "ann"}
_COVERED = {"service_id": "orders", "instances": 1, "registered": 1}
_ZONE = {"region_id": "lab", "zone_id": "zone1"}
_NODE = {"url": "http://n1.test:8080", "zone": _ZONE}
_MEMBER = {"votes": True, "leads": True, "connected": True, "behind": 0, "address": "n1.test:9080"}
_MEMBERS = {"members": [{"node_id": "n1", "incarnation": 0, **_MEMBER, "url": _NODE["url"], **_ZONE}], "removed": []}
_READ = ("x-artemis-consistency", "x-artemis-min-revision", "x-artemis-max-stale-ms", "x-artemis-timeout-ms")
_READ_INSTANCES = (*_READ, "x-artemis-instance-revisions")
_WRITE = ("x-artemis-request-id", "x-artemis-timeout-ms")

_RENEWED = answer("Renewed", failed_instance_keys=list[types.FailedKey])
_OPERATED = answer("Operated", summary=str, services=list[types.CoveredService])

OPERATIONS: Mapping[str, tuple[Operation, ...]] = {
    "registry": (
        Operation(
            "registerInstances",
            "POST /api/registry/register",
            "Register instances",
            "Registers or replaces each instance and starts its lease. All of them appear together.",
            answer("Registered", failed_instances=list[types.FailedInstance]),
            {},
            _WRITE,
            types.Instances,
            {"instances": [{**_NAMED, "lease_ttl_ms": 20_000}]},
        ),
        Operation(
            "renewLeases",
            "POST /api/registry/heartbeat",
            "Renew leases",
            "Restarts the lease of each instance. If the status is `partial_fail`, register the listed instances again:"
            " their leases have ended.",
            _RENEWED,
            {},
            _WRITE,
            types.InstanceKeys,
            {"instance_keys": [_KEY]},
        ),
        Operation(
            "unregisterInstances",
            "POST /api/registry/unregister",
            "Remove instances",
            "Removes each instance. It is a success if there is none.",
            _RENEWED,
            {},
            _WRITE,
            types.InstanceKeys,
            {"instance_keys": [_KEY]},
        ),
    ),
    "discovery": (
        Operation(
            "getService",
            "GET /api/discovery/service",
            "Look up one service",
            "Shows the instances that are `up`. An unknown service is `bad-request`.",
            answer("FoundService", service=types.Service),
            {"service": _SERVICE},
            ("service_id!", "region_id", "zone_id", *_READ_INSTANCES),
        ),
        Operation(
            "lookUpServices",
            "POST /api/discovery/lookup",
            "Look up several services",
            "Shows the instances that are `up`, at one revision and in the order of the request. An unknown service is "
            "empty.",
            answer("FoundServices", services=list[types.Service]),
            {"services": [_SERVICE]},
            _READ_INSTANCES,
            types.ServiceNames,
            {"discovery_configs": [{"service_id": "orders"}]},
        ),
        Operation(
            "listServices",
            "GET /api/discovery/services",
            "List all services",
            "Shows all instances of all services, at one revision.",
            answer("AllServices", services=list[types.Service], version=types.Version),
            {"services": [_SERVICE], "version": 1},
            ("region_id", "zone_id", *_READ_INSTANCES),
        ),
        Operation(
            "watchChanges",
            "GET /api/watch",
            "Wait for changes",
            "Answers when something changes after `since`, or after `wait` milliseconds. Ask again, at any node, with "
            "the `revision` of the answer.",
            answer(
                "Changes",
                "`changes` and the `revision` to go on from. Or `compacted`: read the services again, and go on from"
                " there.",
                changes=list[types.Change],
                revision=types.Revision,
                compacted=bool,
                oldest=types.Oldest,
            ),
            {
                "changes": [
                    {"revision": 1, "change_type": "new", "change_time": 1_700_000_000_000, "instance": _INSTANCE}
                ],
                "revision": 1,
            },
            ("since!", "wait", "services"),
        ),
        Operation(
            "listNodes",
            "GET /api/cluster/up-registry-nodes",
            "List the nodes that can serve now",
            "The nodes in the zone of this node come first.",
            answer("Nodes", nodes=list[types.Node]),
            {"nodes": [_NODE]},
        ),
    ),
    "traffic": (
        Operation(
            "pullOut",
            "POST /api/pull-out",
            "Take instances out of traffic",
            "Hides an instance, the instances of a machine, or those of a service in a zone or group. They keep their "
            "leases. They stay out when they register again, until `bring-back` or `until`.",
            _OPERATED,
            {"summary": "1 of 1 instances of orders", "services": [{**_COVERED, "in_traffic": 0}]},
            _WRITE,
            PullOut,
            _ORDER,
        ),
        Operation(
            "bringBack",
            "POST /api/bring-back",
            "Bring instances back",
            "Ends all operations on this target. Instances that are also out for another target stay out.",
            _OPERATED,
            {"summary": "1 of 1 instances of orders", "services": [{**_COVERED, "in_traffic": 1}]},
            _WRITE,
            BringBack,
            _ORDER,
        ),
        Operation(
            "getHistory",
            "GET /api/history",
            "What happened to instances",
            "The newest events first, with the orders of operators.",
            answer(
                "History",
                "The newest events first. All changes since `complete_since` are known.",
                complete_since=types.Millis,
                events=list[types.Event],
                truncated=types.Truncated,
            ),
            {
                "complete_since": 0,
                "events": [
                    {
                        "at": 1_700_000_000_000,
                        "event": "registered",
                        **_KEY,
                        "zone_id": "zone1",
                        "address": "127.0.0.1",
                        "in_traffic": True,
                    }
                ],
                "truncated": False,
            },
            ("service", "instance", "history:since", "limit", *_READ),
        ),
        Operation(
            "explain",
            "GET /api/why",
            "Why is an instance not there?",
            "Needs `service` and `instance`, or `ip`. `region` and `zone` are those of the client that does not find"
            " it.",
            answer("Reasons", reasons=list[types.Reason], truncated=types.Truncated),
            {
                "reasons": [
                    {
                        "code": "listed",
                        "text": "It is listed at http://10.0.0.7:8080/, and last renewed its lease at "
                        "2023-11-14 22:13:20 UTC.",
                        **_KEY,
                    }
                ],
                "truncated": False,
            },
            ("service", "instance", "ip", "region", "zone", *_READ),
        ),
        Operation(
            "listServiceCounts",
            "GET /api/services",
            "List services with the number of their instances",
            "Those whose name contains `text`, by name and in pages.",
            answer("ServiceList", services=list[types.ServiceCounts], next=types.Next),
            {"services": [{"service_id": "orders", "registered": 1, "in_traffic": 1, "up": 1, "zones": ["zone1"]}]},
            ("text", "trouble", "after", "limit", *_READ),
        ),
        Operation(
            "listInstances",
            "GET /api/instances",
            "List instances with their leases",
            "Also those that look-ups do not show. Those whose id, address, machine or URL contains `text`, in pages.",
            answer("InstanceList", instances=list[types.RegisteredInstance], next=types.Next),
            {
                "instances": [
                    {
                        **_NAMED,
                        "port": 0,
                        "in_traffic": True,
                        "held": False,
                        "revision": 1,
                        "lease_epoch": 1,
                        "lease_ttl_ms": 20_000,
                        "lease_left_ms": 20_000,
                        "registered_at": 1_700_000_000_000,
                        "renewed_at": 1_700_000_000_000,
                    }
                ]
            },
            ("text", "service", "instance", "trouble", "after", "limit", *_READ),
        ),
        Operation(
            "getTraffic",
            "GET /api/traffic",
            "What is out of traffic, and how do route rules divide requests?",
            "With `service`: what concerns this service, and all machines.",
            answer(
                "Traffic",
                "At most 1,000 targets, the newest first, and 1,000 rules. The totals count all.",
                out=list[types.OutOfTraffic],
                out_total=int,
                rules=list[types.RouteRule],
                rules_total=int,
                truncated=types.Truncated,
            ),
            {
                "out": [
                    {
                        "target": "instance",
                        **_KEY,
                        "orders": [{"by": "ann", "reason": "its disk fails", "at": 1_700_000_000_000}],
                    }
                ],
                "out_total": 1,
                "rules": [],
                "rules_total": 0,
                "truncated": False,
            },
            ("service", *_READ),
        ),
        Operation(
            "release",
            "POST /api/release",
            "Let new weights of a route rule count",
            "Answers the rule after it. Tools of the earlier Java servers make the rules.",
            answer("Released", rule=types.RouteRule),
            {
                "rule": {
                    "service_id": "orders",
                    "name": "canary",
                    "status": "active",
                    "strategy": "weighted-round-robin",
                    "groups": [
                        {"region_id": "lab", "zone_id": "zone1", "group_id": "next", "share": 1.0, "weight": 10}
                    ],
                }
            },
            _WRITE,
            Release,
            {"service_id": "orders", "rule": "canary", "reason": "no errors", "by": "ann"},
        ),
    ),
    "cluster": (
        Operation(
            "changeMembers",
            "POST /api/members/change",
            "Add, promote, move or remove a member, or let it lead",
            "Answers when the change is committed. To ask for it again changes nothing more.",
            types.Members,
            _MEMBERS,
            ("x-artemis-timeout-ms",),
            ChangeMember,
            {"id": "n1", "change": "lead"},
        ),
        Operation(
            "getReport",
            "GET /api/status/report",
            "Is the cluster well, and who are its members?",
            "What the node that answers knows. It needs no leader.",
            types.Report,
            {
                "node_id": "n1",
                "version": "0.2.0",
                "ready": True,
                "reasons": [],
                "warnings": [],
                "role": "leader",
                "leader_id": "n1",
                "term": 3,
                "state_age_ms": 0,
                "applied_index": 2,
                "committed_index": 2,
                "revision": 1,
                "log_format": 6,
                "services": 1,
                "instances": 1,
                "differing": [],
                **_MEMBERS,
            },
        ),
        Operation(
            "listListeners",
            "GET /api/status/listeners",
            "Who listens to changes?",
            "Watches, long polls and WebSockets at the node that answers: those of `service`, or all.",
            types.Listeners,
            {"count": 0, "listeners": [], "truncated": False},
            ("service",),
        ),
        Operation(
            "listTokens",
            "GET /api/tokens",
            "List tokens",
            "Without their secrets.",
            types.Tokens,
            {"tokens": [{"id": "ci", "right": "register", "services": ["orders"], "certificate": False}]},
        ),
        Operation(
            "createToken",
            "POST /api/tokens/create",
            "Create a token",
            "Replaces the token with this id.",
            types.CreatedToken,
            {"id": "ci", "token": "…"},
            ("x-artemis-timeout-ms",),
            NewToken,
            {"id": "ci", "right": "register", "services": ["orders"]},
        ),
        Operation(
            "deleteToken",
            "POST /api/tokens/delete",
            "Delete a token",
            "It is a success if there is none.",
            types.Done,
            {},
            ("x-artemis-timeout-ms",),
            TokenName,
            {"id": "ci"},
        ),
    ),
}
"""By tag."""
