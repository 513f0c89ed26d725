"""Orders of operators: ``POST …/api/pull-out`` takes instances out of traffic, ``…/api/bring-back`` lets them return.

Such an order names one target: an instance, a machine, a zone of a service or a group of it. The instances need not be
registered yet, and keep their leases. Those that register later stay out as well. The earlier servers have the same
operations under ``/api/management/``; ``bring-back`` also ends what was begun there.

``GET …/api/traffic`` shows what is out of traffic now, and how route rules divide requests. ``POST …/api/release`` lets
the new weights of a rule count. Tools of the earlier Java servers make the rules.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from typing import Annotated, Literal, TypeVar

import msgspec
from msgspec import UNSET, Meta, UnsetType

from artemis.api.http.cache import parts_of
from artemis.api.http.context import HandlerContext
from artemis.api.http.errors import bad_request
from artemis.api.http.options import READ_PARAMETERS, read_parameters
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse, Refusal
from artemis.api.protocols.artemis.registry.instances import name_request
from artemis.api.protocols.artemis.registry.writes import propose
from artemis.api.server.arrivals import budget_left
from artemis.catalog.services import ServiceView
from artemis.commands import Manage
from artemis.management.edits import Begin, Edit, End, PutGroup, ReleaseLink
from artemis.management.model import Author, Group, GroupKey, Link, Operations, RouteRule, Target, targets_of
from artemis.management.routes import ACTIVE, fixed_weight, is_active
from artemis.management.routing import Name as RuleName
from artemis.model import canonical
from artemis.outcomes import Managed
from artemis.registry import Registry

PULL_OUT = "pull-out"
"""Name of the operation in the log, and for the paths of the earlier servers."""
UNTIL_MS_MAX = 366 * 86_400_000
SUMMARY_SERVICES_MAX = 10
ROWS_MAX = 1_000
ROWS_BYTES_MAX = 256 * 1024

T = TypeVar("T")
Fields = dict[str, object]
Name = Annotated[str, Meta(pattern=r"\S", description="Compared without case.")]
Reason = Annotated[str, Meta(pattern=r"\S", max_length=1_000)]
By = Annotated[str, Meta(pattern=r"\S", max_length=200, description="Who wants it: a person or a program.")]
DryRun = Annotated[bool, Meta(description="Only say what it would do.")]
Region = Annotated[str, Meta(description="The region of the node if absent; empty for none.")] | UnsetType


class OneInstance(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One instance, registered or not."""

    service_id: Name
    instance_id: Name
    region_id: Region = UNSET


