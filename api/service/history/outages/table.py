"""Writes the table ``outages``, and keeps it within its shares and its age. Runs in the writer's thread.

Every method can be repeated, and so can the transitions of a replayed log: a period has the revision of the last
transition that it has ``seen``, and ignores those up to it.
"""

from __future__ import annotations

import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from itertools import chain
from math import ceil
from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec import json
from msgspec.structs import replace

from artemis.api.service.history.disk import MIB, DiskBudget
from artemis.api.service.history.model import Mark
from artemis.api.service.history.outages.model import NO_NOTES, PROGRESS_NAME, Kind, Notes, Transition, service_id_of
from artemis.api.service.history.progress import Progress
from artemis.teams.fairness import fair_shares
from artemis.teams.model import Owners

if TYPE_CHECKING:
    from sqlite3 import Connection

SHARES = 32
"""Each ``Kind`` may use one of this many parts of the database."""
SHARE_BYTES_MAX = 8 * MIB
"""Also bounds the time of a query, which may have to visit all periods of a kind."""
NEWEST_PROTECTED = 10
"""A service loses this many of its newest periods of a kind only once no service of its team has more."""

_HORIZON = "max(horizon, at + 1, coalesce(until, 0) + 1)"
"""The time from which the list is complete without this period."""


class _Period(NamedTuple):
    """What a transition writes of a period: its notes, and its columns."""

    notes: Notes
    service: str
    revision: int
    kind: Kind
    until: int | None
    seen: int
    # These never change, so they are not read back.
    place: int = 0
    at: int = 0
    bytes: int = 0
    body: str = ""


