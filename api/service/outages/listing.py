"""One page of the list of outages, the latest start first."""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from artemis.access.scopes import ServiceScope
from artemis.api.common.integers import INT64_MAX
from artemis.api.service.clock import WallClock
from artemis.api.service.event_filters import Position
from artemis.api.service.history.model import Gap
from artemis.api.service.history.outages.model import Kind, Outage
from artemis.api.service.history.outages.queries import Names, OutageSelection, StoredOutages
from artemis.api.service.history.reads import StoredHistory
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.teams.usage import owner_of
from artemis.changes import ALL_SOURCES, Compacted
from artemis.teams.model import NO_TEAM, Team

ONGOING_PER_PAGE = 1_000


class OutageQuery(NamedTuple):
    """Selects the periods that overlap a time range. Names are canonical, and an empty one matches everything."""

    limit: int
    service_id: str = ""
    """The caller must be allowed to read it. As in the history, an imported service is selected only by its id."""
    team: str = ""
    scope: ServiceScope | None = None
    """The services that the caller may read."""
    since_ms: int = 0
    until_ms: int = INT64_MAX
    has_orderly: bool = False
    is_open_only: bool = False
    is_latest_only: bool = False
    """Of each service, only the last of the selected periods."""
    has_dismissed: bool = True
    before: Position | None = None


class OutagePage(NamedTuple):
    """The periods that match a query."""

    outages: list[Outage]
    older: Position | None
    """Where the next page starts, if there is one."""
    complete_since_ms: int
    """Every selected period that began from this time on is listed, except in gaps. 0 if none was deleted."""
    gaps: list[Gap]
    problem: str | None
    """Why the latest periods, or all of them, may be missing."""


class OutageList:
    """Lists outages. The caller must first wait for its read consistency."""

    def __init__(self, node: ReplicatedRegistry, clock: WallClock, stored: StoredHistory) -> None:
        self._node = node
        self._clock = clock
        self._stored = stored

    def team_of(self, service_id: str) -> str | None:
        """The team that owns a service (canonical id) now."""
        team = owner_of(self._node.registry, service_id)
        return None if team == NO_TEAM else team

    async def page(self, query: OutageQuery) -> OutagePage:
        revision = self._node.registry.revision
        stored = await self._stored.outages(self._selection(query))
        found, problem = stored.found, stored.problem
        if found is None:
            return OutagePage([], None, self._clock.now_ms(), [], problem)
        outages = found.outages
        if found.mark.revision < revision:
            outages, problem = self._without_stale_ends(found), problem or "its database is behind"
        older = outages[-1].position if found.has_more else None
        gaps = [gap for gap in found.gaps if gap.since_ms <= query.until_ms and gap.until_ms > query.since_ms]
        return OutagePage(outages, older, found.watermark_ms, gaps, problem)

    async def ongoing(self, scope: ServiceScope | None, *, has_orderly: bool) -> AsyncIterator[list[Outage]]:
        """Yield the pages of all periods whose end this member has not recorded."""
        query = OutageQuery(limit=ONGOING_PER_PAGE, scope=scope, has_orderly=has_orderly, is_open_only=True)
        while True:
            page = await self.page(query)
            yield page.outages
            if page.older is None:
                return
            query = query._replace(before=page.older)

    async def dismissed_at(self, service_ids: Sequence[str], revision: int) -> set[str]:
        """Those of the services (canonical ids) whose open period was dismissed at this revision."""
        selection = self._selection(OutageQuery(limit=len(service_ids), is_open_only=True))
        stored = await self._stored.outages(replace(selection, names=[Names(tuple(service_ids))], kinds=list(Kind)))
        found = stored.found.outages if stored.found else []
        return {
            each.service_id
            for each in found
            if each.notes.dismissal is not None and each.notes.dismissal.revision == revision
        }

    def _selection(self, query: OutageQuery) -> OutageSelection:
        is_imported = self._node.registry.reserved.region_of(query.service_id) is not None
        kinds = [Kind.of(is_imported=is_imported, is_orderly=False)]
        if query.has_orderly:
            kinds.append(Kind.of(is_imported=is_imported, is_orderly=True))
        return OutageSelection(
            service_id=query.service_id,
            names=self._names(query),
            kinds=kinds,
            since_ms=query.since_ms,
            until_ms=query.until_ms,
            is_open_only=query.is_open_only,
            is_latest_only=query.is_latest_only,
            has_dismissed=query.has_dismissed,
            before=None if query.before is None else tuple([min(number, INT64_MAX) for number in query.before]),
            limit=query.limit,
        )

    def _names(self, query: OutageQuery) -> list[Names]:
        """What the read limit and the team select."""
        registry = self._node.registry
        if query.service_id:
            return [] if query.team in ("", owner_of(registry, query.service_id)) else [Names()]
        names = [] if query.scope is None else [Names(query.scope.exact, query.scope.prefixes)]
        teams = registry.teams.by_name.values()
        if query.team == NO_TEAM:
            names.append(_names_of(teams, is_negated=True))
        elif query.team:
            names.append(_names_of([team for team in teams if team.name == query.team], is_negated=False))
        return names

    def _without_stale_ends(self, found: StoredOutages) -> list[Outage]:
        """The periods of a table that is behind. One that it has as open may have ended, if its service has changed."""
        changes = self._node.registry.changes_since(found.mark.revision, sources=ALL_SOURCES)
        changed = None if isinstance(changes, Compacted) else {change.service_id for change in changes}
        return [
            replace(each, until_ms=self._clock.now_ms(), is_end_unknown=True)
            if each.until_ms is None and (changed is None or each.service_id in changed)
            else each
            for each in found.outages
        ]


def _names_of(teams: Collection[Team], *, is_negated: bool) -> Names:
    exact = tuple([name for team in teams for name in team.exact_services])
    return Names(exact, tuple([prefix for team in teams for prefix in team.services]), is_negated)
