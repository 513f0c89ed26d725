"""Writes the table ``outages``, and keeps it within its shares and its age. Runs in the writer's thread.

Every method can be repeated, and so can the transitions of a replayed log: a period has the revision of the last
transition that it has ``seen``, and ignores those up to it.

A query returns its rows as one JSON array, because each row costs a handover of the GIL. A ``+`` before a column keeps
SQLite from choosing an index by it.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from itertools import chain
from math import ceil
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from msgspec import json
from msgspec.structs import replace

from artemis.api.service.history.disk import MIB, DiskBudget
from artemis.api.service.history.model import Mark
from artemis.api.service.history.outages.model import NO_NOTES, Kind, Notes, Transition, service_id_of
from artemis.api.service.history.schema import placeholders, to_json
from artemis.teams.fairness import fair_shares
from artemis.teams.model import Owners

if TYPE_CHECKING:
    from sqlite3 import Connection

T = TypeVar("T")

SHARES = 32
"""Each ``Kind`` may use one of this many parts of the database."""
SHARE_BYTES_MAX = 8 * MIB
"""Also bounds the time of a query, which may have to visit all periods of a kind."""
NEWEST_PROTECTED = 10
"""A service loses this many of its newest periods of a kind only once no service of its team has more."""


class _Period(NamedTuple):
    """What a transition writes of a period: its notes, and its columns."""

    notes: Notes
    service: str
    revision: int
    kind: Kind
    until: int | None
    seen: int
    # These never change, so they are not read back.
    ordinal: int = 0
    at: int = 0
    bytes: int = 0
    body: str = ""


class _Victim(NamedTuple):
    """A period that is about to be deleted."""

    service: str
    revision: int
    at: int
    until: int | None
    carried_watermark_ms: int
    """The column ``horizon``, which it has taken over from earlier periods of its service."""

    @property
    def watermark_ms(self) -> int:
        """The time from which the list is complete without this period."""
        return max(self.carried_watermark_ms, self.at + 1, (self.until or 0) + 1)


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
            note_rows = [(*key, to_json(each)) for key, each in notes.items()]
            statement = f"INSERT OR REPLACE INTO outage_notes VALUES {placeholders(note_rows)}"
            self._write(statement, *chain.from_iterable(note_rows))
        if not changed:
            return
        rows = [(*period[1:], clock) for period in changed.values()]
        statement = f"""
            INSERT INTO outages (service, revision, kind, until, seen, place, at, bytes, body, clock)
            VALUES {placeholders(rows)} ON CONFLICT (service, revision)
            DO UPDATE SET kind = excluded.kind, until = excluded.until, seen = excluded.seen, clock = excluded.clock
        """
        self._write(statement, *chain.from_iterable(rows))
        self.fit()

    def _latest_periods(self, services: list[str]) -> dict[str, _Period]:
        query = """
            SELECT json_group_array(json_array(json(coalesce(notes, '[]')), service, revision, kind, until, seen))
            FROM json_each(?) CROSS JOIN outages LEFT JOIN outage_notes USING (service, revision)
            WHERE service = value AND revision = (SELECT max(revision) FROM outages WHERE service = value)
        """
        return {each.service: each for each in self._read(list[_Period], query, to_json(services))}

    def end_in_gap(self, unchanged: Sequence[str], end: Mark, clock: int) -> None:
        """End the open periods of all but the ``unchanged`` services, which may have served in a gap up to ``end``."""
        query = """
            SELECT json_group_array(json_array(service, revision)) FROM outages
            WHERE until IS NULL AND seen < ? AND service NOT IN (SELECT value FROM json_each(?))
        """
        keys = self._read(list[tuple[str, int]], query, end.revision, to_json(unchanged))
        statement = """
            UPDATE outages SET until = ?, is_end_unknown = 1, clock = ? WHERE (service, revision) IN
            (SELECT json_extract(value, '$[0]'), json_extract(value, '$[1]') FROM json_each(?))
        """
        while keys:
            chunk, keys = keys[: self._rows_max], keys[self._rows_max :]
            self._write(statement, end.at_ms, clock, to_json(chunk))

    # Retention

    def expire(self, before_ms: int, before_clock: int) -> None:
        """Delete the periods that ended before both times, and the open ones that began before them."""
        query = """
            SELECT json_group_array(json_array(service, revision, at, until, horizon)) FROM (
                SELECT * FROM outages INDEXED BY outages_by_time
                WHERE kind = ? AND at < ? AND coalesce(until, at) < ? AND clock < ?
                ORDER BY at, revision, place LIMIT ?
            )
        """
        for kind in Kind:
            while victims := self._read(list[_Victim], query, kind, before_ms, before_ms, before_clock, self._rows_max):
                self._delete_oldest(kind, victims)

    def fit(self) -> bool:
        """Evict periods of the kinds that exceed their share. Returns whether there were any."""
        share_bytes = min(self._budget.allowance.pages_bytes // SHARES, SHARE_BYTES_MAX)
        query = "SELECT json_group_array(kind) FROM outage_kinds WHERE bytes > ?"
        exceeding = self._read(list[int], query, share_bytes)
        # Finding the busiest services visits all periods, so each round frees a tenth of the share.
        return sum([self._evict(kind, share_bytes * 9 // 10) for kind in exceeding]) > 0

    def _evict(self, kind: int, target_bytes: int) -> int:
        """Evict from the teams that have most, open periods last. Returns the number of evicted periods."""
        query = """
            SELECT json_group_array(json_array(service, periods, size)) FROM
            (SELECT service, count(*) AS periods, sum(bytes) AS size FROM outages WHERE +kind = ? GROUP BY service)
        """
        counts_by_team = defaultdict[str, dict[str, int]](dict)
        demands = Counter[str]()
        for service, periods, size_bytes in self._read(list[tuple[str, int, int]], query, kind):
            team = self._owners.team_of(service_id_of(service))
            counts_by_team[team][service] = periods
            demands[team] += size_bytes
        total = 0
        for team, room in fair_shares(demands, target_bytes).items():
            counts = counts_by_team[team]
            excess = ceil((demands[team] - room) * sum(counts.values()) / demands[team])  # periods of average size
            evicted = self._evict_from_busiest(kind, counts, excess)
            evicted += self._evict_oldest(kind, list(counts), excess - evicted, may_be_open=False)
            evicted += self._evict_oldest(kind, list(counts), excess - evicted, may_be_open=True)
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
        """Evict a service's first periods. The next one carries their watermark, so it concerns no other service."""
        query = """
            SELECT json_group_array(json_array(service, revision, at, until, horizon)) FROM
            (SELECT * FROM outages WHERE service = ? AND +kind = ? ORDER BY revision LIMIT ?)
        """
        victims = self._read(list[_Victim], query, service, kind, count)
        statement = """
            UPDATE outages SET horizon = max(horizon, ?1) WHERE service = ?2 AND revision =
            (SELECT revision FROM outages WHERE service = ?2 AND +kind = ?3 ORDER BY revision LIMIT 1 OFFSET ?4)
        """
        self._write(statement, max(each.watermark_ms for each in victims), service, kind, count)
        self._delete(victims)

    def _evict_oldest(self, kind: int, services: list[str], count: int, *, may_be_open: bool) -> int:
        """Evict up to ``count`` of the oldest periods of some services. Returns their number."""
        query = """
            SELECT json_group_array(json_array(service, revision, at, until, horizon)) FROM (
                SELECT * FROM outages INDEXED BY outages_by_time
                WHERE kind = ? AND (? OR until IS NOT NULL) AND +service IN (SELECT value FROM json_each(?))
                ORDER BY at, revision, place LIMIT ?
            )
        """
        names, evicted = to_json(services), 0
        while evicted < count:
            victims = self._read(list[_Victim], query, kind, may_be_open, names, min(self._rows_max, count - evicted))
            if not victims:
                break
            self._delete_oldest(kind, victims)
            evicted += len(victims)
        return evicted

    def _delete_oldest(self, kind: int, victims: list[_Victim]) -> None:
        """Delete periods whose services may have no other, so that their kind has to carry their watermark."""
        statement = "UPDATE outage_kinds SET horizon = max(horizon, ?) WHERE kind = ?"
        self._write(statement, max(each.watermark_ms for each in victims), kind)
        self._delete(victims)

    def _delete(self, victims: list[_Victim]) -> None:
        # Without the join, SQLite 3.40 uses only the first column of the key, and visits all periods of each service.
        statement = """
            DELETE FROM outages WHERE (service, revision) IN (
                SELECT service, revision FROM json_each(?) CROSS JOIN outages
                ON service = json_extract(value, '$[0]') AND revision = json_extract(value, '$[1]')
            )
        """
        self._write(statement, to_json(victims))

    @property
    def _rows_max(self) -> int:
        return self._budget.allowance.rows_max

    def _read(self, result_type: type[T], query: str, *arguments: object) -> T:
        ((found,),) = self._connection.execute(query, arguments)
        return json.decode(found, type=result_type)

    def _write(self, statement: str, *arguments: object) -> None:
        self._before_transaction()
        self._connection.execute(statement, arguments)


def _after(latest: _Period | None, transition: Transition) -> _Period | None:
    """The period that a transition begins or changes. ``latest``: the service's last period before it."""
    service, revision, at, kind, body, ordinal, notes, is_dismissal = transition
    if latest is not None and revision <= latest.seen:
        return None
    if latest is None or latest.until is not None:
        if kind is None:
            return None
        return _Period(notes, service, revision, kind, None, revision, ordinal, at, transition.size_bytes, body)
    if is_dismissal:  # a repeated one changes nothing
        dismissal = notes.dismissal and (latest.notes.dismissal or notes.dismissal)
        return latest._replace(notes=replace(latest.notes, dismissal=dismissal), seen=revision)
    if kind is None:
        return latest._replace(until=at, seen=revision)
    if (latest.kind.is_orderly or latest.notes.is_drain) and not (kind.is_orderly or notes.is_drain):
        return latest._replace(notes=replace(latest.notes, is_drain=False), kind=kind, seen=revision)
    return None
