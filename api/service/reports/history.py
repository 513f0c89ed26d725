"""The history of instances and pull-outs (drains), newest first.

It merges three sources with different retention:

- the change log, which is short (``artemis.changes``),
- the last removal of each instance that is not registered now (``artemis.catalog.tombstones``),
- the operation log, which is long (``artemis.management.operation_log``).

Events are ordered by their time, then by their source and their number in it. The times come from the clocks of
different nodes, so no source is sorted by them, and every page has to consider all rows.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from hashlib import blake2b
from heapq import heappush, heappushpop
from operator import attrgetter
from typing import Literal, NamedTuple, TypeVar

from msgspec import UNSET, UnsetType, msgpack

from artemis.api.service.access.read_limits import may_read
from artemis.api.service.checks.text import verdict_text
from artemis.api.service.clock import WallClock
from artemis.api.service.history import ActorInfo, EventFilter, Position
from artemis.api.service.reports.actions import (
    EFFECT_WINDOW_MS,
    ROWS_MAX,
    Action,
    RuleEventName,
    collect_actions,
)
from artemis.api.service.slicing import LIGHT_BATCH_SIZE, MEDIUM_BATCH_SIZE, Slicer, slices, weight
from artemis.api.service.traffic.service import PULL_OUT
from artemis.api.service.validation import INT64_MAX
from artemis.auth.actor import Actor
from artemis.auth.scopes import ServiceScope
from artemis.catalog.tombstones import Tombstone
from artemis.changes import IMPORTED, LOCAL, Change, InstanceChange
from artemis.machines import canonical_address, machine_of
from artemis.management.model import FailoverChange, GroupOperation, LogRow, Target
from artemis.model import Cause, Instance, InstanceKey, canonical
from artemis.regions.commands import ALL_SERVICES
from artemis.registry import Registry
from artemis.worker_ids import configured_id

_WITHOUT_CAUSE: dict[str, EventName] = {"new": "registered", "change": "changed", "delete": "removed"}
"""Event names of changes that have no cause. Before log format 4, expiry and unregistration were not told apart."""

PolicyEventName = Literal["policy-set", "policy-deleted"]
EventName = Literal["registered", "changed", "removed", "pull-out", "bring-back", RuleEventName, PolicyEventName, Cause]
R = TypeVar("R")

POSITION_LENGTH = 3
# A position is (time, source, number). These are the sources, ordered so that within one millisecond an operator's
# action precedes its effects.
_LOG_ROW, _OLD_TOMBSTONE, _REVISION = range(3)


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

    def selects(self, key: InstanceKey) -> bool:
        """Whether the query selects the instance with this key."""
        if self.scope is not None and not self.scope.covers(key.service_id):
            return False
        return self.service_id in ("", key.service_id) and self.instance_id in ("", key.instance_id)

    def matches(self, service_id: str, instance_id: str) -> bool:
        """Whether the query selects an instance. Its ids may be in any case."""
        return (not self.service_id or canonical(service_id) == self.service_id) and (
            not self.instance_id or canonical(instance_id) == self.instance_id
        )


class InstanceEvent(NamedTuple):
    """A registration, change or removal. ``at`` is in milliseconds since 1970, ``address`` is the client's."""

    at: int
    event: EventName
    region_id: str | None
    zone_id: str | UnsetType | None
    """Unset if only the record of the removal is left, which has no zone."""
    service_id: str
    instance_id: str
    ip: str | None
    address: str | None
    in_traffic: bool
    detail: str | UnsetType = UNSET
    """The verdicts of the instance's checks, if they caused the event."""
    actor: ActorInfo | UnsetType = UNSET


class OperatorEvent(NamedTuple):
    """A pull-out or bring-back. ``operation`` is its name, if that is not the default."""

    at: int
    event: EventName
    target: Target
    operation: str | None
    by: str
    reason: str | None
    address: str | None
    instances: int | UnsetType = UNSET
    """How many instances left or entered lookups.

    Set only with ``collapse``, and only while the change log still has those changes.
    """
    actor: ActorInfo | UnsetType = UNSET


class RuleEvent(NamedTuple):
    """A change of a route rule. Only in a collapsed history."""

    at: int
    event: EventName
    service_id: str
    rule: str
    detail: str | UnsetType
    by: str
    reason: str | None
    address: str | None
    instances: int | UnsetType = UNSET
    actor: ActorInfo | UnsetType = UNSET


class PolicyEvent(NamedTuple):
    """A change of a failover policy. Only in a collapsed history. The policy for all services has no ``service_id``."""

    at: int
    event: EventName
    service_id: str | UnsetType
    detail: str
    by: str
    reason: str | None
    address: str | None
    actor: ActorInfo | UnsetType = UNSET


