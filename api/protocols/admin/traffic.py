"""``…/api/pull-out``, ``…/bring-back`` and ``…/traffic``.

A pull-out drains its target, and a bring-back undrains it. The Java-compatible management routes work on the same state
and call a pull-out an operation, so ``bring-back`` also ends their operations. The docstrings of the request structs
appear in the OpenAPI document.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from http import HTTPStatus
from itertools import islice
from typing import Annotated, TypeVar

import msgspec
from msgspec import UNSET, Meta, UnsetType
from msgspec.structs import asdict

from artemis.api.common.errors import BelowMinimum
from artemis.api.common.text import whole_number
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.options import READ_PARAMETERS, read_number, read_parameters
from artemis.api.http.responses import NOT_APPLIED, ApiResponse
from artemis.api.protocols.admin import schemas
from artemis.api.protocols.admin.common import read_flag, report, wait_for_read, write_context
from artemis.api.protocols.common.bodies import Fields, parse_body, to_fields
from artemis.api.protocols.common.responses import respond
from artemis.api.protocols.dialects.parsing import DialectRequest
from artemis.api.service.context import CallContext
from artemis.api.service.event_filters import ActorInfo
from artemis.api.service.traffic.locating import Wanted
from artemis.api.service.traffic.service import UNTIL_MS_MAX, Intent
from artemis.api.service.traffic.target_fields import target_fields
from artemis.errors import InvalidInput
from artemis.model import canonical
from artemis.traffic.minimum import WORK_MAX
from artemis.traffic.model import PULL_OUT, Operations, Target

ROWS_MAX = 1_000
ROWS_BYTES_MAX = 256 * 1024

T = TypeVar("T")
Name = Annotated[str, Meta(pattern=r"\S", description="Case-insensitive.")]
Reason = Annotated[str, Meta(pattern=r"\S", max_length=1_000)]
By = Annotated[str, Meta(pattern=r"\S", max_length=200, description="The person or program that makes the change.")]
DryRun = Annotated[bool, Meta(description="Report the effect, but change nothing.")]
# Unset by default, so that this field does not change the ``idempotency_key`` of requests that omit it.
Strict = Annotated[bool, Meta(description="Fail instead of warning if a name matches nothing.")] | UnsetType
StrictByDefault = (
    Annotated[
        bool,
        Meta(
            description="True by default: fail if the target matches nothing, or if a pull-out would miss the callers"
            " of a bridged registry."
        ),
    ]
    | UnsetType
)
MinAvailable = (
    Annotated[
        int,
        Meta(
            ge=1,
            le=WORK_MAX,
            description="Fail with HTTP 409 unless each affected service keeps this many available addresses.",
        ),
    ]
    | UnsetType
)
Region = (
    Annotated[str, Meta(description="If omitted or empty, the node finds it. Required if there are several.")]
    | UnsetType
)


class OneInstance(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One instance, registered or not."""

    service_id: Name
    instance_id: Name
    region_id: Region = UNSET


