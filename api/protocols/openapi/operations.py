"""The texts, schemas and examples of the OpenAPI document.

Each route's ``Operation.openapi`` is the ``name`` of an entry here. The entry gets its method and path from that route.
"""

# mypy: disable-error-code="valid-type"

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple, get_type_hints

from artemis.api.protocols.admin import failover, hosts, instances, issuers, regions, teams, tokens
from artemis.api.protocols.admin import schemas as admin
from artemis.api.protocols.admin.checks import RunChecks, TtlReport
from artemis.api.protocols.admin.losses import Dismissal
from artemis.api.protocols.admin.members import ChangedMembers, ChangeMember
from artemis.api.protocols.admin.rules import PromoteGroup, RollBackRule, SetRule
from artemis.api.protocols.admin.traffic import BringBack, PullOut, RuleChange
from artemis.api.protocols.openapi import schemas
from artemis.api.protocols.openapi.schemas import described, response, response_of
from artemis.api.service.consul.declarations import DeclaredHost
from artemis.api.service.instances import RemovedInstance
from artemis.api.service.outages.lost_services import LostService
from artemis.api.service.reports.inventory import ServiceCounts
from artemis.api.service.reports.machines import MachineCounts
from artemis.api.service.teams.service import ListedTeam
from artemis.api.service.traffic.effects import Effect
from artemis.api.service.traffic.rule_reports import RuleEffect
from artemis.api.service.traffic.shares import RuleShares

Example = Mapping[str, object]


class DocumentedOperation(NamedTuple):
    """The description of one operation in the OpenAPI document.

    ``parameters`` are keys of ``document.PARAMETERS``. A final ``!`` marks a required parameter.
    """

    name: str
    """The ``operationId``."""
    summary: str
    description: str
    response: type
    example: Example
    """An example of the response, without its status."""
    parameters: tuple[str, ...] = ()
    body: type | None = None
    sent: Example | None = None
    """An example of the body."""
    conflict: type | None = None
    """The body of an HTTP 409 response, if it is not a plain ``Fault``."""


