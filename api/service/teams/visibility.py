"""Decides which teams, and which of their names, a caller may see."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence

from msgspec.structs import replace

from artemis.api.service.access.auth import Authorizer
from artemis.api.service.access.principal import Principal
from artemis.teams.model import Team


class TeamVisibility:
    """The view of one caller on the teams.

    A prefix of a team is visible if the caller may read some name that starts with it. A caller with a read limit sees
    only the teams that have a visible name, and not the names without a team.
    """

    def __init__(self, authorizer: Authorizer, principal: Principal | None) -> None:
        self._scope = scope = authorizer.read_scope(principal)
        self._services = [] if scope is None else sorted([*scope.prefixes, *scope.exact])
        self._keys = tuple(sorted(authorizer.visible_prefixes(principal, "read-keys")))

    def of(self, team: Team) -> Team | None:
        """The team without the names that are hidden from the caller, or None if the team itself is hidden."""
        keys = [each for each in team.keys if each.startswith(self._keys) or _any_starts_with(self._keys, each)]
        scope = self._scope
        if scope is None:
            return replace(team, keys=tuple(keys))
        services = [
            each for each in team.services if each.startswith(scope.prefixes) or _any_starts_with(self._services, each)
        ]
        visible = Team(
            team.name, tuple(services), tuple(filter(scope.covers, team.exact_services)), tuple(keys), team.share
        )
        return visible if visible.name_count else None


def _any_starts_with(names: Sequence[str], prefix: str) -> bool:
    """Whether one of the sorted ``names`` starts with ``prefix``."""
    position = bisect_left(names, prefix)
    return position < len(names) and names[position].startswith(prefix)
