"""One page of the history, newest first.

Events come from the database. The replicated state adds what it retains of the periods that the database lacks: the
evicted past, the entries that are not written yet, or everything if the database is unusable.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import NamedTuple

from artemis.api.load.processes import Processes
from artemis.api.service.access.read_limits import may_read
from artemis.api.service.clock import WallClock
from artemis.api.service.events import schema
from artemis.api.service.events.actions import target_of
from artemis.api.service.events.model import (
    ACTIONS,
    COLLAPSED_ONLY,
    EXPANDED_ONLY,
    IMPORTED_INSTANCES,
    KEYS,
    LOCAL_INSTANCES,
    OLD_TOMBSTONE,
    Gap,
    InstanceEvent,
    KeyEvent,
    OperatorEvent,
    PolicyEvent,
    PrimaryEvent,
    Row,
    RuleEvent,
)
from artemis.api.service.events.queries import Extent, Selection
from artemis.api.service.events.recorder import Recorder, StoredEvents
from artemis.api.service.events.retained import NewestRows, Retained, complete_since_ms
from artemis.api.service.history import EventFilter, Position
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, slices
from artemis.api.service.validation import INT64_MAX
from artemis.auth.scopes import ServiceScope
from artemis.changes import IMPORTED, LOCAL, InstanceChange
from artemis.errors import Unavailable
from artemis.machines import canonical_address, machine_of
from artemis.management.model import LogRow, RouteRule, Target
from artemis.model import Instance, InstanceKey, canonical
from artemis.registry import Registry
from artemis.worker_ids import configured_id

READS_MAX = 40
"""After this many batches of candidates, a page ends early, with a cursor."""


class HistoryQuery(NamedTuple):
    """Selects events. The ids are canonical, and an empty one matches everything."""

    service_id: str
    instance_id: str
    since_ms: int
    limit: int
    collapse: bool = False
    """One event for each action of an operator, instead of one for each row and instance that it changed."""
    filter: EventFilter = EventFilter()
    scope: ServiceScope | None = None
    """The services that the caller may read."""
    optional_categories: int = 0
    """Flags of ``OPTIONAL_CATEGORIES``. The caller must have the permission for tokens, if it includes them."""
    key_prefixes: tuple[str, ...] = ()
    """The keys that the caller may read."""
    has_instances: bool = True
    required_flag: int = 0
    """Only events with this flag, which the recorder sets."""

    def selects(self, key: InstanceKey) -> bool:
        """Whether the query selects the instance with this key."""
        if self.service_id not in ("", key.service_id) or self.instance_id not in ("", key.instance_id):
            return False
        return self.scope is None or self.scope.covers(key.service_id)

    def selects_service(self, service_id: str) -> bool:
        """Whether the query selects a service, whose id may be in any case."""
        return self.service_id in ("", canonical(service_id)) and may_read(self.scope, service_id)


class History(NamedTuple):
    """The newest events that match a query."""

    rows: list[Row]
    truncated: bool
    older: Position | None
    """Where the next page starts, if there is one."""
    complete_since_ms: int
    """The time from which every event that the query selects is known. 0 if none is missing."""
    detailed_since_ms: int
    """The time from which all of them were also recorded with their details."""
    gaps: list[Gap]
    """The gaps in the period of this page."""
    problem: str | None
    """Why events come from the replicated state, without details."""


class HistorySearch:
    """Reads the history. The caller must first wait for its read consistency."""

    def __init__(self, node: ReplicatedRegistry, clock: WallClock, recorder: Recorder, processes: Processes) -> None:
        self._node = node
        self._clock = clock
        self._select = processes.in_consensus("history", recorder.select)

    async def page(self, query: HistoryQuery) -> History:
        return await _Search(self._node.registry, self._clock, self._select, query).run()


class _Search:
    """One query."""

    def __init__(
        self,
        registry: Registry,
        clock: WallClock,
        select: Callable[[Selection], Awaitable[StoredEvents]],
        query: HistoryQuery,
    ) -> None:
        self._registry = registry
        self._clock = clock
        self._select = select
        self._query = query
        self._is_import = registry.reserved.region_of(query.service_id) is not None
        self._sources = IMPORTED if self._is_import else LOCAL
        self._categories = ACTIONS | query.optional_categories
        if query.has_instances:
            self._categories |= IMPORTED_INSTANCES if self._is_import else LOCAL_INSTANCES
        self._excluded_flags = EXPANDED_ONLY if query.collapse else COLLAPSED_ONLY
        self._until_ms = INT64_MAX if query.filter.until_ms is None else query.filter.until_ms
        if query.filter.before is not None:
            self._until_ms = min(self._until_ms, query.filter.before[0])
        self._places: set[str] = set()
        """Where the selected instances are or recently were. Pull-outs of these machines and zones concern them."""
        self._configured_ids: set[str | None] = set()
        """For selected instances that are worker processes, the configured ids from which their own ids derive."""

    async def run(self) -> History:
        query = self._query
        # Not an attribute: it refers to this object, and the cycle would keep the rows until a garbage collection.
        newest = NewestRows(query.limit + 1, query.since_ms, self._shows)
        state_since_ms = complete_since_ms(self._registry, self._sources, self._clock.offset_ms())
        oldest_revision = self._registry.oldest_revision(self._sources)
        if query.service_id and not query.required_flag:
            await self._find_places()
        extent, problem, stopped_at = await self._search_database(newest)

        # The database knows which changes are effects of actions, and the state does not. So use the state's changes
        # only for periods in which the database has lost those of all selected services.
        changes_horizon_ms = extent.subject_horizon_ms if query.service_id else extent.horizon_ms
        uses_old_changes = state_since_ms < changes_horizon_ms
        if not query.required_flag and (problem or newest.earliest_ms < extent.subject_horizon_ms):
            old_changes_until_ms = changes_horizon_ms if uses_old_changes else 0
            await self._search_state(newest, extent, old_changes_until_ms, is_behind=bool(problem))
        rows, truncated, older = _cut_page(newest, query.limit, stopped_at)

        detailed_since_ms = max([extent.subject_horizon_ms, *(gap.until_ms for gap in extent.gaps)])
        since_ms = max([extent.subject_horizon_ms, *(gap.imported_since_ms for gap in extent.gaps)])
        if query.optional_categories:  # the state does not fill gaps in these
            since_ms = detailed_since_ms
        elif uses_old_changes and (query.service_id or extent.horizon_ms == extent.subject_horizon_ms):
            since_ms = state_since_ms
        if problem and oldest_revision > extent.mark.revision:  # the state has dropped changes that were never written
            since_ms = max(since_ms, state_since_ms)
        page_since_ms = query.since_ms if older is None else older[0]
        gaps = [gap for gap in extent.gaps if gap.since_ms <= self._until_ms and gap.until_ms > page_since_ms]
        return History(rows, truncated, older, since_ms, detailed_since_ms, gaps, problem)

    async def _search_database(self, newest: NewestRows) -> tuple[Extent, str | None, Position | None]:
        """Returns the database's extent, its problem, and the position at which the search ended early, if it did."""
        query, before = self._query, self._query.filter.before
        places = list(map(schema.tag, self._places))
        extent, problem, limit = Extent(), None, query.limit + 1
        for _ in range(READS_MAX):
            selection = Selection(
                service_id=query.service_id,
                instance_id=query.instance_id,
                scope=query.scope,
                key_prefixes=query.key_prefixes,
                places=places,
                categories=self._categories,
                excluded_flags=self._excluded_flags,
                required_flag=query.required_flag,
                actor=query.filter.actor,
                since_ms=query.since_ms,
                until_ms=self._until_ms,
                before=None if before is None else tuple([min(number, INT64_MAX) for number in before]),
                limit=min(limit, MEDIUM_BATCH_SIZE),
            )
            try:
                stored = await self._select(selection)
            except Unavailable as exc:  # a worker got no response from the consensus process
                return Extent(), exc.message, None
            if stored.candidates is None:
                return Extent(), stored.problem, None
            extent, problem = stored.candidates.extent, problem or stored.problem
            for row in stored.candidates.rows:
                newest.add(row)
            if len(newest) > query.limit or not stored.candidates.has_more:
                return extent, problem, None
            before, limit = stored.candidates.rows[-1].position, MEDIUM_BATCH_SIZE
        return extent, problem, before

    async def _search_state(
        self, newest: NewestRows, extent: Extent, changes_horizon_ms: int, *, is_behind: bool
    ) -> None:
        """Add the state's events from before the database's horizon and, if it ``is_behind``, from after its mark."""
        query, mark = self._query, extent.mark
        retained = Retained.of(self._registry, self._clock.offset_ms(), self._sources)
        until_ms = self._until_ms if is_behind else min(self._until_ms, extent.subject_horizon_ms - 1)

        if query.has_instances:
            candidates = retained.changes if is_behind or changes_horizon_ms else ()
            changes = [
                change
                async for chunk in slices(candidates)
                for change in chunk
                if isinstance(change, InstanceChange)
                and (change.revision > mark.revision or change.at_ms < changes_horizon_ms)
                and query.selects(change.key)
            ]
            await newest.search_changes(changes, until_ms, retained.offset_ms)
            tombstones = retained.tombstones
            if query.service_id:
                tombstones = [each for each in tombstones if each.key.service_id == query.service_id]
            await newest.search_tombstones(tombstones, until_ms)
        if self._categories & KEYS:
            await newest.search_keys(retained.key_changes, until_ms)

        log: list[tuple[int, LogRow]] = []
        number = retained.first_log_number
        async for chunk in slices(retained.log):
            for row in chunk:
                if newest.earliest_ms <= row.by.at_ms <= until_ms and self._may_concern(row):
                    log.append((number, row))
                number += 1
        await newest.search_log(log, until_ms, self._registry)

    def _may_concern(self, row: LogRow) -> bool:
        """Whether a row of the operation log is worth converting. Most are about other services."""
        service_id = self._query.service_id
        if not service_id:
            return True
        if isinstance(row.subject, RouteRule):
            return canonical(row.subject.service_id) == service_id
        if (target := target_of(row)) is None:
            return True
        place = schema.place_of(target)
        return canonical(target.service_id) == service_id if place is None else place in self._places

    async def _find_places(self) -> None:
        registry, query = self._registry, self._query
        view = registry.whole_service(query.service_id)
        records = () if view is None else view.all_records
        changes = [each for each in registry.history(self._sources) if each.service_id == query.service_id]
        for key, tombstone in registry.tombstones.by_key.items():
            if key.service_id == query.service_id and query.selects(key):
                self._places.add(f"machine {canonical_address(tombstone.ip or '')}")
        async for registered in slices(records, MEDIUM_BATCH_SIZE):
            for record in registered:
                if query.instance_id in ("", record.instance_id):
                    self._add_place(record.instance)
        seen = set[bytes]()
        async for changed in slices(changes, MEDIUM_BATCH_SIZE):
            for change in changed:
                if isinstance(change, InstanceChange) and change.encoded not in seen and query.selects(change.key):
                    seen.add(change.encoded)
                    self._add_place(change.instance)

    def _add_place(self, instance: Instance) -> None:
        self._places.update((f"machine {machine_of(instance)}", f"zone {canonical(instance.zone_id)}"))
        self._configured_ids.add(configured_id(instance))

    def _shows(self, row: Row) -> bool:
        """Whether an event belongs to the query, and the caller may read it."""
        query, event = self._query, row.event
        if not row.flags & self._categories or row.flags & self._excluded_flags:
            return False
        if not query.filter.matches(row.position, row.at, event.actor):
            return False
        match event:
            case InstanceEvent():
                return query.selects_service(event.service_id) and query.instance_id in (
                    "",
                    canonical(event.instance_id),
                )
            case OperatorEvent():
                return self._concerns(event.target, row.effects)
            case RuleEvent():
                return query.selects_service(event.service_id) and (not query.instance_id or row.effects > 0)
            case PolicyEvent():
                if query.instance_id or self._is_import:  # no policy applies to an import
                    return False
                return event.service_id is None or query.selects_service(event.service_id)
            case PrimaryEvent():
                return query.selects_service(event.service_id)
            case KeyEvent():
                return event.key.startswith(query.key_prefixes)
            case _:
                return True

    def _concerns(self, target: Target, effects: int) -> bool:
        query = self._query
        if not query.service_id:
            # For a limited token, a machine or a whole zone appears only in the history of a service that it concerns.
            return may_read(query.scope, target.service_id)
        if (place := schema.place_of(target)) is not None:
            return effects > 0 or place in self._places
        if canonical(target.service_id) != query.service_id:
            return False
        if not query.instance_id or target.kind != "instance":
            return True
        name = canonical(target.name)
        return name == query.instance_id or name in self._configured_ids or effects > 0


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
