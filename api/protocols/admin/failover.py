"""``…/api/failover``: set and list failover policies. The docstrings of the structs appear in the OpenAPI document."""

from __future__ import annotations

from itertools import islice
from typing import Annotated

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType

from artemis.api.config.settings import SERVICE_ID_CHARACTERS_MAX
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.options import READ_PARAMETERS, read_number, read_parameters
from artemis.api.http.responses import ApiResponse
from artemis.api.protocols.admin.common import report, wait_for_read, write_context
from artemis.api.protocols.admin.schemas import Millis, Truncated
from artemis.api.protocols.common.bodies import parse_body, to_fields
from artemis.api.protocols.common.responses import respond
from artemis.api.protocols.dialects.parsing import DialectRequest
from artemis.api.service.event_filters import ActorInfo
from artemis.api.service.regions.failover import FailoverEffect
from artemis.model import canonical
from artemis.regions.commands import ALL_SERVICES

ROWS_MAX = 500
EFFECT_ROWS_MAX = 100


class NewPolicy(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """When a service also lists the instances of other regions."""

    service_id: Annotated[
        str,
        Meta(
            pattern=r"\S",
            max_length=SERVICE_ID_CHARACTERS_MAX,
            description="`*` stands for all services without a policy of their own.",
        ),
    ]
    regions: Annotated[
        tuple[str, ...], Meta(max_length=100, description="The preferred one first. Empty: delete the policy.")
    ]
    min_up: (
        Annotated[
            int, Meta(ge=1, le=1_000_000, description="Add regions while fewer instances are available. Default: 1.")
        ]
        | UnsetType
    ) = UNSET
    always: Annotated[
        bool, Meta(description="Use all regions whose links are current, however many instances are available.")
    ] = False
    reason: Annotated[str, Meta(max_length=1_000)] = ""
    by: Annotated[str, Meta(max_length=200, description="The person or program that makes the change.")] = ""
    dry_run: Annotated[bool, Meta(description="Only report the effect.")] = False


class NeededRegions(Struct):
    service_id: str
    regions: list[str]


class PolicyEffect(Struct):
    """The services that would use other regions now under the new policy."""

    summary: str
    services: list[NeededRegions]
    truncated: Truncated
    existed: bool


class UsedRegion(Struct, kw_only=True):
    region: str
    since: Millis
    leaving: Annotated[
        bool, Meta(description="The region is no longer needed. It is dropped after 30 s in this state.")
    ]


class ServiceFailover(Struct, kw_only=True):
    """A policy, or a service that is in failover under the policy `*`."""

    service_id: str
    policy: Annotated[
        str | None, Meta(description="The policy's service id, or `*`. Absent if the policy was just deleted.")
    ] = None
    regions: list[str]
    min_up: Annotated[int | None, Meta(description="Absent: the regions are always in use.")] = None
    by: str | None = None
    reason: str | None = None
    at: Millis | None = None
    actor: ActorInfo | UnsetType = UNSET
    in_use: Annotated[list[UsedRegion], Meta(description="The regions whose instances the service lists now.")]


async def policies(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """List the policies and the services in failover, by id and in pages, or what applies to one service."""
    given = read_parameters(request.query, ("service", "after", "limit", *READ_PARAMETERS))
    limit = min(read_number(given, "limit", ROWS_MAX, range(1, 2**31)), ROWS_MAX)
    named = given.get("service")
    scope = deps.layer.discovery.read_scope(request.principal, None if named == ALL_SERVICES else named)

    read = await wait_for_read(deps, request)
    failover, service_id = deps.layer.failover, canonical(given.get("service"))
    if service_id:
        ids = [service_id] if failover.policy_of(service_id) or failover.regions_in_use(service_id) else []
    else:
        ids = failover.service_ids(given.get("after", ""), limit + 1, scope)
    rows = [_row(deps, each) for each in ids[:limit]]
    following = ids[limit - 1] if len(ids) > limit else None
    fields = to_fields({"services": rows, "in_failover": failover.count_in_failover(scope), "next": following})
    return report(request, read, fields)


async def set_policy(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """Store or delete a policy, and respond with its effect."""
    body = await parse_body(request, deps.settings, NewPolicy)
    request.audit_fields = lambda: msgspec.to_builtins(body)
    if body.always and body.min_up is not UNSET:
        raise bad_request("min_up: cannot be combined with always")
    min_up: int | None = None
    if not body.always:
        min_up = 1 if body.min_up is UNSET else body.min_up
    layer, call = deps.layer, write_context(deps, request)
    by = layer.traffic.author(call, body.by, body.reason or None, "failover")
    effect = await layer.failover.set_policy(call, body.service_id, body.regions, min_up, by, dry_run=body.dry_run)
    rows = [NeededRegions(*each) for each in islice(effect.needed.items(), EFFECT_ROWS_MAX)]
    found = PolicyEffect(_summary(body, effect), rows, len(rows) < len(effect.needed), effect.replaced)
    return respond(deps.node, request, to_fields(found), "linearizable")


def _row(deps: Dependencies, service_id: str) -> ServiceFailover:
    failover, clock = deps.layer.failover, deps.layer.clock
    in_use = [
        UsedRegion(region=each.region, since=clock.past_ms(each.since_ms), leaving=each.unneeded_since_ms is not None)
        for each in failover.regions_in_use(service_id)
    ]
    policy = failover.policy_of(service_id)
    if policy is None:
        return ServiceFailover(service_id=service_id, regions=[], in_use=in_use)
    return ServiceFailover(
        service_id=service_id,
        policy=policy.service_id,
        regions=list(policy.regions),
        min_up=policy.min_up,
        by=policy.by.operator_id or None,
        reason=policy.by.reason,
        at=policy.by.at_ms,
        actor=ActorInfo.of(policy.by.actor),
        in_use=in_use,
    )


def _summary(body: NewPolicy, effect: FailoverEffect) -> str:
    service_id = canonical(body.service_id)
    if service_id == ALL_SERVICES:
        counts = f"{len(effect.needed)} of {effect.offered} imported services need another region now"
        return counts if body.regions else "only services with a policy of their own fail over"
    if effect.needed:
        return f"{service_id} needs {', '.join(effect.needed[service_id])} now"
    if body.regions and not effect.offered:
        return f"{service_id} has no instances in {', '.join(body.regions)} now"
    return f"{service_id} uses no other region now"