_KEY = {"region_id": "lab", "service_id": "orders", "instance_id": "orders-1"}
_NAMED = {**_KEY, "zone_id": "zone1", "url": "http://10.0.0.7:8080/"}
_INSTANCE = {**_NAMED, "ip": "", "port": 0, "status": "up"}
_SERVICE = {"service_id": "orders", "instances": [_INSTANCE]}
_ORDER = {"instance": _KEY, "reason": "its disk fails", "by": "ann"}
_COVERED = {"service_id": "orders", "instances": 1, "registered": 1, "changed": 1}
_ZONE = {"region_id": "lab", "zone_id": "zone1"}
_NODE = {"url": "http://n1.test:8080", "zone": _ZONE}
_MEMBER = {
    "votes": True,
    "leads": True,
    "connected": True,
    "contact": "responding",
    "behind": 0,
    "address": "n1.test:9080",
}
_MEMBERS = {"members": [{"node_id": "n1", "incarnation": 0, **_MEMBER, "url": _NODE["url"], **_ZONE}], "removed": []}
_TCP = {"type": "tcp", "target": "10.0.0.7:8080"}
_CHECK = {
    **_KEY,
    **_TCP,
    "verdict": "starting",
    "since": 1_700_000_000_000,
    "seen_by": [],
    "summary": "",
    "interval_ms": 10_000,
    "timeout_ms": 2_000,
    "probers": [],
}
_TOKEN = {
    "id": "ci",
    "right": "register",
    "services": ["orders"],
    "certificate": False,
    "created_by": {"token": "tests"},
    "created_at": 1_700_000_000_000,
}
_HOST: dict[str, object] = {"name": "db-host-1", "address": "10.0.0.2", "metadata": {"rack": "r7"}}
_TEAM = {"name": "shop", "services": ["shop-"], "exact_services": ["cart"], "keys": ["config/shop/"], "share": "10%"}
_QUOTAS = {"instances": 500_000, "bytes": 2**28, "checks": 50_000, "probes": 3_000, "keys": 200_000, "key_bytes": 2**26}
_USAGE = [{"quota": name, "used": 0, "cluster_limit": most, "limit": most // 10} for name, most in _QUOTAS.items()]
_LISTED_TEAM = {**_TEAM, "usage": _USAGE}
_ISSUER = {"name": "corp", "url": "https://login.example", "audiences": ["artemis"], "name_claim": "email"}
_LISTED_ISSUER = {**_ISSUER, "fixed_keys": True, "key_ids": ["1"]}
_PUBLIC_KEY = {"kty": "OKP", "crv": "Ed25519", "kid": "1", "x": "lniiSVNXa0tqNjcU2L7j5FUSfAZwAD6zPZxYNuT9T_Q"}
_EU = {"region": "eu", "urls": ["https://n1.eu.test:8080"]}
_COPY = {"name": "eu", "state": "current", "age_ms": 500, "revision": 1, "instances": 1, "instances_max": 100_000}
_POLICY = {"service_id": "orders", "regions": ["eu"], "min_up": 2, "by": "ann", "reason": "second site"}
_DEGRADED = described(str, "Why the member's history database was not used, or lacks the latest events.")
_READ = ("x-artemis-consistency", "x-artemis-min-revision", "x-artemis-max-stale-ms", "x-artemis-timeout-ms")
_READ_INSTANCES = (*_READ, "x-artemis-instance-revisions", "rule", "lookup:tag")
_WRITE = ("x-artemis-request-id", "x-artemis-timeout-ms")

_VERSION = described(int, "The revision of the response.", extra_json_schema=admin.INT64)
_OLDEST = described(int, "The oldest revision that can still be watched.", extra_json_schema=admin.INT64)
_RENEWED = response("Renewed", failed_instance_keys=list[schemas.FailedKey])
FAILURE = schemas.derive(
    "Failure",
    "A failed request. Only `message` is always present. A batch lists its failed instances, and a watch says whether "
    "its changes are no longer retained.",
    admin.Fault,
    required="message",
    response_status=schemas.ResponseStatus,
    failed_instances=list[schemas.FailedInstance],
    failed_instance_keys=list[schemas.FailedKey],
    compacted=bool,
    oldest=_OLDEST,
    revision=admin.Revision,
)
_OPERATED = schemas.refusable("Operated", Effect)
_RULE_CHANGED = schemas.refusable("RuleChanged", RuleEffect)
_FILTERS = ("filter:region", "filter:zone", "group", "machine", "tag", "metadata", "health", "team")
_RULE_CHANGE = {"service_id": "orders", "rule": "canary", "reason": "no errors", "by": "ann"}


def _rule_example(summary: str, weight: int, share: float) -> Example:
    """An example response to a change of a route rule, whose only group has ``weight`` and ``share`` afterwards."""
    group = {**_ZONE, "group_id": "default", "share": share, "weight": weight, "available": 1, "effective_share": share}
    rule = {"service_id": "orders", "name": "canary", "status": "active", "strategy": "weighted-round-robin"}
    return {"summary": summary, "rule": {**rule, "groups": [group]}, "warnings": [], "needs_confirmation": False}


OPERATIONS: Mapping[str, tuple[DocumentedOperation, ...]] = {
    "registry": (
        DocumentedOperation(
            "registerInstances",
            "Register instances",
            "Registers or replaces each instance and starts its lease. All of them appear together.",
            response("Registered", failed_instances=list[schemas.FailedInstance]),
            {},
            _WRITE,
            schemas.Instances,
            {"instances": [{**_NAMED, "lease_ttl_ms": 20_000}]},
        ),
        DocumentedOperation(
            "renewLeases",
            "Renew leases",
            "Restarts the lease of each instance. Register the instances in `failed_instance_keys` again: their leases "
            "have expired. If that applies to all, the response is HTTP 404.",
            _RENEWED,
            {},
            _WRITE,
            schemas.InstanceKeys,
            {"instance_keys": [_KEY]},
        ),
        DocumentedOperation(
            "unregisterInstances",
            "Remove instances",
            "Removes each instance. It is not an error if there is none.",
            _RENEWED,
            {},
            (*_WRITE, "x-artemis-crash"),
            schemas.InstanceKeys,
            {"instance_keys": [_KEY]},
        ),
    ),
    "discovery": (
        DocumentedOperation(
            "getService",
            "Look up one service",
            "Shows the serving instances. An unknown service gets HTTP 404.",
            response("FoundService", service=schemas.Service),
            {"service": _SERVICE},
            ("service_id!", "region_id", "zone_id", *_READ_INSTANCES),
        ),
        DocumentedOperation(
            "lookUpServices",
            "Look up several services",
            "Shows the serving instances, at one revision and in the order of the request. An unknown "
            "service is empty.",
            response("FoundServices", services=list[schemas.Service]),
            {"services": [_SERVICE]},
            _READ_INSTANCES,
            schemas.ServiceNames,
            {"discovery_configs": [{"service_id": "orders"}]},
        ),
        DocumentedOperation(
            "listServices",
            "List all services",
            "Shows all instances of all services, at one revision.",
            response("AllServices", services=list[schemas.Service], version=_VERSION),
            {"services": [_SERVICE], "version": 1},
            ("from", "region_id", "zone_id", *_READ_INSTANCES),
        ),
        DocumentedOperation(
            "watchChanges",
            "Wait for changes",
            "Responds when something changes after `since`, or after `wait` milliseconds. Repeat at any node with "
            "the `revision` of the response. After HTTP 410, or a streamed line with `compacted`, read the services "
            "again and continue from the revision of that read.",
            response(
                "Changes",
                "`changes`, and the `revision` to continue from.",
                changes=list[schemas.Change],
                revision=admin.Revision,
                compacted=bool,
                oldest=_OLDEST,
            ),
            {
                "changes": [
                    {"revision": 1, "change_type": "new", "change_time": 1_700_000_000_000, "instance": _INSTANCE}
                ],
                "revision": 1,
            },
            ("since!", "wait", "services", "from", "x-artemis-stream"),
        ),
        DocumentedOperation(
            "listNodes",
            "List the nodes that can serve requests now",
            "The nodes in the zone of this node come first.",
            response("Nodes", nodes=list[schemas.Node]),
            {"nodes": [_NODE]},
        ),
    ),
    "checks": (
        DocumentedOperation(
            "listChecks",
            "List health checks",
            "Checks with their verdicts and the members that probe them, paginated. `text` is searched in the ids, "
            "and in the type, name, target and summary of each check.",
            response(
                "CheckList",
                checks=list[admin.ListedCheck],
                counts=described(dict[str, int], "The matching checks by verdict, on all pages. Ignores `verdict`."),
                next=schemas.Next,
                truncated=admin.Truncated,
            ),
            {
                "checks": [_CHECK],
                "counts": {"failing": 0, "held": 0, "starting": 1, "warning": 0, "passing": 0},
                "truncated": False,
            },
            ("service", "instance", "verdict", "text", "checks:sort", "after", "limit", *_READ),
        ),
        DocumentedOperation(
            "reportCheck",
            "Report to a TTL check",
            "Sets its verdict and restarts its TTL. It does not renew a lease.",
            response("Reported"),
            {},
            ("x-artemis-timeout-ms",),
            TtlReport,
            {**_KEY, "verdict": "passing"},
        ),
        DocumentedOperation(
            "runChecks",
            "Probe an instance now",
            "The responding node probes each HTTP, TCP and gRPC check once. No verdict changes.",
            response("ProbeResults", node_id=str, results=list[admin.ProbedCheck]),
            {"node_id": "n1", "results": [{"region_id": "lab", **_TCP, "result": "pass", "summary": ""}]},
            (),
            RunChecks,
            {"service_id": "orders", "instance_id": "orders-1"},
        ),
    ),
    "traffic": (
        DocumentedOperation(
            "pullOut",
            "Take instances out of traffic",
            "Hides one instance, or those of a machine, zone or group, from lookups. They keep their "
            "leases. They stay out when they register again, until `bring-back` or `until`.",
            _OPERATED,
            {
                "summary": "1 of 1 instances of orders",
                "services": [{**_COVERED, "in_traffic": 0, "available_before": 1, "available": 0}],
                "warnings": [{"code": "none-available", "text": "This leaves orders without an available instance."}],
                "needs_confirmation": True,
            },
            _WRITE,
            PullOut,
            _ORDER,
            conflict=admin.BelowMinimumFault,
        ),
        DocumentedOperation(
            "bringBack",
            "Bring instances back",
            "Ends the pull-out of this target that has the same `by`, or else all its pull-outs. "
            "Instances that another pull-out covers stay out.",
            _OPERATED,
            {
                "summary": "1 of 1 instances of orders",
                "services": [{**_COVERED, "in_traffic": 1, "available_before": 0, "available": 1}],
                "warnings": [],
                "needs_confirmation": False,
            },
            _WRITE,
            BringBack,
            _ORDER,
        ),
        DocumentedOperation(
            "getHistory",
            "List instance and operator events",
            "The newest events first, with the actions of operators.",
            response(
                "History",
                "The newest events first. All changes since `complete_since` are known.",
                complete_since=admin.Millis,
                events=list[schemas.Event],
                older=described(str, "The `before` of the next page. Absent on the last page."),
                truncated=admin.Truncated,
                gaps=list[admin.HistoryGap],
                degraded=_DEGRADED,
                not_permitted=described(list[str], "The parts of `include` that the caller may not read."),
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
                        "serving": 1,
                        "url": "http://10.0.0.7:8080/",
                    }
                ],
                "truncated": False,
            },
            (
                "service",
                "instance",
                "history:since",
                "until",
                "actor",
                "history:by",
                "before",
                "limit",
                "collapse",
                "include",
                "key_text",
                *_READ,
            ),
        ),
        DocumentedOperation(
            "getAvailability",
            "Chart the serving instances of a service",
            "The fewest serving instances in each interval of `period`, and the newest operator actions "
            "in that period.",
            response(
                "Availability",
                since=admin.Millis,
                step_ms=described(int, "The length of each interval. The last one contains the present."),
                serving=described(list[int], "-1 for an interval of which the member has no record."),
                actions=list[schemas.Event],
                truncated=admin.Truncated,
                gaps=described(
                    list[admin.HistoryGap], "During these gaps, fewer instances may have served than `serving` shows."
                ),
                degraded=_DEGRADED,
            ),
            {
                "since": 1_699_996_440_000,
                "step_ms": 60_000,
                "serving": [*[-1] * 59, 1],
                "actions": [],
                "truncated": False,
            },
            ("chart:service!", "period", *_READ),
        ),
        DocumentedOperation(
            "listOutages",
            "List the periods in which a service had no serving instance",
            "The outages that overlap the time from `since` to `until`, the latest start first.",
            response(
                "Outages",
                "All outages that began since `complete_since` are listed, except in `gaps`.",
                complete_since=admin.Millis,
                outages=list[schemas.Outage],
                older=described(str, "The `before` of the next page. Absent on the last page."),
                truncated=admin.Truncated,
                gaps=described(list[admin.HistoryGap], "The outages of these periods may be missing."),
                degraded=described(str, "Why the latest outages, or all of them, may be missing."),
                services_down=described(int, "With `count`: the services that have an ongoing outage."),
            ),
            {"complete_since": 0, "outages": [], "truncated": False},
            (
                "service",
                "team",
                "outages:since",
                "outages:until",
                "orderly",
                "ongoing",
                "latest",
                "undismissed",
                "outages:count",
                "before",
                "limit",
                *_READ,
            ),
        ),
        DocumentedOperation(
            "explain",
            "Explain why an instance is not listed",
            "Requires `service`, `instance` or both, or else `ip`, which may have a port or be a URL. "
            "`region` and `zone` locate the client whose lookups miss the instance.",
            response("Reasons", reasons=list[schemas.Reason], truncated=admin.Truncated),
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
        DocumentedOperation(
            "listServiceCounts",
            "List services with the number of their instances",
            "Services whose name contains `text`, sorted by name and paginated.",
            response("ServiceList", services=list[ServiceCounts], next=schemas.Next, hints=schemas.Hints),
            {"services": [{"service_id": "orders", "registered": 1, "in_traffic": 1, "up": 1, "zones": ["zone1"]}]},
            (
                "text",
                *_FILTERS,
                "trouble",
                "warnings",
                "explain",
                "list:from",
                "services:sort",
                "after",
                "limit",
                *_READ,
            ),
        ),
        DocumentedOperation(
            "listInstances",
            "List instances with their leases",
            "Instances whose id, address, machine or URL contains `text`, paginated. Includes instances that lookups "
            "hide.",
            response(
                "InstanceList", instances=list[schemas.RegisteredInstance], next=schemas.Next, hints=schemas.Hints
            ),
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
                        "available": True,
                        "state": "up",
                        "routing_state": "up",
                        "machine": "10.0.0.7",
                        "tags": [],
                    }
                ]
            },
            (
                "text",
                "service",
                "instance",
                "workers",
                *_FILTERS,
                "trouble",
                "warnings",
                "explain",
                "list:from",
                "instances:sort",
                "after",
                "limit",
                *_READ,
            ),
        ),
        DocumentedOperation(
            "listMachines",
            "List machines with the number of their instances",
            "Machines whose address or name contains `text`, paginated. A machine that is pulled out is always listed.",
            response("MachineList", machines=list[MachineCounts], next=schemas.Next, hints=schemas.Hints),
            {
                "machines": [
                    {
                        "ip": "10.0.0.7",
                        "region_id": "lab",
                        "names": [],
                        "zones": ["zone1"],
                        "services": ["orders"],
                        "registered": 1,
                        "in_traffic": 1,
                        "up": 1,
                        "pulled_out": False,
                    }
                ]
            },
            ("text", "filter:zone", "trouble", "warnings", "explain", "machines:sort", "after", "limit", *_READ),
        ),
        DocumentedOperation(
            "listLostServices",
            "List the services that have lost all instances",
            "The lost services whose id contains `text`, the longest-lived first, paginated.",
            response("LostServiceList", services=list[LostService], next=schemas.Next),
            {"services": []},
            ("text", "service", "team", "interrupted", "after", "limit", *_READ),
        ),
        DocumentedOperation(
            "registerInstance",
            "Register one instance, as an operator",
            "Without `force`, the response is 409 if a lease would replace a permanent instance, or if `default_id` is "
            "set and the instance with this id has another address. A program that registers itself uses "
            "`registerInstances`.",
            response("InstanceRegistered"),
            {},
            _WRITE,
            schemas.derive(
                "InstanceRegistration",
                None,
                instances.InstanceRegistration,
                required="instance",
                instance=schemas.NewInstance,
            ),
            {"instance": {**_NAMED, "instance_id": "orders-2", "lease_ttl_ms": 20_000}},
        ),
        DocumentedOperation(
            "unregisterInstance",
            "Remove one instance, as an operator",
            "Finds the regions of the instance. The response is 404 if there is nothing to remove. Removing the last "
            "instance that a lost service had dismisses the loss.",
            response("InstanceUnregistered", removed=list[RemovedInstance], refused=list[instances.RefusedRemoval]),
            {"removed": [{**_KEY, "instance_id": "orders-2", "permanent": False, "available": True}], "refused": []},
            _WRITE,
            instances.InstanceRemoval,
            {"service_id": "orders", "instance_id": "orders-2"},
        ),
        DocumentedOperation(
            "dismissLosses",
            "Dismiss the ongoing outages of services",
            "A service that returns and is lost again is reported again.",
            response(
                "DismissedLosses",
                dismissed=described(list[str], "The selected services that had an outage to dismiss."),
            ),
            {"dismissed": []},
            _WRITE,
            Dismissal,
            {"service_ids": ["nightly-report"]},
        ),
        DocumentedOperation(
            "getTraffic",
            "List pull-outs and route rules",
            "With `service`: only its rules and the pull-outs that can affect it, including those of all machines.",
            response(
                "Traffic",
                "At most 1,000 targets, the newest first, and 1,000 rules. The totals count all pages. An instance or "
                "target without a region counts as being in `home_regions`, the regions of the members.",
                out=list[admin.OutOfTraffic],
                out_total=int,
                rules=list[RuleShares],
                rules_total=int,
                truncated=admin.Truncated,
                cursor=described(str, "The `cursor` of the next page. Absent on the last page."),
                home_regions=list[str],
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
                "home_regions": ["lab"],
            },
            ("service", "rules", "cursor", "limit", *_READ),
        ),
        DocumentedOperation(
            "setRule",
            "Create a route rule, or change its weights",
            "The weights take effect at once and together, unless `stage` is true. Without `force`, refused "
            "if most of the weight goes to groups that have no instance and never had a share, or if a share of 0 for "
            "such a group has no effect.",
            _RULE_CHANGED,
            _rule_example("default 100%", 10, 1.0),
            _WRITE,
            SetRule,
            {**_RULE_CHANGE, "groups": [{"group_id": "default", "weight": 10}]},
        ),
        DocumentedOperation(
            "promoteGroup",
            "Finish a rollout",
            "Gives one group all requests, and ends the rollback pull-outs of groups without instances. Refused if the "
            "group has no available instance, unless `force` is true.",
            _RULE_CHANGED,
            _rule_example("default 100%", 100, 1.0),
            _WRITE,
            PromoteGroup,
            {**_RULE_CHANGE, "group_id": "default"},
        ),
        DocumentedOperation(
            "release",
            "Activate the staged weights of a route rule",
            "In a dry run, `rule` is the rule as it is now. Refused if a group with a staged weight has been "
            "rolled back since.",
            _RULE_CHANGED,
            _rule_example("default 100%", 20, 1.0),
            _WRITE,
            RuleChange,
            _RULE_CHANGE,
        ),
        DocumentedOperation(
            "rollBackRule",
            "Withdraw a canary, or restore the previous weights",
            "A group that is withdrawn stays pulled out until a request names it, or undoes that rollback. It is "
            "refused unless another group has a serving instance.",
            _RULE_CHANGED,
            _rule_example("default 100%", 10, 1.0),
            _WRITE,
            RollBackRule,
            _RULE_CHANGE,
        ),
        DocumentedOperation(
            "deleteRule",
            "Delete a route rule",
            "Callers then balance over all serving instances, whatever their group.",
            _RULE_CHANGED,
            _rule_example("callers choose among the 1 available instance", 10, 0.0),
            _WRITE,
            RuleChange,
            _RULE_CHANGE,
        ),
    ),
    "regions": (
        DocumentedOperation(
            "exportToRegion",
            "Let another region import services",
            "Responds with the fields of an invitation. 409 if the region has an export, unless `update`, "
            "`rotate` or `force` is true.",
            response_of(regions.CreatedExport),
            {"name": "us", "services": ["orders"], **_EU, "token": "…", "replaced": False},
            _WRITE,
            regions.NewExport,
            {"name": "us", "services": ["orders"]},
        ),
        DocumentedOperation(
            "importRegion",
            "Import the services of another region",
            "The node tests the invitation with one request. If the region is already imported, its "
            "imported instances stay.",
            response_of(regions.ChangedLink),
            {"name": "eu", "existed": False},
            _WRITE,
            regions.NewImport,
            {**_EU, "token": "…"},
        ),
        DocumentedOperation(
            "listRegions",
            "List imports and exports",
            "Secrets are not included.",
            response("Regions", "`region` is that of this cluster.", **get_type_hints(regions.Regions)),
            {
                "node_id": "n1",
                "region": "us",
                "imports": [
                    {**_COPY, "bytes": 86, "urls": _EU["urls"], "pinned": False, "polled_by": "n1", "errors": []}
                ],
                "exports": [],
            },
            _READ,
        ),
        DocumentedOperation(
            "setFailover",
            "Set or delete a failover policy",
            "While fewer than `min_up` of its own instances are available, the service also lists "
            "instances from `regions`.",
            response(
                "PolicyEffect",
                failover.PolicyEffect.__doc__,
                summary=str,
                services=list[failover.NeededRegions],
                existed=described(bool, "Whether there was a policy with this id before."),
                truncated=admin.Truncated,
            ),
            {
                "summary": "orders needs eu now",
                "services": [{"service_id": "orders", "regions": ["eu"]}],
                "existed": False,
                "truncated": False,
            },
            _WRITE,
            failover.NewPolicy,
            _POLICY,
        ),
        DocumentedOperation(
            "listFailover",
            "List failover policies and the regions in use",
            "Sorted by service id, in pages of at most 500. With `service`: only the policy that applies to it.",
            response(
                "FailoverList",
                "`in_failover` counts all services that use another region now.",
                services=list[failover.ServiceFailover],
                in_failover=int,
                next=schemas.Next,
            ),
            {
                "services": [
                    {
                        **_POLICY,
                        "policy": "orders",
                        "at": 1_700_000_000_000,
                        "in_use": [{"region": "eu", "since": 1_700_000_000_000, "leaving": False}],
                    }
                ],
                "in_failover": 1,
            },
            ("service", "after", "limit", *_READ),
        ),
        DocumentedOperation(
            "removeImport",
            "End an import and remove its instances",
            "Refused while a failover policy names the region.",
            response_of(regions.ChangedLink),
            {"name": "eu", "existed": True},
            ("x-artemis-timeout-ms",),
            regions.RegionName,
            {"name": "eu"},
        ),
        DocumentedOperation(
            "deleteExport",
            "End an export",
            "The copy in the other region stays, and becomes stale.",
            response_of(regions.ChangedLink),
            {"name": "us", "existed": True},
            ("x-artemis-timeout-ms",),
            regions.RegionName,
            {"name": "us"},
        ),
    ),
    "cluster": (
        DocumentedOperation(
            "changeMembers",
            "Add, promote, move, replace or remove a member, or transfer leadership to it",
            "Responds when the change is committed. A request with `id` is idempotent.",
            response_of(admin.Members, ChangedMembers),
            _MEMBERS,
            ("x-artemis-timeout-ms",),
            ChangeMember,
            {"id": "n1", "change": "lead"},
        ),
        DocumentedOperation(
            "getReport",
            "Show cluster health and members",
            "The responding node's view of the cluster. Works without a leader.",
            response_of(admin.Report, admin.Members),
            {
                "node_id": "n1",
                "cluster": "artemis",
                "version": "0.11.0",
                "ready": True,
                "reasons": [],
                "warnings": [],
                "bootstrap_warnings": [],
                "findings": [],
                "healthy_peers": [],
                "role": "leader",
                "leader_id": "n1",
                "term": 3,
                "state_age_ms": 0,
                "applied_index": 2,
                "committed_index": 2,
                "revision": 1,
                "log_format": 6,
                "upgrade_hold_members": [],
                "services": 1,
                "instances": 1,
                "differing": [],
                **_MEMBERS,
            },
        ),
        DocumentedOperation(
            "listListeners",
            "List watchers",
            "Watches, long polls and WebSockets at the responding node: those of `service`, or all. "
            "Clients that only make lookups are not counted.",
            response_of(admin.Listeners),
            {"count": 0, "listeners": [], "truncated": False},
            ("service", "members"),
        ),
        DocumentedOperation(
            "listReaders",
            "List recent readers",
            "The clients that have read instances over HTTP in the last ten minutes, at any member and in any "
            "protocol. DNS clients are not listed. `warnings` has each reason why the list is incomplete.",
            response_of(admin.Readers),
            {
                "readers": [],
                "warnings": [
                    {"code": "restarted", "text": "A process of n1 started 0 s ago, so earlier reads may be missing."}
                ],
            },
            ("readers:service", "limit", "readers:wait"),
        ),
        DocumentedOperation(
            "listTokens",
            "List tokens",
            "Secrets are not included.",
            response_of(tokens.Tokens),
            {"tokens": [_TOKEN]},
        ),
        DocumentedOperation(
            "createToken",
            "Create a token",
            "409 if the id is in use, unless `force` is true.",
            response_of(tokens.CreatedToken),
            {"id": "ci", "token": "…", "existed": False},
            _WRITE,
            tokens.NewToken,
            {"id": "ci", "right": "register", "services": ["orders"]},
        ),
        DocumentedOperation(
            "updateToken",
            "Change a token",
            "Replaces the given fields, and keeps the secret. An empty list clears a field, as null does for `days`.",
            response_of(tokens.UpdatedToken),
            {"before": _TOKEN, "after": {**_TOKEN, "services": ["orders", "cart"], "updated_by": _TOKEN["created_by"]}},
            _WRITE,
            tokens.TokenUpdate,
            {"id": "ci", "services": ["orders", "cart"]},
        ),
        DocumentedOperation(
            "rotateToken",
            "Give a token a new secret",
            "Earlier secrets work until the overlap ends. Without `days`, the expiry of the token stays.",
            response_of(tokens.RotatedToken),
            {"id": "ci", "token": "…", "overlap_ends_at": 1_700_003_600_000},
            ("x-artemis-timeout-ms",),
            tokens.TokenRotation,
            {"id": "ci", "overlap_ms": 3_600_000},
        ),
        DocumentedOperation(
            "whoAmI",
            "Show the caller's tokens",
            "Invalid credentials get 401 with the reason, whatever the setting `access` says.",
            response_of(tokens.Identity),
            {
                "access": "off",
                "address": "127.0.0.1",
                "cluster": "artemis",
                "right": "admin",
                "tokens": [{"id": "tests", "right": "admin", "services": [], "certificate": False}],
            },
        ),
        DocumentedOperation(
            "addIssuer",
            "Accept the JWTs of an identity provider",
            "Replaces the issuer with this name. A change that affects who is let in requires `force`. Without `jwks`, "
            "the node first fetches the keys from the provider.",
            response_of(issuers.ChangedIssuer),
            {"existed": False, "tokens": [], "issuer": _LISTED_ISSUER},
            _WRITE,
            issuers.NewIssuer,
            {**_ISSUER, "jwks": {"keys": [_PUBLIC_KEY]}},
        ),
        DocumentedOperation(
            "listIssuers",
            "List issuers",
            "Bearer tokens are not included.",
            response_of(issuers.Issuers),
            {"issuers": [{**_LISTED_ISSUER, "keys_changed_at": 1_700_000_000_000}]},
        ),
        DocumentedOperation(
            "removeIssuer",
            "Remove an issuer",
            "Its tokens stay, but match no JWT. It is not an error if there is none.",
            response_of(issuers.ChangedIssuer),
            {"existed": True, "tokens": []},
            _WRITE,
            issuers.IssuerName,
            {"name": "corp"},
        ),
        DocumentedOperation(
            "deleteToken",
            "Delete a token",
            "It is not an error if there is none.",
            response_of(tokens.DeletedToken),
            {"existed": True},
            _WRITE,
            tokens.TokenName,
            {"id": "ci"},
        ),
    ),
    "hosts": (
        DocumentedOperation(
            "declareHost",
            "Declare that a Consul node represents the host at its address",
            "Creates the Consul node if necessary. Services that the host registers through the agent API "
            "then belong to that node.",
            response(
                "DeclaredHostResponse",
                host=described(DeclaredHost, "Absent if the host was undeclared in the meantime."),
                former_address=described(str, "Only if the address of the node has changed."),
            ),
            {"host": _HOST | {"unmoved": 0}},
            _WRITE,
            hosts.NewHost,
            _HOST,
        ),
        DocumentedOperation(
            "listHosts",
            "List the declared hosts",
            "Sorted by name and paginated.",
            response("HostList", hosts=list[DeclaredHost], next=schemas.Next),
            {"hosts": [_HOST | {"unmoved": 0}]},
            ("after", "limit", *_READ),
        ),
        DocumentedOperation(
            "undeclareHost",
            "End the declaration of a host",
            "The node stays in the catalog. 404 if it is not declared.",
            response("UndeclaredHost"),
            {},
            _WRITE,
            hosts.HostName,
            {"name": "db-host-1"},
        ),
        DocumentedOperation(
            "endHostMaintenance",
            "End the maintenance mode of a host",
            "`name` may also be the host's address. 404 if the host is not in maintenance mode.",
            response("EndedHostMaintenance"),
            {},
            _WRITE,
            hosts.HostName,
            {"name": "db-host-1"},
        ),
    ),
    "teams": (
        DocumentedOperation(
            "setTeam",
            "Create or replace a team",
            "Refused (409) if another team owns one of its service ids or key prefixes. If the team "
            "already exceeds its quota share, nothing is removed.",
            response_of(teams.ChangedTeam),
            {"existed": False, "team": _LISTED_TEAM},
            _WRITE,
            teams.NewTeam,
            _TEAM,
        ),
        DocumentedOperation(
            "listTeams",
            "List teams with their usage",
            "Sorted by name and paginated. The last entry, `-`, has the services and keys without a team.",
            response("TeamList", teams=list[ListedTeam], next=schemas.Next),
            {"teams": [_LISTED_TEAM]},
            ("teams:name", "after", "limit", *_READ),
        ),
        DocumentedOperation(
            "deleteTeam",
            "Delete a team",
            "Its instances and keys stay. It is not an error if there is none.",
            response_of(teams.ChangedTeam),
            {"existed": True},
            _WRITE,
            teams.TeamName,
            {"name": "shop"},
        ),
    ),
}
"""The documented operations, by OpenAPI tag."""