class Machine(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """All instances with this IP address, of all services."""

    ip: Name
    region_id: Region = UNSET


class ServiceZone(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """All instances of a service in one zone."""

    service_id: Name
    zone_id: Name
    region_id: Region = UNSET


class ServiceGroup(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """All instances of a service in one zone that name this group. Those that name none are in `default`."""

    service_id: Name
    zone_id: Name
    group_id: Name
    region_id: Region = UNSET


class BringBack(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Exactly one of `instance`, `machine`, `zone` and `group`, and who wants it why."""

    instance: OneInstance | UnsetType = UNSET
    machine: Machine | UnsetType = UNSET
    zone: ServiceZone | UnsetType = UNSET
    group: ServiceGroup | UnsetType = UNSET
    reason: Reason
    by: By
    dry_run: DryRun = False


class PullOut(BringBack, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """As `BringBack`, for a limited time if `until` is given."""

    until: (
        Annotated[
            int,
            Meta(
                ge=0,
                description="It returns by itself then. In milliseconds since 1970-01-01 UTC.",
                extra_json_schema={"format": "int64"},
            ),
        ]
        | UnsetType
    ) = UNSET


class Release(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A route rule of a service, and who wants its new weights to count, and why."""

    service_id: Name
    rule: Annotated[str, Meta(pattern=r"\S", description="Its name.")]
    reason: Reason
    by: By
    dry_run: DryRun = False


class TrafficRoutes:
    """Handlers. They raise ``HTTPException`` for requests that cannot be read."""

    def __init__(self, context: HandlerContext) -> None:
        self._context = context
        self._node = context.node

    async def pull_out(self, request: ApiRequest) -> ApiResponse:
        """Take a target out of traffic."""
        order = await self._context.sent(request, PullOut)
        now_ms = self._context.now_ms()
        if order.until is not UNSET and not now_ms < order.until <= now_ms + UNTIL_MS_MAX:
            raise bad_request(f"until: must be a time within the next 366 days, in milliseconds, not {order.until}")
        target = self._target(order)
        edits: list[Edit] = []
        if target.kind == "group":
            # Operations count only for groups that exist.
            key = GroupKey(target.service_id, target.region_id, target.zone_id, target.name)
            edits.append(PutGroup(key, "", None, ACTIVE, create_only=True))
        edits.append(Begin(target, PULL_OUT, None if order.until is UNSET else order.until - now_ms))
        return await self._operate(request, "pull-out", order, edits)

    async def bring_back(self, request: ApiRequest) -> ApiResponse:
        """End all operations on a target, whoever began them."""
        order = await self._context.sent(request, BringBack)
        return await self._operate(request, "bring-back", order, [End(self._target(order))])

    async def _operate(
        self, request: ApiRequest, kind: Literal["pull-out", "bring-back"], order: BringBack, edits: list[Edit]
    ) -> ApiResponse:
        await self._carry_out(request, kind, order, lambda: edits)
        registry = self._node.registry
        services = await covered(registry, self._target(order).canonical, out=kind == "pull-out")
        return self._context.told(request, {"summary": summary(services), "services": services}, "linearizable")

    async def _carry_out(
        self, request: ApiRequest, kind: str, order: BringBack | Release, edits: Callable[[], Sequence[Edit]]
    ) -> None:
        """Make the ``edits`` of an order, or none for a dry run. Raises ``ArtemisError``.

        ``kind``: the last part of its path.
        """
        request.audit_fields = lambda: msgspec.to_builtins(order)
        options = self._context.options.write(request)
        if options.expected_revision is not None:
            raise bad_request("If-Match, If-None-Match: must not be sent; an operation has no conditions")
        if order.dry_run or isinstance(order, Release):  # what is to be released depends on the state
            await self._context.consistency.reach(self._context.options.read(request))
        if not order.dry_run and (wanted := tuple(edits())):
            name = name_request(options.request_id, (kind, order))
            now_ms, address = self._context.now_ms(), request.address or ""
            label = kind if isinstance(order, Release) else "create"
            by = Author(order.by, "", label, order.reason, address=address, at_ms=now_ms)
            left_ms = budget_left(request.scope, options.timeout_ms)
            await propose(self._node, Manage(wanted, by), Managed, name, left_ms, request.address)

    def _target(self, order: BringBack) -> Target:
        named = [each for each in (order.instance, order.machine, order.zone, order.group) if each is not UNSET]
        if len(named) != 1:
            raise bad_request(f"body: must have exactly one of instance, machine, zone, group, not {len(named)}")
        target = named[0]
        region_id = self._context.settings.region_id if target.region_id is UNSET else target.region_id
        match target:
            case Machine():
                return Target("server", region_id, name=target.ip)
            case OneInstance():
                return Target("instance", region_id, target.service_id, name=target.instance_id)
            case ServiceZone():
                return Target("zone", region_id, target.service_id, target.zone_id)
            case ServiceGroup():
                return Target("group", region_id, target.service_id, target.zone_id, target.group_id)

    async def traffic(self, request: ApiRequest) -> ApiResponse:
        """The newest targets and the first rules, and how many there are. ``service``: its own, and all machines."""
        service_id = canonical(read_parameters(request.query, ("service", *READ_PARAMETERS)).get("service"))

        async def found() -> Fields:
            management = self._node.registry.management
            held = management.out_of_traffic()
            out = [each for each in held if not service_id or canonical(each.target.service_id) in ("", service_id)]
            named = management.routing.rules.of_service(service_id) if service_id else management.routing.rules.values()
            rules = [rule for rule in named if not rule.deleted]
            newest, first = list(_some(reversed(out))), list(_some(rules))
            return {
                "out": list(map(self._order, newest)),
                "outTotal": len(out),
                "rules": list(map(self._rule, first)),
                "rulesTotal": len(rules),
                "truncated": len(newest) < len(out) or len(first) < len(rules),
            }

        return await self._context.reported(request, found)

    async def release(self, request: ApiRequest) -> ApiResponse:
        """Let the weights count that were given to the groups of a rule. Answers the rule after it."""
        order = await self._context.sent(request, Release)

        def named() -> RouteRule | None:
            key = RuleName(canonical(order.service_id), canonical(order.rule))
            rule = self._node.registry.management.routing.rules.get(key)
            return None if rule is None or rule.deleted else rule

        def edits() -> Sequence[Edit]:
            rule = named()
            return [] if rule is None else [ReleaseLink(rule.name, link.group) for link in rule.links if _is_new(link)]

        await self._carry_out(request, "release", order, edits)
        rule = named()
        if rule is None:
            raise Refusal("bad-request", f"rule: must be a route rule of {order.service_id!r}, not {order.rule!r}")
        return self._context.told(request, {"rule": self._rule(rule)}, "linearizable")

    def _order(self, held: Operations) -> Fields:
        """What is out, and why."""
        offset_ms = self._context.epoch_offset_ms()
        orders = [
            {
                "operation": None if each.name == PULL_OUT else each.name,
                "by": each.by.operator_id or None,
                "reason": each.by.reason,
                "at": each.by.at_ms,
                "until": None if each.until_ms is None else each.until_ms + offset_ms,
            }
            for each in held.operations
        ]
        return {**target_fields(held.target), "orders": orders}

    def _rule(self, rule: RouteRule) -> Fields:
        """A rule with the part of the requests that each of its groups gets."""
        groups = self._node.registry.management.routing.groups
        linked = [(link, group) for link in rule.links if (group := groups.get(link.group)) and not group.deleted]
        weights = [_counting(rule, link, group) for link, group in linked]
        total = sum(weights) or 1
        return {
            "serviceId": rule.service_id,
            "name": rule.name,
            "status": canonical(rule.status),
            "strategy": rule.strategy,
            "groups": [
                {
                    "regionId": group.key.region_id or None,
                    "zoneId": group.key.zone_id or None,
                    "groupId": group.key.name,
                    "share": weight / total,
                    "weight": link.weight,
                    "newWeight": link.unreleased_weight if _is_new(link) else None,
                }
                for (link, group), weight in zip(linked, weights, strict=True)
            ],
        }


async def covered(registry: Registry, target: Target, *, out: bool) -> list[Fields]:
    """A row for each service with instances of ``target`` (canonical): how many of them are registered, and how many
    instances look-ups list after the order. ``out``: it takes them out, else they return.

    The result is the same before and after the order is carried out.
    """
    views: dict[str, ServiceView] = {}
    instances, gained = Counter[str](), Counter[str]()
    async for some in parts_of(registry.near(target), ROWS_MAX):
        for record in some:
            instance, key = record.instance, record.key
            view = views.get(key.service_id) or registry.whole_service(key.service_id)
            if view is None or (present := view.find(key)) is None or target not in targets_of(instance, key):
                continue
            views[key.service_id] = view.frozen()
            instances[key.service_id] += 1
            if out:
                gained[key.service_id] -= present.lease_id not in view.hidden
            elif present.lease_id in view.hidden:
                holding = registry.management.hiding(instance, key)
                gained[key.service_id] += all(held.target.canonical == target for held in holding)
    return [
        {
            "serviceId": view.service_id,
            "instances": instances[name],
            "registered": len(view),
            "inTraffic": len(view) - len(view.hidden) + gained[name],
        }
        for name, view in sorted(views.items())
    ]


def summary(services: list[Fields]) -> str:
    """Such as "3 of 5 instances of orders"."""
    parts = [f"{one['instances']} of {one['registered']} instances of {one['serviceId']}" for one in services]
    if len(parts) > SUMMARY_SERVICES_MAX:
        parts[SUMMARY_SERVICES_MAX:] = [f"and of {len(parts) - SUMMARY_SERVICES_MAX} other services"]
    return ", ".join(parts) or "no registered instance"


def target_fields(target: Target) -> Fields:
    """What an operation is on, in the words of ``pull-out``."""
    kind = "machine" if target.kind == "server" else target.kind
    own = {"instance": "instanceId", "machine": "ip", "group": "groupId"}.get(kind)
    return {
        "target": kind,
        "regionId": target.region_id,
        "zoneId": target.zone_id or None,
        "serviceId": target.service_id or None,
        **({} if own is None else {own: target.name}),
    }


def _some(rows: Iterable[T]) -> Iterator[T]:
    """As many as fit into one answer."""
    size = 0
    for row in islice(rows, ROWS_MAX):
        yield row
        if (size := size + len(msgspec.msgpack.encode(row))) > ROWS_BYTES_MAX:
            return


def _is_new(link: Link) -> bool:
    """Whether its weight was changed and does not count yet."""
    return link.weight != link.unreleased_weight


def _counting(rule: RouteRule, link: Link, group: Group) -> int:
    return fixed_weight(link.weight) if is_active(rule.status) and is_active(group.status) else 0
