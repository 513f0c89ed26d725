"""``…/api/pull-out``, ``…/bring-back``, ``…/release`` and ``…/traffic``.

The management routes of the Java server work on the same state: ``bring-back`` also ends operations that were begun
there, and route rules are created there. The docstrings of the request structs appear in the OpenAPI document.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Annotated, TypeVar

import msgspec
from msgspec import UNSET, Meta, UnsetType
from msgspec.structs import asdict

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.options import READ_PARAMETERS, call_context, read_parameters
from artemis.api.http.responses import ApiResponse, Refusal
from artemis.api.protocols.admin import schemas
from artemis.api.protocols.admin.bodies import Fields, parse_body, report, to_fields
from artemis.api.protocols.artemis.parsing import DialectRequest
from artemis.api.protocols.common.responses import respond
from artemis.api.service.context import CallContext
from artemis.api.service.traffic import PULL_OUT, CoveredService
from artemis.errors import InvalidInput
from artemis.management.model import Operations, RouteRule, Target
from artemis.management.routing import ScopedName as RuleName
from artemis.model import canonical

SUMMARY_SERVICES_MAX = 10
ROWS_MAX = 1_000
ROWS_BYTES_MAX = 256 * 1024

T = TypeVar("T")
Name = Annotated[str, Meta(pattern=r"\S", description="Case-insensitive.")]
Reason = Annotated[str, Meta(pattern=r"\S", max_length=1_000)]
By = Annotated[str, Meta(pattern=r"\S", max_length=200, description="The person or program that requests the change.")]
DryRun = Annotated[bool, Meta(description="Report the effect without changing anything.")]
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
                description="When the pull-out expires, in milliseconds since 1970-01-01 UTC.",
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
    """The traffic handlers. They raise ``HTTPException`` for malformed requests."""

    def __init__(self, deps: Dependencies) -> None:
        self._deps = deps
        self._traffic = deps.layer.traffic

    async def pull_out(self, request: DialectRequest) -> ApiResponse:
        """Take a target out of traffic."""
        body = await parse_body(request, self._deps.settings, PullOut)
        try:
            duration_ms = None if body.until is UNSET else self._traffic.duration_until(body.until)
        except InvalidInput as exc:
            raise bad_request(exc.message) from exc
        target, call = self._target(body), self._call(request, body)
        if not body.dry_run:
            by = self._traffic.author(call, body.by, body.reason)
            await self._traffic.pull_out(call, target, by, duration_ms=duration_ms, request=("pull-out", body))
        return await self._impact(request, body, target, pulled_out=True)

    async def bring_back(self, request: DialectRequest) -> ApiResponse:
        """End all operations on a target, whoever began them."""
        body = await parse_body(request, self._deps.settings, BringBack)
        target, call = self._target(body), self._call(request, body)
        if not body.dry_run:
            by = self._traffic.author(call, body.by, body.reason)
            await self._traffic.bring_back(call, target, by, request=("bring-back", body))
        return await self._impact(request, body, target, pulled_out=False)

    async def release(self, request: DialectRequest) -> ApiResponse:
        """Activate the changed weights of a route rule, and respond with the rule."""
        body = await parse_body(request, self._deps.settings, Release)
        call, options = self._call(request, body), self._deps.options.read(request)
        name = RuleName(canonical(body.service_id), canonical(body.rule))
        by = self._traffic.author(call, body.by, body.reason, "release")
        rule = await self._traffic.release(call, options, name, by, dry_run=body.dry_run, request=("release", body))
        if rule is None:
            raise Refusal("bad-request", f"rule: must be a route rule of {body.service_id!r}, not {body.rule!r}")
        return respond(self._deps.node, request, {"rule": self._rule_fields(rule)}, "linearizable")

    async def traffic(self, request: DialectRequest) -> ApiResponse:
        """List the newest pull-outs and the first route rules, with their totals."""
        service_id = canonical(read_parameters(request.query, ("service", *READ_PARAMETERS)).get("service"))

        async def query() -> Fields:
            out, rules = self._traffic.pull_outs(service_id), self._traffic.rules(service_id)
            newest, first = list(_first_page(reversed(out))), list(_first_page(rules))
            return {
                "out": list(map(self._pull_out_fields, newest)),
                "outTotal": len(out),
                "rules": list(map(self._rule_fields, first)),
                "rulesTotal": len(rules),
                "truncated": len(newest) < len(out) or len(first) < len(rules),
            }

        return await report(self._deps, request, query)

    def _call(self, request: DialectRequest, body: BringBack | Release) -> CallContext:
        request.audit_fields = lambda: msgspec.to_builtins(body)
        options = self._deps.options.write(request)
        if options.expected_revision is not None:
            raise bad_request("If-Match, If-None-Match: must not be sent; an operation has no conditions")
        return call_context(request, options)

    async def _impact(
        self, request: DialectRequest, body: BringBack, target: Target, *, pulled_out: bool
    ) -> ApiResponse:
        if body.dry_run:  # no write has brought this node up to date
            await self._deps.layer.consistency.wait(self._deps.options.read(request))
        services = await self._traffic.impact(target, pulled_out=pulled_out)
        fields = {"summary": _summary(services), "services": list(map(to_fields, services))}
        return respond(self._deps.node, request, fields, "linearizable")

    def _target(self, body: BringBack) -> Target:
        named = [each for each in (body.instance, body.machine, body.zone, body.group) if each is not UNSET]
        if len(named) != 1:
            raise bad_request(f"body: must have exactly one of instance, machine, zone, group, not {len(named)}")
        target = named[0]
        region_id = self._deps.settings.region_id if target.region_id is UNSET else target.region_id
        match target:
            case Machine():
                return Target("server", region_id, name=target.ip)
            case OneInstance():
                return Target("instance", region_id, target.service_id, name=target.instance_id)
            case ServiceZone():
                return Target("zone", region_id, target.service_id, target.zone_id)
            case ServiceGroup():
                return Target("group", region_id, target.service_id, target.zone_id, target.group_id)

    def _pull_out_fields(self, held: Operations) -> Fields:
        offset_ms = self._deps.layer.clock.offset_ms()
        orders = [
            schemas.Order(
                operation=None if each.name == PULL_OUT else each.name,
                by=each.by.operator_id or None,
                reason=each.by.reason,
                at=each.by.at_ms,
                until=None if each.until_ms is None else each.until_ms + offset_ms,
            )
            for each in held.operations
        ]
        return to_fields(schemas.OutOfTraffic(**asdict(target_fields(held.target)), orders=orders))

    def _rule_fields(self, rule: RouteRule) -> Fields:
        groups = self._traffic.shares(rule)
        return to_fields(schemas.RouteRule(rule.service_id, rule.name, canonical(rule.status), rule.strategy, groups))


def _summary(services: list[CoveredService]) -> str:
    """A sentence such as "3 of 5 instances of orders"."""
    parts = [f"{each.instances} of {each.registered} instances of {each.service_id}" for each in services]
    if len(parts) > SUMMARY_SERVICES_MAX:
        parts[SUMMARY_SERVICES_MAX:] = [f"and of {len(parts) - SUMMARY_SERVICES_MAX} other services"]
    return ", ".join(parts) or "no registered instance"


def target_fields(target: Target) -> schemas.TargetFields:
    """Describe a target in the terms of a ``pull-out`` request."""
    kind: schemas.TargetKind = "machine" if target.kind == "server" else target.kind
    name_field = {"instance": "instance_id", "machine": "ip", "group": "group_id"}.get(kind)
    name = {} if name_field is None else {name_field: target.name}
    return schemas.TargetFields(kind, target.region_id, target.zone_id or None, target.service_id or None, **name)


def _first_page(rows: Iterable[T]) -> Iterator[T]:
    """The leading rows that fit into one response."""
    size = 0
    for row in islice(rows, ROWS_MAX):
        yield row
        if (size := size + len(msgspec.msgpack.encode(row))) > ROWS_BYTES_MAX:
            return