class Machine(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """All instances with this address, of all services. An instance without `ip` has its URL's host as its address."""

    ip: Name
    region_id: Region = UNSET


class ServiceZone(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """All instances of a service in one zone. With `all_services` instead of `service_id`, those of every service."""

    service_id: Name | UnsetType = UNSET
    all_services: bool | UnsetType = UNSET
    zone_id: Name
    region_id: Region = UNSET


class ServiceGroup(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The instances of a service that name this group, in one zone or in all. Those that name none are in `default`."""

    service_id: Name
    zone_id: Annotated[str, Meta(description="Empty for instances without a zone.")] | UnsetType = UNSET
    all_zones: Annotated[bool, Meta(description="Instead of `zone_id`: wherever it runs, also later.")] | UnsetType = (
        UNSET
    )
    group_id: Name
    region_id: Region = UNSET


# ``RuleChange`` and ``TargetChange`` have no common base class, because inheriting would reorder the fields and so
# change each request's idempotency key.
class RuleChange(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A route rule of a service, with the author and the reason of a change."""

    service_id: Name
    rule: Annotated[str, Meta(pattern=r"\S", description="Its name.")]
    reason: Reason
    by: By
    dry_run: DryRun = False
    strict: Strict = UNSET


class TargetChange(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Exactly one of `instance`, `machine`, `zone` and `group`, with the author and the reason."""

    instance: OneInstance | UnsetType = UNSET
    machine: Machine | UnsetType = UNSET
    zone: ServiceZone | UnsetType = UNSET
    group: ServiceGroup | UnsetType = UNSET
    reason: Reason
    by: By
    dry_run: DryRun = False
    strict: StrictByDefault = UNSET


class BringBack(TargetChange, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Exactly one of `instance`, `machine`, `zone` and `group`, with the author and the reason."""

    all: Annotated[bool, Meta(description="Also end the pull-outs of other authors.")] | UnsetType = UNSET


class PullOut(TargetChange, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Exactly one of `instance`, `machine`, `zone` and `group`. It expires at `until` or after `duration_ms`."""

    until: (
        Annotated[
            int,
            Meta(
                ge=0,
                description="When the pull-out expires, in milliseconds since 1970-01-01 UTC.",
                extra_json_schema=schemas.INT64,
            ),
        ]
        | UnsetType
    ) = UNSET
    duration_ms: (
        Annotated[
            int,
            Meta(
                ge=1,
                le=UNTIL_MS_MAX,
                description="Instead of `until`: how long the pull-out lasts. It needs no clock on the client.",
                extra_json_schema=schemas.INT64,
            ),
        ]
        | UnsetType
    ) = UNSET
    min_available: MinAvailable = UNSET


async def pull_out(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """Take a target out of traffic."""
    body = await parse_body(request, deps.settings, PullOut)
    duration_ms = None if body.duration_ms is UNSET else body.duration_ms
    if body.until is not UNSET:
        if duration_ms is not None:
            raise bad_request("body: must have either until or duration_ms, not both")
        try:
            duration_ms = deps.layer.traffic.duration_until(body.until)
        except InvalidInput as exc:
            raise bad_request(exc.message) from exc
    minimum = None if body.min_available is UNSET else body.min_available
    wanted = _wanted(deps, body)
    call, intent = intent_of(deps, request, body, "pull-out", "create")
    try:
        effect = await deps.layer.traffic.pull_out(call, wanted, intent, duration_ms=duration_ms, min_available=minimum)
    except BelowMinimum as exc:
        return _below_minimum_response(deps, request, exc)
    return respond(deps.node, request, to_fields(effect), "linearizable")


async def bring_back(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """End the author's own pull-out of a target, or all its pull-outs."""
    body = await parse_body(request, deps.settings, BringBack)
    wanted = _wanted(deps, body)
    call, intent = intent_of(deps, request, body, "bring-back", "create")
    effect = await deps.layer.traffic.bring_back(call, wanted, intent, ends_all=body.all is True)
    return respond(deps.node, request, to_fields(effect), "linearizable")


async def list_traffic(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """List one page of the pull-outs, the newest first, and of the route rules, with their totals."""
    given = read_parameters(request.query, ("service", "rules", "cursor", "limit", *READ_PARAMETERS))
    service_id = canonical(given.get("service"))
    limit = read_number(given, "limit", ROWS_MAX, range(1, ROWS_MAX + 1))
    out_left, last_rule_id = _parse_cursor(given["cursor"]) if "cursor" in given else (None, 0)
    with_rules = read_flag(given, "rules", default=True)
    scope = deps.layer.discovery.read_scope(request.principal, service_id)

    read = await wait_for_read(deps, request)
    all_out = await deps.layer.traffic.pull_outs(service_id, scope)
    all_rules = deps.layer.rules.rules(service_id, scope) if with_rules else []
    # The cursor counts pull-outs from the oldest one. So new ones do not move it, and a bring-back between two
    # pages can only repeat a row, never skip one.
    out = all_out[:out_left]
    rules = [rule for rule in all_rules if rule.id > last_rule_id]
    newest, first = list(_first_page(reversed(out), limit)), list(_first_page(rules, limit))
    is_truncated = len(newest) < len(out) or len(first) < len(rules)
    cursor = f"{len(out) - len(newest)}-{first[-1].id if first else last_rule_id}"
    fields: Fields = {
        "out": [_pull_out_fields(deps, each) for each in newest],
        "outTotal": len(all_out),
        "rules": list(map(to_fields, await deps.layer.rules.shares(first))),
        "rulesTotal": len(all_rules),
        "truncated": is_truncated,
        # Not "next": released commands follow that field wherever they find it, and would print other rows.
        **({"cursor": cursor} if is_truncated else {}),
        "homeRegions": deps.layer.traffic.home_regions(),
    }
    return report(request, read, fields)


def _below_minimum_response(deps: Dependencies, request: DialectRequest, error: BelowMinimum) -> ApiResponse:
    """Respond with HTTP 409, and with the number of instances that each service would keep."""
    layer = deps.layer
    status = HTTPStatus.CONFLICT
    fault = schemas.BelowMinimumFault(
        timestamp=layer.clock.now_ms(),
        status=int(status),
        error=status.phrase,
        message=error.message,
        path=request.scope["path"],
        code="below-minimum",
        remaining=error.remaining,
    )
    body = msgspec.json.encode(fault)
    node_status = deps.node.status()
    return ApiResponse(body, "condition-failed", node_status, layer.catalog.revision, None, NOT_APPLIED, status)


def _wanted(deps: Dependencies, body: TargetChange) -> Wanted:
    named = [each for each in (body.instance, body.machine, body.zone, body.group) if each is not UNSET]
    if len(named) != 1:
        raise bad_request(f"body: must have exactly one of instance, machine, zone, group, not {len(named)}")
    target = _target(named[0])
    default_region = deps.layer.traffic.imported_from(target.service_id) or deps.settings.region_id
    return Wanted(target, default_region, has_empty_region=named[0].region_id == "")


def _target(target: OneInstance | Machine | ServiceZone | ServiceGroup) -> Target:
    region_id = "" if target.region_id is UNSET else target.region_id
    match target:
        case Machine():
            return Target("server", region_id, name=target.ip)
        case OneInstance():
            return Target("instance", region_id, target.service_id, name=target.instance_id)
        case ServiceZone():
            if (target.service_id is UNSET) != (target.all_services is True):
                raise bad_request("zone: must have either service_id, or all_services set to true")
            return Target("zone", region_id, "" if target.service_id is UNSET else target.service_id, target.zone_id)
        case ServiceGroup():
            if (target.zone_id is UNSET) != (target.all_zones is True):
                raise bad_request("group: must have either zone_id, or all_zones set to true")
            if target.zone_id is UNSET:
                return Target("whole-group", region_id, target.service_id, name=target.group_id)
            return Target("group", region_id, target.service_id, target.zone_id, target.group_id)


def _pull_out_fields(deps: Dependencies, stored: Operations) -> Fields:
    offset_ms = deps.layer.clock.offset_ms()
    orders = [
        schemas.Order(
            operation=None if each.name == PULL_OUT else each.name,
            by=each.by.operator_id or None,
            reason=each.by.reason,
            at=each.by.at_ms,
            actor=ActorInfo.of(each.by.actor),
            until=None if each.until_ms is None else each.until_ms + offset_ms,
        )
        for each in stored.operations
    ]
    return to_fields(schemas.OutOfTraffic(**asdict(target_fields(stored.target)), orders=orders))


def intent_of(
    deps: Dependencies, request: DialectRequest, body: TargetChange | RuleChange, action: str, label: str
) -> tuple[CallContext, Intent]:
    """Build the call context and the options of a traffic change. ``label`` names it in the operation log."""
    request.audit_fields = lambda: msgspec.to_builtins(body)
    refusal = "If-Match, If-None-Match: must not be sent; an operation has no conditions"
    call = write_context(deps, request, if_conditional=refusal)
    by = deps.layer.traffic.author(call, body.by, body.reason, label)
    read = deps.options.read(request) if body.dry_run else None
    # Route rules are usually set before their groups have instances.
    strict = isinstance(body, TargetChange) if body.strict is UNSET else body.strict
    return call, Intent(by, (action, body), body.dry_run, read, strict=strict)


def _parse_cursor(text: str) -> tuple[int, int]:
    """Return how many pull-outs are left, and the id of the last rule that was listed. Raises ``HTTPException``."""
    out_left, _, last_rule_id = map(whole_number, text.partition("-"))
    if out_left is None or last_rule_id is None:
        raise bad_request("cursor: must be the cursor of a previous response")
    return out_left, last_rule_id


def _first_page(rows: Iterable[T], limit: int) -> Iterator[T]:
    """The leading rows that fit into one response."""
    size = 0
    for row in islice(rows, limit):
        yield row
        if (size := size + len(msgspec.msgpack.encode(row))) > ROWS_BYTES_MAX:
            return
