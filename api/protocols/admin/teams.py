"""``…/api/teams``: list, set and delete the teams that own services and keys."""

from __future__ import annotations

from typing import Annotated

from msgspec import UNSET, Meta, Struct, UnsetType

from artemis.api.common.teams.validation import parse_share, team_name, validated_team
from artemis.api.common.text import share_text
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.options import READ_PARAMETERS, read_number, read_parameters
from artemis.api.http.responses import ApiResponse
from artemis.api.protocols.admin.common import report, wait_for_read, write_context
from artemis.api.protocols.common.bodies import parse_body, to_fields
from artemis.api.protocols.common.responses import respond
from artemis.api.protocols.dialects.parsing import DialectRequest
from artemis.api.service.reports.inventory import ROWS_MAX
from artemis.api.service.teams.service import ListedTeam
from artemis.api.service.teams.usage import gives_names_back
from artemis.model import canonical
from artemis.teams.model import NO_TEAM, Team


class TeamName(Struct, frozen=True, forbid_unknown_fields=True):
    name: Annotated[str, Meta(description="`-` stands for the services and keys without a team.")]


class NewTeam(TeamName, frozen=True, forbid_unknown_fields=True):
    """The whole definition of a team. With only `name` and `share`, it keeps its service ids and key prefixes."""

    services: Annotated[tuple[str, ...], Meta(description="Prefixes of service ids.")] = ()
    exact_services: Annotated[tuple[str, ...], Meta(description="Whole service ids.")] = ()
    keys: Annotated[tuple[str, ...], Meta(description="Prefixes of keys.")] = ()
    share: (
        Annotated[str | None, Meta(description="The quota share, such as `10%`. Null: the team has none.")] | UnsetType
    ) = UNSET
    force: Annotated[bool, Meta(description="Let the team lose the names and the share that are omitted.")] = False


class FormerTeam(Struct):
    """The definition that a request has replaced."""

    services: list[str]
    exact_services: list[str]
    keys: list[str]
    share: str | None = None


class ChangedTeam(Struct):
    existed: Annotated[bool, Meta(description="Whether there was a team with this name before the request.")]
    team: ListedTeam | UnsetType = UNSET
    former: FormerTeam | UnsetType = UNSET
    warning: (
        Annotated[
            str,
            Meta(
                description="The change left service ids or key prefixes without a team, and the quota share of `-` is "
                "nearly used up."
            ),
        ]
        | UnsetType
    ) = UNSET


async def list_teams(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """List the teams, or the one with ``name``, with what they use of each quota."""
    given = read_parameters(request.query, ("name", "after", "limit", *READ_PARAMETERS))
    limit = read_number(given, "limit", ROWS_MAX, range(1, ROWS_MAX + 1))

    read = await wait_for_read(deps, request)
    name, after = canonical(given.get("name")), given.get("after", "")
    page, cursor = await deps.layer.teams.page(request.principal, name, after, limit)
    return report(request, read, {"teams": list(map(to_fields, page)), "next": cursor})


async def set_team(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """Create a team, or replace the one with the same name."""
    body = await parse_body(request, deps.settings, NewTeam)
    has_names = bool(body.services or body.exact_services or body.keys)
    if not has_names and body.share is UNSET:
        raise bad_request("body: must have services, exact_services, keys or share")
    share = None if body.share is UNSET else body.share
    call = write_context(deps, request)
    if has_names:
        team = validated_team(body.name, body.services, body.exact_services, body.keys, share)
    else:
        team = Team(team_name(body.name), share=parse_share(share))
    change = await deps.layer.teams.set(call, team, names_share=body.share is not UNSET, force=body.force)
    result = ChangedTeam(change.existed, deps.layer.teams.describe(change.team))
    if change.existed and (former := change.former) is not None:
        former_share = None if former.share is None else share_text(former.share)
        result.former = FormerTeam(list(former.services), list(former.exact_services), list(former.keys), former_share)
        if gives_names_back([former], [change.team]):
            result.warning = deps.layer.teams.describe(Team(NO_TEAM)).warning
    return respond(deps.node, request, to_fields(result))


async def delete_team(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """Delete a team, but none of its instances or keys. It is not an error if there is none."""
    body = await parse_body(request, deps.settings, TeamName)
    call = write_context(deps, request)
    existed = await deps.layer.teams.delete(call, team_name(body.name))
    warning = deps.layer.teams.describe(Team(NO_TEAM)).warning
    return respond(deps.node, request, to_fields(ChangedTeam(existed, warning=warning)))
