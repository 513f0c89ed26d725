"""One page of the history, newest first.

Events come from the database. The replicated state adds what it retains of the periods that the database lacks: the
evicted past, the entries that are not written yet, or everything if the database is unusable.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from artemis.api.common.integers import INT64_MAX
from artemis.api.service.clock import WallClock
from artemis.api.service.event_filters import Position
from artemis.api.service.history import schema
from artemis.api.service.history.coverage import Coverage, StateExtent
from artemis.api.service.history.matching import HistoryQuery, Matcher
from artemis.api.service.history.model import OLD_TOMBSTONE, Flag, Gap, InstanceEvent, Row
from artemis.api.service.history.queries import Extent, Selection
from artemis.api.service.history.reads import StoredHistory
from artemis.api.service.history.retained import NewestRows, NumberedRows, Retained, complete_since_ms
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, slices
from artemis.changes import Change
from artemis.model import canonical
from artemis.registry import Registry

READS_MAX = 40
"""After this many batches of candidates, a page ends early, with a cursor."""


class History(NamedTuple):
    """The newest events that match a query."""

    rows: list[Row]
    truncated: bool
    older: Position | None
    """Where the next page starts, if there is one."""
    complete_since_ms: int
    """The time from which every event that the query selects is known. 0 if none is missing."""
    gaps: list[Gap]
    """The gaps in the period of this page."""
    problem: str | None
    """Why events come from the replicated state, without details."""


class HistorySearch:
    """Reads the history. The caller must first wait for its read consistency."""

    def __init__(self, node: ReplicatedRegistry, clock: WallClock, stored: StoredHistory) -> None:
        self._node = node
        self._clock = clock
        self.stored = stored

    async def page(self, query: HistoryQuery) -> History:
        return await _Search(self._node.registry, self._clock, self.stored, query).run()


class _DatabaseResult(NamedTuple):
    """How the search of the database ended."""

    extent: Extent
    problem: str | None
    stopped_at: Position | None = None
    """The position at which it ended early, if it did."""


class _Search:
    """One query."""

    def __init__(self, registry: Registry, clock: WallClock, stored: StoredHistory, query: HistoryQuery) -> None:
        self._registry = registry
        self._clock = clock
        self._stored = stored
        self._query = query
        self._matcher = Matcher(registry, query)
        self._newest = NewestRows(query.limit + 1, query.since_ms, self._matcher.shows)

    async def run(self) -> History:
        query, registry, sources = self._query, self._registry, self._matcher.sources
        state = StateExtent(
            complete_since_ms(registry, sources, self._clock.offset_ms()), registry.oldest_revision(sources)
        )
        if query.service_id and not query.required_flag:
            await self._matcher.find_locations()
        database = await self._search_database()
        coverage = Coverage(database.extent, state, bool(database.problem), bool(query.service_id))
        if not query.required_flag and coverage.needs_state(self._newest.earliest_ms):
            await self._search_state(coverage)

        rows, truncated, older = _cut_page(self._newest, query.limit, database.stopped_at)
        since_ms = coverage.complete_since_ms(has_optional_categories=bool(query.optional_categories))
        gaps = database.extent.gaps_within(query.since_ms if older is None else older[0], query.until_ms)
        return History(rows, truncated, older, since_ms, gaps, database.problem)

    async def _search_database(self) -> _DatabaseResult:
        query = self._query
        before, limit = query.filter.before, query.limit + 1
        extent, problem = Extent(), None
        for _ in range(READS_MAX):
            stored = await self._stored.select(self._selection(before, min(limit, MEDIUM_BATCH_SIZE)))
            if stored.found is None:
                return _DatabaseResult(Extent(), stored.problem)
            extent, problem = stored.found.extent, problem or stored.problem
            for row in stored.found.rows:
                self._newest.add(row)
            if len(self._newest) > query.limit or not stored.found.has_more:
                return _DatabaseResult(extent, problem)
            before, limit = stored.found.rows[-1].position, MEDIUM_BATCH_SIZE
        return _DatabaseResult(extent, problem, before)

    def _selection(self, before: Position | None, limit: int) -> Selection:
        query, matcher = self._query, self._matcher
        return Selection(
            service_id=query.service_id,
            instance_id=query.instance_id,
            scope=query.scope,
            key_prefixes=query.key_prefixes,
            key_text=query.key_text,
            locations=list(map(schema.tag, matcher.locations)),
            categories=matcher.categories,
            excluded_flags=matcher.excluded_flags,
            required_flag=query.required_flag,
            actor=query.filter.actor or query.filter.by,
            since_ms=query.since_ms,
            until_ms=query.until_ms,
            before=None if before is None else tuple([min(number, INT64_MAX) for number in before]),
            limit=limit,
        )

    async def _search_state(self, coverage: Coverage) -> None:
        """Add the state's events from the periods that the database lacks."""
        query, newest = self._query, self._newest
        retained = Retained.of(self._registry, self._clock.offset_ms(), self._matcher.sources)
        until_ms = coverage.state_until_ms(query.until_ms)
        if query.has_instances:
            candidates: Sequence[Change] = retained.changes if coverage.is_behind or coverage.filled_until_ms else ()
            changes = [
                change
                async for chunk in slices(candidates)
                for change in coverage.missing(chunk)
                if query.selects(change.key)
            ]
            await newest.search_changes(changes, until_ms, retained.offset_ms)
            tombstones = retained.tombstones
            if query.service_id:
                tombstones = [each for each in tombstones if each.key.service_id == query.service_id]
            await newest.search_tombstones(tombstones, until_ms)
        if self._matcher.categories & Flag.KEYS:
            await newest.search_keys(retained.key_changes, until_ms)
        await newest.search_log(await self._operations(retained, until_ms), until_ms, self._registry)

    async def _operations(self, retained: Retained, until_ms: int) -> NumberedRows:
        """The rows of the operation log that may be on the page."""
        log: NumberedRows = []
        number = retained.first_log_number
        async for chunk in slices(retained.log):
            for row in chunk:
                if self._newest.earliest_ms <= row.by.at_ms <= until_ms and self._matcher.may_concern(row):
                    log.append((number, row))
                number += 1
        return log


def _cut_page(newest: NewestRows, limit: int, stopped_at: Position | None) -> tuple[list[Row], bool, Position | None]:
    """Return the rows of a page, whether there may be more, and the cursor of the next page.

    ``stopped_at`` is where the search of the database ended early. Older rows from the state belong to a later page.
    """
    rows = _without_duplicate_removals(newest.rows())
    if stopped_at is not None:
        rows = [row for row in rows if row.position >= stopped_at]
    rows = rows[:limit]
    has_more = len(newest) > limit
    if rows and has_more and (stopped_at is None or len(rows) == limit):
        return rows, True, rows[-1].position
    return rows, has_more or stopped_at is not None, stopped_at


def _without_duplicate_removals(rows: list[Row]) -> list[Row]:
    """Drop the events from tombstones before log format 9 whose removals are also there as changes."""

    def identity(row: Row) -> tuple[int, str, str] | None:
        event = row.event
        if not isinstance(event, InstanceEvent) or event.in_traffic:
            return None
        return row.at, canonical(event.service_id), canonical(event.instance_id)

    if all(row.source != OLD_TOMBSTONE for row in rows):
        return rows
    changes = {identity(row) for row in rows if row.source != OLD_TOMBSTONE}
    return [row for row in rows if row.source != OLD_TOMBSTONE or identity(row) not in changes]
