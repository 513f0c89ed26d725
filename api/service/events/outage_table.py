"""Writes the table ``outages``, and keeps it within its shares and its age. Runs in the writer's thread.

Every method can be repeated, and so can the transitions of a replayed log: a period has the revision of the last
transition that it has ``seen``, and ignores those up to it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import chain
from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec import json

from artemis.api.service.events.disk import MIB, DiskBudget
from artemis.api.service.events.model import Mark
from artemis.api.service.events.outage_model import PROGRESS_NAME, Kind, Transition
from artemis.api.service.events.progress import Progress

if TYPE_CHECKING:
    from sqlite3 import Connection

SHARES = 32
"""Each ``Kind`` may use one of this many parts of the database."""
SHARE_BYTES_MAX = 8 * MIB
"""Also bounds the time of a query, which may have to visit all periods of a kind."""
NEWEST_PROTECTED = 10
"""A service loses this many of its newest periods of a kind only once no service has more."""

_HORIZON = "max(horizon, at + 1, coalesce(until, 0) + 1)"
"""The time from which the list is complete without this period."""


class _Period(NamedTuple):
    """The columns of a period that a transition writes."""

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

    def __init__(self, connection: Connection, budget: DiskBudget, before_transaction: Callable[[], None]) -> None:
        """``before_transaction`` may change the budget's allowance, or raise an exception."""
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
        """Begin, reclassify and end periods in one transaction. ``transitions`` are in the order of the log."""
        latest = self._latest_periods([each.service for each in transitions])
        changed: dict[tuple[str, int], _Period] = {}
        for transition in transitions:
            if (period := _after(latest.get(transition.service), transition)) is not None:
                latest[period.service] = changed[period.service, period.revision] = period
        if not changed:
            return
        values = ",".join([f"({','.join('?' * len(_Period._fields))},{clock})"] * len(changed))
        self._write(
            f"INSERT INTO outages ({', '.join(_Period._fields)}, clock) VALUES {values} ON CONFLICT (service, revision)"
            " DO UPDATE SET kind = excluded.kind, until = excluded.until, seen = excluded.seen, clock = excluded.clock",
            [*chain.from_iterable(changed.values())],
        )
        self.fit()

    def _latest_periods(self, services: list[str]) -> dict[str, _Period]:
        ((found,),) = self._rows(
            "SELECT json_group_array(json_array(service, revision, kind, until, seen))"
            " FROM json_each(?) CROSS JOIN outages ON service = value"
            " AND revision = (SELECT max(revision) FROM outages WHERE service = value)",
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
            while self._delete_oldest(kind, condition, self._rows_max):
                pass

    def fit(self) -> bool:
        """Evict periods of the kinds that exceed their share. Returns whether there were any."""
        share_bytes = min(self._budget.allowance.pages_bytes // SHARES, SHARE_BYTES_MAX)
        exceeding = self._rows("SELECT kind FROM outage_kinds WHERE bytes > ?", (share_bytes,))
        has_evicted = False
        for (kind,) in exceeding:
            # Finding the busiest services visits all periods, so each round frees a tenth of the share.
            target_bytes = share_bytes * 9 // 10
            has_evicted |= self._evict_from_busiest(kind, self._excess(kind, target_bytes))
            while self._delete_oldest(kind, "true", min(self._rows_max, self._excess(kind, target_bytes))):
                has_evicted = True
        return has_evicted

    def _excess(self, kind: int, target_bytes: int) -> int:
        """How many periods of average size a kind has above ``target_bytes``, rounded up."""
        ((periods, size_bytes),) = self._rows("SELECT periods, bytes FROM outage_kinds WHERE kind = ?", (kind,))
        return int((size_bytes - target_bytes) * periods // size_bytes + 1) if size_bytes > target_bytes else 0

    def _evict_from_busiest(self, kind: int, excess: int) -> bool:
        """Cut the services with the most periods down to the same number. Returns whether any had to be cut."""
        ((found,),) = self._rows(
            "SELECT json_group_array(json_array(service, periods)) FROM"
            " (SELECT service, count(*) AS periods FROM outages WHERE +kind = ? GROUP BY service HAVING periods > ?)",
            (kind, NEWEST_PROTECTED),
        )
        counts = dict(json.decode(found, type=list[tuple[str, int]]))
        kept = max(counts.values(), default=0)
        while kept > NEWEST_PROTECTED and sum(max(0, count - kept) for count in counts.values()) < excess:
            kept = max(NEWEST_PROTECTED, kept * 15 // 16)
        for service, count in counts.items():
            for remaining in range(count - kept, 0, -self._rows_max):
                self._evict_first(service, kind, min(remaining, self._rows_max))
        return bool(counts)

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

    def _delete_oldest(self, kind: int, condition: str, count: int) -> bool:
        """Delete up to ``count`` of the oldest periods that meet ``condition``. Returns whether there were any."""
        oldest = (
            f"FROM outages INDEXED BY outages_by_time WHERE kind = {kind:d} AND {condition}"
            f" ORDER BY at, revision, place LIMIT {count}"
        )
        ((horizon,),) = self._rows(f"SELECT max(each) FROM (SELECT {_HORIZON} AS each {oldest})", ())
        if horizon is None:
            return False
        self._write("UPDATE outage_kinds SET horizon = max(horizon, ?) WHERE kind = ?", (horizon, kind))
        self._write(f"DELETE FROM outages WHERE (service, revision) IN (SELECT service, revision {oldest})", ())
        return True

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
    service, revision, at, kind, body, place = transition
    if latest is not None and revision <= latest.seen:
        return None
    if latest is None or latest.until is not None:
        if kind is None:
            return None
        return _Period(service, revision, kind, None, revision, place, at, transition.size_bytes, body)
    if kind is None:
        return latest._replace(until=at, seen=revision)
    if latest.kind.is_orderly and not kind.is_orderly:
        return latest._replace(kind=kind, seen=revision)
    return None


def _json(value: object) -> str:
    return json.encode(value).decode()
