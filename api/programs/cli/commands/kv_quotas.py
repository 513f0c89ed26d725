"""Compares the keys of ``artemis kv import`` with what is left of the quotas, and of the teams' shares."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from artemis.api.common.text import team_text
from artemis.teams.model import NO_TEAM, Owners, Team

if TYPE_CHECKING:
    from artemis.client import Put

_UNITS = {"keys": "keys", "key_bytes": "bytes"}


class Quotas:
    """The response of ``GET /api/keys/quota``."""

    def __init__(self, response: Mapping[str, Any]) -> None:
        rows = response["prefixes"]
        self._cluster = response["cluster"]
        self._shares = {NO_TEAM: response["without_team"]} | {row["team"]: row["room"] for row in rows}
        self._owners = Owners([Team(row["team"], keys=(row["prefix"],)) for row in rows], "key")

    def excess(self, steps: Sequence[Put], sizes: Mapping[str, int]) -> str | None:
        """Describe a limit that the writes would exceed, if any. ``sizes``: those of the values that they replace."""
        by_team: defaultdict[str, Counter[str]] = defaultdict(Counter)
        for step in steps:
            growth = by_team[self._owners.team_of(step.key)]
            if step.key in sizes:
                growth["key_bytes"] += len(step.value) - sizes[step.key]
            else:
                growth["keys"] += 1
                growth["key_bytes"] += len(step.key.encode()) + len(step.value)

        for quota, unit in _UNITS.items():
            total = sum(growth[quota] for growth in by_team.values())
            limits = [(f"quota_{quota}", total, self._cluster[quota])]
            for team, growth in by_team.items():
                if share := self._shares[team]:
                    limits.append((f"the share of {team_text(team)}", growth[quota], share[quota]))
            for name, added, room in limits:
                if added > max(room, 0):  # a total that does not grow passes, even above its limit
                    return f"the import adds {added} {unit}, but {name} has room for {max(room, 0)}"
        return None