Event = InstanceEvent | OperatorEvent | RuleEvent | PolicyEvent


class History(NamedTuple):
    """The newest events that match a query."""

    events: list[Event]
    truncated: bool
    complete_since_ms: int
    """The time from which every change is known; 0 if none was dropped yet."""
    older: Position | None
    """Where the next page starts, if there is one."""


class _Places(NamedTuple):
    """Where the selected instances are or were. Pull-outs of these machines and zones concern them."""

    machines: set[str]
    zones: set[str]
    configured_ids: set[str | None]
    """For instances that are worker processes, the configured ids from which their own ids derive."""

    def add(self, instance: Instance) -> None:
        self.machines.add(machine_of(instance))
        self.zones.add(canonical(instance.zone_id))
        self.configured_ids.add(configured_id(instance))


class _Page:
    """Collects the newest matching events: one more than the limit, to tell whether there is a next page."""

    def __init__(self, query: HistoryQuery) -> None:
        self._query = query
        self.heap: list[tuple[Position, Event]] = []
        self.earliest_ms = query.since_ms
        """No earlier event can be on the page. It rises once the page is full."""
        self.latest_ms = INT64_MAX if query.filter.until_ms is None else query.filter.until_ms
        if query.filter.before is not None:
            self.latest_ms = min(self.latest_ms, query.filter.before[0])

    async def search(
        self,
        rows: Sequence[R],
        time_of: Callable[[R], int],
        identify: Callable[[int, R], tuple[int, int, Actor | None]],
        event_of: Callable[[R], Event | None],
    ) -> None:
        """Add the events of ``rows`` that belong on the page.

        ``identify`` maps an index and its row to source, number and actor.
        """
        slicer = Slicer(MEDIUM_BATCH_SIZE)
        # Visit the newest rows first. The page then fills early, and chunks that are too old for it are skipped.
        for start in reversed(range(0, len(rows), MEDIUM_BATCH_SIZE)):
            times = list(map(time_of, rows[start : start + MEDIUM_BATCH_SIZE]))
            await slicer.spend(1 + len(times) // 16)
            if max(times) < self.earliest_ms or min(times) > self.latest_ms:
                continue
            for index, at_ms in reversed(list(enumerate(times, start))):
                source, number, actor = identify(index, rows[index])
                position = at_ms, source, number
                if self._wants(position, actor) and (event := event_of(rows[index])) is not None:
                    self._add(position, event)
                await slicer.spend(weight(rows[index]))

    def _wants(self, position: Position, actor: Actor | None) -> bool:
        if len(self.heap) > self._query.limit and position < self.heap[0][0]:
            return False
        return position[0] >= self.earliest_ms and self._query.filter.matches(position, position[0], actor)

    def _add(self, position: Position, event: Event) -> None:
        if len(self.heap) > self._query.limit:
            heappushpop(self.heap, (position, event))
        else:
            heappush(self.heap, (position, event))
        if len(self.heap) > self._query.limit:
            self.earliest_ms = self.heap[0][1].at


async def read_history(registry: Registry, clock: WallClock, query: HistoryQuery) -> History:
    """Search the applied state. The caller must first wait for its read consistency."""
    sources = LOCAL if registry.reserved.region_of(query.service_id) is None else IMPORTED
    changes, offset_ms = registry.history(sources), clock.offset_ms()
    complete_since_ms = 0
    if registry.oldest_revision(sources):
        complete_since_ms = _time_of(changes[0], offset_ms) if changes else clock.now_ms()
    page = await _Search(registry, query, offset_ms).run(changes)
    newest = sorted(page.heap, reverse=True)[: query.limit]
    truncated = len(page.heap) > query.limit
    older = newest[-1][0] if truncated and newest else None
    return History([event for _, event in newest], truncated, complete_since_ms, older)


class _Search:
    """One query. It works on copies of the sources, because the registry changes whenever the search yields."""

    def __init__(self, registry: Registry, query: HistoryQuery, offset_ms: int) -> None:
        self._registry = registry
        self._query = query
        self._offset_ms = offset_ms
        self._log = registry.management.log.rows()
        self._dropped_rows = registry.management.log.dropped_count
        self._changes: list[InstanceChange] = []
        self._tombstones: list[Tombstone] = []
        self._places = _Places(set(), set(), set())

    async def run(self, changes: Sequence[Change]) -> _Page:
        tombstones = list(self._registry.tombstones.by_key.values())
        if not self._query.service_id and (since_ms := self._page_start_ms(changes)) > self._query.since_ms:
            # The console's overview asks for such a page after every change, so skip all that is too old for it.
            self._query = self._query._replace(since_ms=since_ms)
            effects_since_ms = since_ms - EFFECT_WINDOW_MS
            changes = [each for each in changes if not each.at_ms or each.at_ms >= effects_since_ms]
            tombstones = [each for each in tombstones if each.at_ms >= since_ms]
        await self._select_instances(changes, tombstones)
        if not self._query.collapse:
            page = _Page(self._query)
            await self._search_instances(page, self._changes)
            await self._search_log(page, lambda row: _operation(row, self._query, self._places))
            return page

        # Grouping rows into actions is slow, so try the newest rows first, which usually fill the page. Use the whole
        # log only if an older row could still affect the page.
        start = max(0, len(self._log) - ROWS_MAX)
        page = await self._collapsed(start)
        async for rows in slices(self._log[:start]):
            if max(row.by.at_ms for row in rows) >= page.earliest_ms - EFFECT_WINDOW_MS:
                return await self._collapsed(0)
        return page

    def _page_start_ms(self, changes: Sequence[Change]) -> int:
        """A time from which the newest changes alone overfill the page, or 0. No older event can be on the page."""
        query, times = self._query, []
        for change in reversed(changes[-LIGHT_BATCH_SIZE:]):
            # A change that an operator's action may absorb is not sure to be an event.
            if change.type == "reload" or change.because in ("pulled-out", "brought-back"):
                continue
            at_ms = self._time_of(change)
            position = at_ms, _REVISION, change.revision
            if query.selects(change.key) and query.filter.matches(position, at_ms, change.actor):
                times.append(at_ms)
                if len(times) > query.limit:
                    return min(times)
        return 0

    async def _select_instances(self, changes: Sequence[Change], tombstones: Sequence[Tombstone]) -> None:
        """Find the changes, tombstones and places of the query's instances. These are the same for every page."""
        query = self._query
        view = self._registry.whole_service(query.service_id) if query.service_id else None
        records = () if view is None else view.all_records

        deleted: set[InstanceKey] = set()
        async for chunk in slices(changes):
            selected = [each for each in chunk if each.type != "reload" and query.selects(each.key)]
            deleted.update(each.key for each in selected if each.type == "delete")
            self._changes += selected
        async for rows in slices(tombstones):
            # Skip a tombstone whose removal is still in the change log, so that the event appears once.
            self._tombstones += [row for row in rows if query.selects(row.key) and row.key not in deleted]

        if not query.service_id or not self._log:
            return
        async for registered in slices(records, MEDIUM_BATCH_SIZE):
            for record in registered:
                if query.instance_id in ("", record.instance_id):
                    self._places.add(record.instance)
        async for changed in slices(self._changes, MEDIUM_BATCH_SIZE):
            for change in changed:
                self._places.add(change.instance)
        async for rows in slices(self._tombstones, MEDIUM_BATCH_SIZE):
            self._places.machines.update(canonical_address(row.ip or "") for row in rows)

    async def _collapsed(self, start: int) -> _Page:
        """The page with one event for each action in the operation log, from the index ``start`` on."""
        query = self._query
        page = _Page(query)
        actions = await collect_actions(
            self._registry, self._log, start, query.service_id, page.earliest_ms, page.latest_ms
        )
        changes = self._changes
        if actions.found:
            changes = []
            async for chunk in slices(self._changes, MEDIUM_BATCH_SIZE):
                changes += [each for each in chunk if not actions.absorb(each, self._time_of(each))]
        await self._search_instances(page, changes)
        await page.search(
            actions.found,
            lambda action: action.rows[0].by.at_ms,
            lambda _, action: self._identify_row(action.index, action.rows[0]),
            lambda action: _action(action, query, self._places),
        )
        if not self._registry.reserved.region_of(query.service_id):  # no policy applies to an import
            await self._search_log(page, lambda row: _policy(row, query))
        return page

    async def _search_instances(self, page: _Page, changes: Sequence[InstanceChange]) -> None:
        await page.search(changes, self._time_of, lambda _, each: (_REVISION, each.revision, each.actor), self._change)
        await page.search(self._tombstones, attrgetter("at_ms"), lambda _, row: _identify_tombstone(row), _removal)

    async def _search_log(self, page: _Page, event_of: Callable[[LogRow], Event | None]) -> None:
        await page.search(self._log, attrgetter("by.at_ms"), self._identify_row, event_of)

    def _identify_row(self, index: int, row: LogRow) -> tuple[int, int, Actor | None]:
        return _LOG_ROW, self._dropped_rows + index, row.by.actor

    def _time_of(self, change: InstanceChange) -> int:
        return _time_of(change, self._offset_ms)

    def _change(self, change: InstanceChange) -> InstanceEvent:
        instance = change.instance
        return InstanceEvent(
            self._time_of(change),
            change.because or _WITHOUT_CAUSE[change.type],
            instance.region_id,
            instance.zone_id,
            instance.service_id,
            instance.instance_id,
            instance.ip,
            change.address,
            in_traffic=change.listed,
            detail=_detail_of(change),
            actor=ActorInfo.of(change.actor),
        )


def _identify_tombstone(row: Tombstone) -> tuple[int, int, Actor | None]:
    """Return the source, number and actor of a tombstone.

    It gets the position of its ``delete`` change, so that paging stays stable if the change log drops that change
    between two pages.
    """
    if row.revision:
        return _REVISION, row.revision, row.actor
    # Before log format 9, only their keys tell the tombstones of one millisecond apart.
    return _OLD_TOMBSTONE, int.from_bytes(blake2b(msgpack.encode(row.key), digest_size=7).digest()), None


def _removal(row: Tombstone) -> InstanceEvent:
    ids = row.key.region_id, UNSET, row.key.service_id, row.key.instance_id
    actor = ActorInfo.of(row.actor)
    return InstanceEvent(row.at_ms, row.because, *ids, row.ip, row.address, in_traffic=False, actor=actor)


def _action(action: Action, query: HistoryQuery, places: _Places) -> Event | None:
    """The one event for an action, if it concerns the query."""
    instances = action.instances or UNSET
    if action.rule is None:
        event = _operation(action.rows[0], query, places)
        return event and event._replace(instances=instances)
    if query.instance_id and not action.instances:
        return None
    if query.service_id not in ("", canonical(action.rule.service_id)) or not may_read(
        query.scope, action.rule.service_id
    ):
        return None
    by, rule, detail = action.rows[0].by, action.rule, action.weights_text() or UNSET
    author = by.operator_id, by.reason, by.address or None
    return RuleEvent(
        by.at_ms, action.rule_event, rule.service_id, rule.name, detail, *author, instances, ActorInfo.of(by.actor)
    )


def _operation(row: LogRow, query: HistoryQuery, places: _Places) -> OperatorEvent | None:
    """The event for a row of the operation log, if it concerns the query."""
    target = row.subject.target if isinstance(row.subject, GroupOperation) else row.subject
    if not isinstance(target, Target):
        return None
    if query.service_id:
        if target.kind == "server":
            if canonical_address(target.name) not in places.machines:
                return None
        elif target.is_whole_zone:
            if canonical(target.zone_id) not in places.zones:
                return None
        else:
            names_one = target.kind == "instance" and canonical(target.name) not in places.configured_ids
            if not query.matches(target.service_id, target.name if names_one else query.instance_id):
                return None
    elif not may_read(query.scope, target.service_id):
        return None  # a machine or a whole zone appears only in the history of a service that it concerns
    by = row.by
    event: EventName = "bring-back" if row.complete else "pull-out"
    operation = None if row.operation == PULL_OUT else row.operation
    return OperatorEvent(
        by.at_ms, event, target, operation, by.operator_id, by.reason, by.address or None, actor=ActorInfo.of(by.actor)
    )


def _policy(row: LogRow, query: HistoryQuery) -> PolicyEvent | None:
    """The event for a row about a failover policy, if it concerns the query."""
    change, by = row.subject, row.by
    if not isinstance(change, FailoverChange) or query.instance_id:
        return None
    is_general = change.service_id == ALL_SERVICES
    if not is_general and query.service_id not in ("", change.service_id):
        return None
    if not is_general and not may_read(query.scope, change.service_id):
        return None
    detail = "failover of all services" if is_general else "failover"
    if change.regions:
        condition = "always" if change.min_up is None else f"min-up {change.min_up}"
        detail += f" to {', '.join(change.regions)}; {condition}"
    event: EventName = "policy-set" if change.regions else "policy-deleted"
    service_id = UNSET if is_general else change.service_id
    return PolicyEvent(
        by.at_ms, event, service_id, detail, by.operator_id, by.reason, by.address or None, actor=ActorInfo.of(by.actor)
    )


def _detail_of(change: InstanceChange) -> str | UnsetType:
    if change.health is None or not (change.because or "").startswith("check-"):
        return UNSET
    verdicts = list(map(verdict_text, change.health.checks))
    if change.health.node is not None:
        verdicts.append(f"Consul node: {change.health.node}")
    return "; ".join(verdicts) or "no checks"


def _time_of(change: Change, offset_ms: int) -> int:
    """The wall clock time of a change. Entries before log format 4 have only a lease clock time."""
    return change.at_ms or change.clock_ms + offset_ms
