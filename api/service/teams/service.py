"""Lists, sets and deletes teams."""

from __future__ import annotations

import asyncio
from typing import Annotated, NamedTuple

from msgspec import UNSET, Meta, Struct, UnsetType
from msgspec.structs import replace

from artemis.api.common.errors import NotFound, overridable
from artemis.api.common.text import share_text, shown
from artemis.api.service.access.auth import Authorizer
from artemis.api.service.access.principal import Principal
from artemis.api.service.context import CallContext
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, Slicer
from artemis.api.service.teams.usage import QuotaUsage, account_of, owner_of, share_warning, usage_of, used_ratios
from artemis.api.service.teams.visibility import TeamVisibility
from artemis.api.service.writes.commit import commit, existed, optimistic, update
from artemis.api.service.writes.retries import earlier_result, idempotency_key
from artemis.apply.ownership import ObjectIs, ObjectRef, version_of
from artemis.model import canonical
from artemis.outcomes import QuotaName, Transacted
from artemis.teams.model import NO_TEAM, Team
from artemis.teams.part import EditTeams
from artemis.transactions import Transaction

PAGE_NAMES_MAX = 2_000
"""A page ends with the team that reaches this many names."""


class ListedTeam(Struct, frozen=True, kw_only=True):
    """A team, or with the name `-` the services and keys without one."""

    name: str
    services: Annotated[list[str], Meta(description="Prefixes of service ids.")]
    exact_services: list[str]
    keys: Annotated[list[str], Meta(description="Prefixes of keys.")]
    hidden_names: (
        Annotated[
            int,
            Meta(description="How many service ids and key prefixes are omitted because the caller may not read them."),
        ]
        | UnsetType
    ) = UNSET
    share: Annotated[str | None, Meta(description="The quota share, such as `10%`. Absent if the team has none.")] = (
        None
    )
    usage: list[QuotaUsage]
    warning: (
        Annotated[str, Meta(description="Present once the team uses 80% of its quota share of any quota.")] | UnsetType
    ) = UNSET


class TeamChange(NamedTuple):
    """The result of setting a team."""

    existed: bool
    team: Team
    former: Team | None


