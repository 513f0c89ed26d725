"""Divides limited room among teams, so that one team's excess displaces nothing of a team that needs less."""

from __future__ import annotations

from collections.abc import Mapping


def fair_shares(demands: Mapping[str, int], room: int) -> dict[str, int]:
    """The max-min fair division of ``room``: what is left after taking from the largest demand until all fit.

    The result does not depend on the order of ``demands``.
    """
    shares = {}
    smallest_first = sorted(demands, key=lambda team: (demands[team], team))
    for position, team in enumerate(smallest_first):
        shares[team] = min(demands[team], room // (len(smallest_first) - position))
        room -= shares[team]
    return shares
