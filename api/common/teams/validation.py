"""Validates a team as a request or a file of ``artemis apply`` defines it."""

from __future__ import annotations

import re
from collections.abc import Sequence
from decimal import Decimal

from artemis.api.common.coordination.limits import check_text
from artemis.api.common.text import shown
from artemis.errors import InvalidInput
from artemis.model import canonical
from artemis.teams.model import NO_TEAM, WHOLE, Team

FIELD_NAMES_MAX = 100
"""Most names in each of a team's three lists."""
NAME_BYTES_MAX = 255
"""Longest prefix or exact id."""

_TEAM_NAME = re.compile(r"[a-z0-9][a-z0-9._-]{0,62}")
_SHARE = re.compile(r"([0-9]{1,3}(?:\.[0-9]{1,4})?) ?%")


def team_name(text: str) -> str:
    """The name of a team in lower case. Raises ``InvalidInput``."""
    name = canonical(text)
    if name != NO_TEAM and not _TEAM_NAME.fullmatch(name):
        rule = f"must be up to 63 letters, digits and . _ -, the first a letter or digit, not {shown(text)}"
        raise InvalidInput("name", rule)
    return name


def parse_share(text: str | None) -> int | None:
    """Convert a percentage such as ``12.5%`` to a ``Team.share``. Raises ``InvalidInput``."""
    if text is None or text.lower() == "none":
        return None
    # The sign is required, because 0.1 could mean a tenth or a thousandth.
    match = _SHARE.fullmatch(text.strip())
    if match is None or Decimal(match[1]) > 100:
        raise InvalidInput("share", f"must be from 0% to 100%, with the % sign and up to 4 decimals, not {shown(text)}")
    return int(Decimal(match[1]) * WHOLE / 100)


def validated_team(
    name: str, services: Sequence[str], exact_services: Sequence[str], keys: Sequence[str], share: str | None
) -> Team:
    """The team to store. Its names are sorted, so that equal definitions are equal. Raises ``InvalidInput``."""
    team = Team(
        team_name(name),
        _validated_names("services", list(map(canonical, services))),
        _validated_names("exact_services", list(map(canonical, exact_services))),
        _validated_names("keys", keys),
        parse_share(share),
    )
    if team.name == NO_TEAM and team.name_count:
        raise InvalidInput("name", f"{NO_TEAM} stands for the names without a team, so it can only have a share")
    if team.name != NO_TEAM and not team.name_count:
        raise InvalidInput("name", f"the team {shown(team.name)} must own at least one service or key prefix")
    return team


def _validated_names(field: str, names: Sequence[str]) -> tuple[str, ...]:
    if len(names) > FIELD_NAMES_MAX:
        raise InvalidInput(field, f"must have at most {FIELD_NAMES_MAX} elements, not {len(names)}")
    for position, name in enumerate(names):
        path = f"{field}[{position}]"
        check_text(path, name, NAME_BYTES_MAX)
        if not name.strip("*\U0010ffff"):
            raise InvalidInput(
                path, f"must not be empty, or match everything; the team {NO_TEAM} stands for all other names"
            )
        # Each of these would be stored as a name that matches nothing, so the team would silently own nothing.
        if name != name.strip():
            raise InvalidInput(path, f"must not start or end with a space: {shown(name)}")
        if "*" in name or ("," in name and field != "keys"):
            raise InvalidInput(path, f"must be one plain name or prefix, not a pattern or a list: {shown(name)}")
    return tuple(sorted(set(names)))
