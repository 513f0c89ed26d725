"""``…/api/rules/set``, ``…/rules/promote``, ``…/rules/rollback``, ``…/rules/delete`` and ``…/api/release``.

The docstrings of the request structs appear in the OpenAPI document.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import UNSET, Meta, UnsetType

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.responses import ApiResponse
from artemis.api.protocols.admin.traffic import Name, RuleChange, intent_of
from artemis.api.protocols.common.bodies import parse_body, to_fields
from artemis.api.protocols.common.responses import respond
from artemis.api.protocols.dialects.parsing import DialectRequest
from artemis.api.service.traffic.rule_plans import CanaryShare, GroupWeight
from artemis.traffic.model import RELEASE, ROLLBACK, STAGE

GROUPS_MAX = 100


class SetRule(RuleChange, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The new weights of a route rule: either `groups` or `canary`."""

    groups: Annotated[list[GroupWeight], Meta(min_length=1, max_length=GROUPS_MAX)] | UnsetType = UNSET
    canary: CanaryShare | UnsetType = UNSET
    stage: Annotated[bool, Meta(description="The weights take effect only after `release`.")] = False
    # Unset by default, so that the fingerprint of a request without it is the same in every release.
    force: (
        Annotated[bool, Meta(description="Accept a group that has no instance and never had a share.")] | UnsetType
    ) = UNSET


class PromoteGroup(RuleChange, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The group that gets all requests at the end of a rollout."""

    group_id: Name
    force: Annotated[bool, Meta(description="Accept a group without an available instance.")] = False


class RollBackRule(RuleChange, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """With `group_id`, that group loses its weight and is pulled out. Otherwise the previous weights return."""

    group_id: Name | UnsetType = UNSET


async def set_rule(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """Create a route rule, or replace its weights."""
    body = await parse_body(request, deps.settings, SetRule)
    given = [each for each in (body.groups, body.canary) if each is not UNSET]
    if len(given) != 1:
        raise bad_request("body: must have either groups or canary")
    call, intent = intent_of(deps, request, body, "set-rule", STAGE if body.stage else "reweight")
    effect = await deps.layer.rules.set_weights(
        call, body.service_id, body.rule, given[0], intent, stage=body.stage, force=body.force is True
    )
    return respond(deps.node, request, to_fields(effect), "linearizable")


async def promote(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """Finish a rollout."""
    body = await parse_body(request, deps.settings, PromoteGroup)
    call, intent = intent_of(deps, request, body, "promote-group", "reweight")
    effect = await deps.layer.rules.promote(call, body.service_id, body.rule, body.group_id, intent, force=body.force)
    return respond(deps.node, request, to_fields(effect), "linearizable")


async def release(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """Activate the staged weights of a route rule."""
    body = await parse_body(request, deps.settings, RuleChange)
    call, intent = intent_of(deps, request, body, "release", RELEASE)
    effect = await deps.layer.rules.release(call, body.service_id, body.rule, intent)
    return respond(deps.node, request, to_fields(effect), "linearizable")


async def roll_back(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """Withdraw a canary group, or restore the previous weights."""
    body = await parse_body(request, deps.settings, RollBackRule)
    call, intent = intent_of(deps, request, body, "roll-back-rule", ROLLBACK)
    group_id = None if body.group_id is UNSET else body.group_id
    effect = await deps.layer.rules.roll_back(call, body.service_id, body.rule, group_id, intent)
    return respond(deps.node, request, to_fields(effect), "linearizable")


async def delete_rule(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """Delete a route rule."""
    body = await parse_body(request, deps.settings, RuleChange)
    call, intent = intent_of(deps, request, body, "delete-rule", "delete")
    effect = await deps.layer.rules.delete(call, body.service_id, body.rule, intent)
    return respond(deps.node, request, to_fields(effect), "linearizable")
