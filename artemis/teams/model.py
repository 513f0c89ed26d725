"""What a team is, and which team owns a name."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from typing import Final, Literal, NamedTuple

import msgspec

NO_TEAM: Final = "-"
"""The name that stands for all services and keys without a team. It may have a share, but no names."""
WHOLE: Final = 1_000_000
"""The share that equals a whole quota. Shares are integers, so that all nodes round alike."""

# These bounds are part of the log format.
TEAMS_MAX = 2_000
NAMES_MAX = 10_000
"""Maximum number of prefixes and exact ids of all teams together."""
STATUS_REPORT_BYTES_MAX = 4_096
"""A write that only reports a new status passes a full share, if it adds no more than this. Otherwise a failed instance
would stay in traffic, and Eureka would let an instance expire whose new status was refused."""

Namespace = Literal["service", "key"]

_LAST_CHARACTER = "\U0010ffff"


class Team(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The names that a team owns, and its share. Service ids are canonical."""

    name: str
    services: tuple[str, ...] = ()
    """Prefixes of service ids."""
    exact_services: tuple[str, ...] = ()
    keys: tuple[str, ...] = ()
    """Prefixes of keys."""
    share: int | None = None
    """The part of each quota that the team may use, out of ``WHOLE``. None: only the cluster's quotas apply."""

    @property
    def name_count(self) -> int:
        return len(self.services) + len(self.exact_services) + len(self.keys)

    def ranges(self, namespace: Namespace) -> list[NameRange]:
        """The service ids or the keys that the team owns."""
        prefixes, exact = (self.services, self.exact_services) if namespace == "service" else (self.keys, ())
        ranges = [NameRange(prefix, _end_of(prefix), self.name) for prefix in prefixes]
        return ranges + [NameRange(name, f"{name}\0", self.name) for name in exact]

    def is_valid(self) -> bool:
        """Whether the state machine can store the team. The proposer validates more, and explains its errors."""
        has_ranges = all(prefix.rstrip(_LAST_CHARACTER) for prefix in (*self.services, *self.keys))
        has_names = self.name_count > 0
        return has_ranges and has_names != (self.name == NO_TEAM) and 0 <= (self.share or 0) <= WHOLE


class NameRange(NamedTuple):
    """The names from ``start`` up to, but not including, ``end``, in order of code point."""

    start: str
    end: str
    team: str


def _end_of(prefix: str) -> str:
    """The first string after all those that start with ``prefix``."""
    stem = prefix.rstrip(_LAST_CHARACTER)
    return stem[:-1] + chr(ord(stem[-1]) + 1)


def _outermost(teams: Iterable[Team], namespace: Namespace) -> Iterator[tuple[NameRange, NameRange]]:
    """Yield each range of the teams in order, after the outermost range that contains it, which may be itself.

    Two ranges are either disjoint or nested, because each is a prefix or a single name.
    """
    ranges = [each for team in teams for each in team.ranges(namespace)]
    # Of the ranges with one start, the widest comes first.
    ranges.sort(key=lambda each: each.end, reverse=True)
    ranges.sort(key=lambda each: each.start)
    outer = None
    for each in ranges:
        if outer is None or each.start >= outer.end:
            outer = each
        yield outer, each


def first_overlap(teams: Iterable[Team], namespace: Namespace) -> tuple[NameRange, NameRange] | None:
    """Two ranges of different teams, of which the first contains the second. None if no name has two owners."""
    return next(((outer, inner) for outer, inner in _outermost(teams, namespace) if outer.team != inner.team), None)


class Owners:
    """The owner of every name of one namespace, found by binary search. The teams must not overlap."""

    __slots__ = ("bounds", "teams")

    def __init__(self, teams: Iterable[Team], namespace: Namespace) -> None:
        self.bounds: list[str] = []
        """The names at which the owner changes, in order."""
        self.teams = [NO_TEAM]
        """The owner of the names before each bound, and last of those after all bounds."""
        for outer, inner in _outermost(teams, namespace):
            if inner is outer:
                self.bounds += outer.start, outer.end
                self.teams += outer.team, NO_TEAM

    def team_of(self, name: str) -> str:
        """The team that owns a canonical service id or a key, or ``NO_TEAM``."""
        return self.teams[bisect_right(self.bounds, name)]

    def starts(self) -> Iterator[tuple[str, str]]:
        """The first name of each owned range, which is its prefix or exact id, with its team."""
        return zip(self.bounds[::2], self.teams[1::2], strict=True)
