"""Which events belong to a query of the history. The same rules hold for the database and the replicated state."""

from __future__ import annotations

from typing import NamedTuple

from artemis.access.scopes import ServiceScope
from artemis.api.common.integers import INT64_MAX
from artemis.api.service.access.read_limits import may_read
from artemis.api.service.event_filters import EventFilter
from artemis.api.service.history import schema
from artemis.api.service.history.model import (
    NO_FLAGS,
    DismissalEvent,
    Event,
    Flag,
    InstanceEvent,
    KeyEvent,
    OperatorEvent,
    PolicyEvent,
    PrimaryEvent,
    Row,
    RuleEvent,
)
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, slices
from artemis.catalog.machines import canonical_address, machine_of
from artemis.catalog.worker_ids import configured_id
from artemis.changes import IMPORTED, LOCAL, InstanceChange
from artemis.model import Instance, InstanceKey, canonical
from artemis.registry import Registry
from artemis.traffic.model import LogRow, RouteRule, Target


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
    optional_categories: Flag = NO_FLAGS
    """Flags of ``OPTIONAL_CATEGORIES``. The caller must have the permission for tokens, if it includes them."""
    key_prefixes: tuple[str, ...] = ()
    """The keys that the caller may read."""
    has_instances: bool = True
    required_flag: Flag = NO_FLAGS
    """Only events with this flag, which the recorder sets."""
    key_text: str = ""
    """In lower case. Hides the writes of single keys that do not contain it. Other events are not affected."""

    @property
    def until_ms(self) -> int:
        """The latest time of an event on the page."""
        until_ms = INT64_MAX if self.filter.until_ms is None else self.filter.until_ms
        return until_ms if self.filter.before is None else min(until_ms, self.filter.before[0])

    def selects(self, key: InstanceKey) -> bool:
        """Whether the query selects the instance with this key."""
        if self.service_id not in ("", key.service_id) or self.instance_id not in ("", key.instance_id):
            return False
        return self.scope is None or self.scope.covers(key.service_id)

    def selects_service(self, service_id: str) -> bool:
        """Whether the query selects a service, whose id may be in any case."""
        return self.service_id in ("", canonical(service_id)) and may_read(self.scope, service_id)


class Matcher:
    """Decides for one query. For that of a service, await ``find_locations`` first."""

    def __init__(self, registry: Registry, query: HistoryQuery) -> None:
        self._registry = registry
        self._query = query
        self._is_import = registry.reserved.region_of(query.service_id) is not None
        self.sources = IMPORTED if self._is_import else LOCAL
        self.categories = Flag.ACTIONS | query.optional_categories
        if query.has_instances:
            self.categories |= Flag.IMPORTED_INSTANCES if self._is_import else Flag.LOCAL_INSTANCES
        self.excluded_flags = Flag.EXPANDED_ONLY if query.collapse else Flag.COLLAPSED_ONLY
        self.locations: set[str] = set()
        """Where the selected instances are or recently were. Pull-outs of these machines and zones concern them."""
        self._configured_ids: set[str | None] = set()
        """For selected instances that are worker processes, the configured ids from which their own ids derive."""

    async def find_locations(self) -> None:
        registry, query = self._registry, self._query
        view = registry.whole_service(query.service_id)
        records = () if view is None else view.all_records
        changes = [each for each in registry.history(self.sources) if each.service_id == query.service_id]
        self.locations.update(
            f"machine {canonical_address(tombstone.ip or '')}"
            for key, tombstone in registry.tombstones.by_key.items()
            if key.service_id == query.service_id and query.selects(key)
        )
        async for registered in slices(records, MEDIUM_BATCH_SIZE):
            self._add_locations([each.instance for each in registered if query.instance_id in ("", each.instance_id)])
        async for changed in slices(changes, MEDIUM_BATCH_SIZE):
            selected = [each for each in changed if isinstance(each, InstanceChange) and query.selects(each.key)]
            self._add_locations([each.instance for each in {each.encoded: each for each in selected}.values()])

    def _add_locations(self, instances: list[Instance]) -> None:
        for instance in instances:
            self.locations.update((f"machine {machine_of(instance)}", f"zone {canonical(instance.zone_id)}"))
            self._configured_ids.add(configured_id(instance))

    def shows(self, row: Row) -> bool:
        """Whether an event belongs to the query, and the caller may read it."""
        if not row.flags & self.categories or row.flags & self.excluded_flags:
            return False
        names = getattr(row.event, "by", None), getattr(row.event, "address", None)  # not every kind has them
        is_in_range = self._query.filter.matches(row.position, row.at, row.event.actor, *names)
        return is_in_range and self._selects(row.event, row.effects)

    def _selects(self, event: Event, effects: int) -> bool:
        query = self._query
        match event:
            case InstanceEvent():
                is_of_instance = query.instance_id in ("", canonical(event.instance_id))
                return is_of_instance and query.selects_service(event.service_id)
            case OperatorEvent():
                return self._concerns(event.target, effects)
            case RuleEvent():
                return query.selects_service(event.service_id) and (not query.instance_id or effects > 0)
            case PolicyEvent():
                applies = not query.instance_id and not self._is_import  # no policy applies to an import
                return applies and (event.service_id is None or query.selects_service(event.service_id))
            case DismissalEvent():
                return query.selects_service(event.service_id) and not query.instance_id
            case PrimaryEvent():
                return query.selects_service(event.service_id)
            case KeyEvent() if query.service_id and not query.optional_categories & Flag.KEYS:
                return False  # a forced lock is an action, but belongs to no service
            case KeyEvent():
                # Of several keys, an event has only the common prefix, so any of them may contain the text.
                may_contain = event.keys > 1 or query.key_text in canonical(event.key)
                return may_contain and event.key.startswith(query.key_prefixes)
            case _:
                return True

    def _concerns(self, target: Target, effects: int) -> bool:
        query = self._query
        if not query.service_id:
            # For a limited token, a machine or a whole zone appears only in the history of a service that it concerns.
            return may_read(query.scope, target.service_id)
        if (location := schema.location_of(target)) is not None:
            return effects > 0 or location in self.locations
        if canonical(target.service_id) != query.service_id:
            return False
        if not query.instance_id or target.kind != "instance":
            return True
        name = canonical(target.name)
        return name == query.instance_id or name in self._configured_ids or effects > 0

    def may_concern(self, row: LogRow) -> bool:
        """Whether a row of the operation log is worth converting. Most are about other services."""
        service_id = self._query.service_id
        if not service_id:
            return True
        if isinstance(row.subject, RouteRule):
            return canonical(row.subject.service_id) == service_id
        if (target := row.target) is None:
            return True
        location = schema.location_of(target)
        return canonical(target.service_id) == service_id if location is None else location in self.locations