class OutageTable:
    """The outages of one connection."""

    def __init__(
        self, connection: Connection, budget: DiskBudget, owners: Owners, before_transaction: Callable[[], None]
    ) -> None:
        """``owners``: of services. ``before_transaction`` may change the budget's allowance, or raise an exception."""
        self._owners = owners
        self._connection = connection
        self._budget = budget
        self._before_transaction = before_transaction

    # Following the log

    def progress(self) -> Progress:
        rows = self._rows("SELECT value FROM meta WHERE name = ?", (PROGRESS_NAME,))
        return json.decode(str(rows[0][0]) if rows else "[]", type=Progress)

    def save(self, progress: Progress) -> None:
        self._write("INSERT OR REPLACE INTO meta VALUES (?, ?)", (PROGRESS_NAME, _json(progress)))

    def apply(self, transitions: Sequence[Transition], clock: int) -> None:
        """Begin, reclassify and end periods. ``transitions`` are in the order of the log."""
        latest = self._latest_periods([each.service for each in transitions])
        changed: dict[tuple[str, int], _Period] = {}
        notes: dict[tuple[str, int], Notes] = {}
        for transition in transitions:
            former = latest.get(transition.service)
            if (period := _after(former, transition)) is not None:
                latest[period.service] = changed[period.service, period.revision] = period
                if period.notes != (former.notes if former and former.revision == period.revision else NO_NOTES):
                    notes[period.service, period.revision] = period.notes
        # The notes come first, because a transition is repeated until its period has ``seen`` it.
        if notes:
            self._write(
                f"INSERT OR REPLACE INTO outage_notes VALUES {','.join(['(?,?,?)'] * len(notes))}",
                [*chain.from_iterable((*key, _json(each)) for key, each in notes.items())],
            )
        if not changed:
            return
        columns = _Period._fields[1:]
        values = ",".join([f"({','.join('?' * len(columns))},{clock})"] * len(changed))
        self._write(
            f"INSERT INTO outages ({', '.join(columns)}, clock) VALUES {values} ON CONFLICT (service, revision)"
            " DO UPDATE SET kind = excluded.kind, until = excluded.until, seen = excluded.seen, clock = excluded.clock",
            [*chain.from_iterable(period[1:] for period in changed.values())],
        )
        self.fit()

    def _latest_periods(self, services: list[str]) -> dict[str, _Period]:
        ((found,),) = self._rows(
            "SELECT json_group_array(json_array(json(coalesce(notes, '[]')), service, revision, kind, until, seen))"
            " FROM json_each(?) CROSS JOIN outages LEFT JOIN outage_notes USING (service, revision)"
            " WHERE service = value AND revision = (SELECT max(revision) FROM outages WHERE service = value)",
            (_json(services),),
        )
        return {each.service: each for each in json.decode(found, type=list[_Period])}

    def end_in_gap(self, unchanged: Sequence[str], end: Mark, clock: int) -> None:
        """End the open periods of all but the ``unchanged`` services, which may have served in a gap up to ``end``."""
        ((found,),) = self._rows(
            "SELECT json_group_array(json_array(service, revision)) FROM outages"
            " WHERE until IS NULL AND seen < ? AND service NOT IN (SELECT value FROM json_each(?))",
            (end.revision, _json(unchanged)),
        )
        keys = json.decode(found, type=list[tuple[str, int]])
        while keys:
            chunk, keys = keys[: self._rows_max], keys[self._rows_max :]
            self._write(
                "UPDATE outages SET until = ?, is_end_unknown = 1, clock = ? WHERE (service, revision) IN"
                " (SELECT json_extract(value, '$[0]'), json_extract(value, '$[1]') FROM json_each(?))",
                (end.at_ms, clock, _json(chunk)),
            )

    # Retention

    def expire(self, before_ms: int, before_clock: int) -> None:
        """Delete the periods that ended before both times, and the open ones that began before them."""
        condition = f"at < {before_ms} AND coalesce(until, at) < {before_ms} AND clock < {before_clock}"
        for kind in Kind:
            self._delete_oldest(kind, condition, sys.maxsize)

    def fit(self) -> bool:
        """Evict periods of the kinds that exceed their share. Returns whether there were any."""
        share_bytes = min(self._budget.allowance.pages_bytes // SHARES, SHARE_BYTES_MAX)
        exceeding = self._rows("SELECT kind FROM outage_kinds WHERE bytes > ?", (share_bytes,))
        # Finding the busiest services visits all periods, so each round frees a tenth of the share.
        return sum([self._evict(kind, share_bytes * 9 // 10) for (kind,) in exceeding]) > 0

    def _evict(self, kind: int, target_bytes: int) -> int:
        """Evict from the teams that have most, open periods last. Returns the number of evicted periods."""
        ((found,),) = self._rows(
            "SELECT json_group_array(json_array(service, periods, size)) FROM"
            " (SELECT service, count(*) AS periods, sum(bytes) AS size FROM outages WHERE +kind = ? GROUP BY service)",
            (kind,),
        )
        counts_by_team = defaultdict[str, dict[str, int]](dict)
        demands = Counter[str]()
        for service, periods, size_bytes in json.decode(found, type=list[tuple[str, int, int]]):
            team = self._owners.team_of(service_id_of(service))
            counts_by_team[team][service] = periods
            demands[team] += size_bytes
        total = 0
        for team, room in fair_shares(demands, target_bytes).items():
            counts = counts_by_team[team]
            excess = ceil((demands[team] - room) * sum(counts.values()) / demands[team])  # periods of average size
            evicted = self._evict_from_busiest(kind, counts, excess)
            for condition in "until IS NOT NULL", "true":
                evicted += self._delete_oldest(kind, condition, excess - evicted, list(counts))
            total += evicted
        return total

    def _evict_from_busiest(self, kind: int, counts: dict[str, int], excess: int) -> int:
        """Cut the services with the most periods down to the same number. Returns how many periods they have lost."""
        busy = {service: count for service, count in counts.items() if count > NEWEST_PROTECTED}
        kept, evicted = max(busy.values(), default=0), 0
        while kept > NEWEST_PROTECTED and evicted < excess:
            kept = max(NEWEST_PROTECTED, kept * 15 // 16)
            evicted = sum(max(0, count - kept) for count in busy.values())
        for service, count in busy.items():
            for remaining in range(count - kept, 0, -self._rows_max):
                self._evict_first(service, kind, min(remaining, self._rows_max))
        return evicted

    def _evict_first(self, service: str, kind: int, count: int) -> None:
        """Evict a service's first periods. The next one carries their horizon, which so concerns no other service."""
        own, arguments = "FROM outages WHERE service = ?1 AND +kind = ?2", (service, kind, count)
        first = f"{own} ORDER BY revision LIMIT ?3"
        self._write(
            f"UPDATE outages SET horizon = max(horizon, (SELECT max(each) FROM (SELECT {_HORIZON} AS each {first})))"
            f" WHERE service = ?1 AND revision = (SELECT revision {own} ORDER BY revision LIMIT 1 OFFSET ?3)",
            arguments,
        )
        self._write(f"DELETE FROM outages WHERE service = ?1 AND revision IN (SELECT revision {first})", arguments)

    def _delete_oldest(self, kind: int, condition: str, count: int, services: list[str] | None = None) -> int:
        """Delete up to ``count`` of the oldest periods that meet ``condition``. Returns their number."""
        arguments = () if services is None else (_json(services),)
        if services is not None:
            condition += " AND +service IN (SELECT value FROM json_each(?))"
        deleted = 0
        while deleted < count:
            oldest = (
                f"FROM outages INDEXED BY outages_by_time WHERE kind = {kind:d} AND {condition}"
                f" ORDER BY at, revision, place LIMIT {min(self._rows_max, count - deleted)}"
            )
            ((horizon, found),) = self._rows(
                f"SELECT max(each), count(*) FROM (SELECT {_HORIZON} AS each {oldest})", arguments
            )
            if not found:
                break
            self._write("UPDATE outage_kinds SET horizon = max(horizon, ?) WHERE kind = ?", (horizon, kind))
            self._write(
                f"DELETE FROM outages WHERE (service, revision) IN (SELECT service, revision {oldest})", arguments
            )
            deleted += found
        return deleted

    @property
    def _rows_max(self) -> int:
        return self._budget.allowance.rows_max

    def _rows(self, query: str, arguments: Sequence[object]) -> list[Any]:
        return self._connection.execute(query, arguments).fetchall()

    def _write(self, statement: str, arguments: Sequence[object]) -> None:
        self._before_transaction()
        self._connection.execute(statement, arguments)


def _after(latest: _Period | None, transition: Transition) -> _Period | None:
    """The period that a transition begins or changes. ``latest``: the service's last period before it."""
    service, revision, at, kind, body, place, notes, is_dismissal = transition
    if latest is not None and revision <= latest.seen:
        return None
    if latest is None or latest.until is not None:
        if kind is None:
            return None
        return _Period(notes, service, revision, kind, None, revision, place, at, transition.size_bytes, body)
    if is_dismissal:  # a repeated one changes nothing
        dismissal = notes.dismissal and (latest.notes.dismissal or notes.dismissal)
        return latest._replace(notes=replace(latest.notes, dismissal=dismissal), seen=revision)
    if kind is None:
        return latest._replace(until=at, seen=revision)
    if (latest.kind.is_orderly or latest.notes.is_drain) and not (kind.is_orderly or notes.is_drain):
        return latest._replace(notes=replace(latest.notes, is_drain=False), kind=kind, seen=revision)
    return None


def _json(value: object) -> str:
    return json.encode(value).decode()