class TeamService:
    """Team administration. Readers must first wait for their consistency. The methods raise ``ArtemisError``."""

    def __init__(self, node: ReplicatedRegistry, authorizer: Authorizer) -> None:
        self._node = node
        self._authorizer = authorizer
        self._editing = asyncio.Lock()
        """Admits one edit at a time. Each may search all service ids, so one log entry must not get many."""

    # Reading

    def visibility(self, principal: Principal | None) -> TeamVisibility:
        return TeamVisibility(self._authorizer, principal)

    @property
    def any_exist(self) -> bool:
        return bool(self._node.registry.teams.by_name)

    def owner_of(self, service_id: str) -> str | None:
        """The team that owns a service, whose id may be in any case."""
        name = owner_of(self._node.registry, canonical(service_id))
        return None if name == NO_TEAM else name

    def warning_about(self, service_id: str, principal: Principal | None) -> str | None:
        """The message about the share that a local service's instances count towards, if it is nearly used up."""
        registry, service_id = self._node.registry, canonical(service_id)
        team = registry.teams.by_name.get(owner_of(registry, service_id))
        if team is None or registry.reserved.region_of(service_id) or self.visibility(principal).of(team) is None:
            return None
        return share_warning(account_of(registry, team.name))

    async def page(
        self, principal: Principal | None, name: str, after: str, limit: int
    ) -> tuple[list[ListedTeam], str | None]:
        """The visible teams after ``after`` and the cursor of the next page, or only the team ``name``.

        The names without a team come last.
        """
        names = [each for each in self._node.registry.teams.by_name if each > after and each != NO_TEAM] + [NO_TEAM]
        visibility, slicer = self.visibility(principal), Slicer(HEAVY_BATCH_SIZE)
        page: list[ListedTeam] = []
        name_count = 0
        for each in names:
            if len(page) >= limit or name_count >= PAGE_NAMES_MAX:
                return page, page[-1].name
            team = self._find(each) if name in ("", each) else None
            if team is None:
                continue
            if (visible := visibility.of(team)) is not None:
                page.append(self.describe(visible, team.name_count - visible.name_count))
                name_count += visible.name_count
            await slicer.spend(1 + team.name_count // 32)
        return page, None

    def describe(self, team: Team, hidden_names: int = 0) -> ListedTeam:
        """A team with its present usage. It has none if it was deleted meanwhile."""
        registry, exists = self._node.registry, self._find(team.name) is not None
        return ListedTeam(
            name=team.name,
            services=list(team.services),
            exact_services=list(team.exact_services),
            keys=list(team.keys),
            hidden_names=hidden_names or UNSET,
            share=None if team.share is None else share_text(team.share),
            usage=usage_of(registry, team.name) if exists else [],
            warning=(exists and share_warning(account_of(registry, team.name))) or UNSET,
        )

    async def ratios(self, principal: Principal | None) -> dict[str, dict[QuotaName, float]]:
        """For each visible team with a share, the used part of its share of each quota."""
        visibility, slicer = self.visibility(principal), Slicer(HEAVY_BATCH_SIZE)
        found = {}
        for name in self._node.registry.teams.by_name:
            team = self._find(name)  # the teams may change between slices
            if team is not None and team.share is not None and visibility.of(team) is not None:
                found[name] = used_ratios(account_of(self._node.registry, name))
            await slicer.spend()
        return found

    def _find(self, name: str) -> Team | None:
        return self._node.registry.teams.by_name.get(name, Team(NO_TEAM) if name == NO_TEAM else None)

    # Writing

    async def set(self, call: CallContext, team: Team, *, names_share: bool = True, force: bool = False) -> TeamChange:
        """Store a team in place of the one with its name. If it has no names, change only the share of that team.

        ``names_share``: the request has a share, or says that there is none. ``force``: the team may lose what the
        request omits.
        """
        call.describe = lambda: {"team": team.name}
        key = idempotency_key(call.request_id, ("set-team", team))
        ref = ObjectRef("team", name=team.name)

        async def attempt() -> TeamChange:
            registry, stored = self._node.registry, team
            former = registry.teams.by_name.get(team.name)
            if not team.name_count and team.name != NO_TEAM:
                if former is None:
                    raise NotFound(f"there is no team {shown(team.name)}; to create it, name its services or keys")
                stored = replace(former, share=team.share)
            call.describe = lambda: _audit_details(stored)
            if former is not None and not force and earlier_result(self._node, key) is None:
                _require_nothing_lost(former, stored, names_share)
            transaction = optimistic([EditTeams((stored,))], [ObjectIs(ref, version_of(ref, registry))])
            return TeamChange(existed(await commit(self._node, call, transaction, Transacted, key)), stored, former)

        async with self._editing:
            return await update(self._node, call, attempt)

    async def delete(self, call: CallContext, name: str) -> bool:
        """Delete a team, and return whether it existed. Its services and keys stay, without a team."""
        call.describe = lambda: {"team": name}
        key = idempotency_key(call.request_id, ("delete-team", name))
        async with self._editing:
            transaction = Transaction((), (EditTeams(deletions=(name,)),))
            return existed(await commit(self._node, call, transaction, Transacted, key))


def _audit_details(team: Team) -> dict[str, object]:
    return {
        "team": team.name,
        "services": team.services,
        "exact_services": team.exact_services,
        "keys": team.keys,
        "share": None if team.share is None else share_text(team.share),
    }


def _require_nothing_lost(former: Team, team: Team, names_share: bool) -> None:
    """Raise ``StateConflict`` if a new definition omits services, keys or the share of the team."""
    lost = [f"the services {shown(each + '*')}" for each in former.services if not each.startswith(team.services)]
    for each in former.exact_services:
        if each not in team.exact_services and not each.startswith(team.services):
            lost.append(f"the service {shown(each)}")
    lost += [f"the keys {shown(each + '*')}" for each in former.keys if not each.startswith(team.keys)]
    if former.share is not None and not names_share:
        lost.append(f"its share of {share_text(former.share)}")
    if lost:
        cause = f"team {team.name} exists, and would lose {', '.join(lost)}; repeat what it should keep"
        raise overridable(cause, "drops-definition")
