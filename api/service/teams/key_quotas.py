"""Reports how many more keys fit, so that a client can check a series of transactions before the first."""

from __future__ import annotations

from typing import NamedTuple

from msgspec import Struct

from artemis.api.service.access.auth import Authorizer
from artemis.api.service.access.principal import Principal
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import Slicer
from artemis.api.service.teams.service import PAGE_NAMES_MAX
from artemis.api.service.teams.usage import account_of
from artemis.api.service.teams.visibility import TeamVisibility
from artemis.teams.accounts import Account
from artemis.teams.model import NO_TEAM


class KeyRoom(Struct):
    """What still fits into a quota, or into a team's share of it. Negative if the limit was lowered below the usage."""

    keys: int
    key_bytes: int


class TeamKeyRoom(Struct):
    """A prefix of keys that a team owns. `room` is for all its prefixes together, and null if it has no quota share."""

    prefix: str
    team: str
    room: KeyRoom | None


class RoomPage(NamedTuple):
    cluster: KeyRoom
    without_team: KeyRoom | None
    prefixes: list[TeamKeyRoom]
    next: str | None


class KeyQuotaService:
    """Readers must first wait for their consistency."""

    def __init__(self, node: ReplicatedRegistry, authorizer: Authorizer) -> None:
        self._node = node
        self._authorizer = authorizer

    async def room(self, principal: Principal | None, after: str) -> RoomPage:
        """What is left of the quotas of keys, and of the shares of the teams whose keys the caller may read."""
        registry = self._node.registry
        quota = registry.sessions.quota
        cluster = KeyRoom(quota.keys - len(registry.keys.by_name), quota.key_bytes - registry.keys.size_bytes)
        without_team = _room_of(account_of(registry, NO_TEAM))
        # Look up all accounts before yielding, because the teams may change meanwhile.
        owners = [(team, account_of(registry, team.name)) for team in registry.teams.by_name.values() if team.keys]
        visibility, slicer = TeamVisibility(self._authorizer, principal), Slicer()
        rows: list[TeamKeyRoom] = []
        for team, account in owners:
            if visible := visibility.of(team):
                rows += [TeamKeyRoom(prefix, team.name, _room_of(account)) for prefix in visible.keys if prefix > after]
            await slicer.spend(team.name_count)
        rows.sort(key=lambda row: row.prefix)
        page = rows[:PAGE_NAMES_MAX]
        return RoomPage(cluster, without_team, page, page[-1].prefix if len(rows) > len(page) else None)


def _room_of(account: Account) -> KeyRoom | None:
    if account.share is None:
        return None
    return KeyRoom(
        account.limits["keys"] - account.used["keys"], account.limits["key_bytes"] - account.used["key_bytes"]
    )
