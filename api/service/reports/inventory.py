"""What is registered, as operators see it: including pulled-out and unavailable instances, and their leases.

The lists are paginated. The caller must first wait for its read consistency (``ReadConsistency``). A pulled-out
instance is one that an operator has drained. Protection is self-preservation: it holds instances with overdue leases.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from functools import partial
from heapq import merge
from operator import itemgetter
from typing import Annotated, Literal, NamedTuple, TypeVar

from msgspec import UNSET, Meta, Struct, UnsetType
from msgspec.structs import replace

from artemis.access.scopes import ServiceScope
from artemis.api.common.instance_states import State
from artemis.api.common.text import shown
from artemis.api.service.access.read_limits import may_read, readable
from artemis.api.service.clock import WallClock
from artemis.api.service.discovery.routing import EMPTY_TABLE, Router, RoutingTable, warns
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.reports.addresses import Address
from artemis.api.service.reports.counts import ServiceCounter, StateCounts, is_dismissed
from artemis.api.service.reports.list_indexes import CursorIndex, IndexCache, InstanceOrder, ServiceOrder
from artemis.api.service.slicing import (
    LIGHT_BATCH_SIZE,
    MEDIUM_BATCH_SIZE,
    Slicer,
    chunks,
    slices,
    total_weight,
    weight,
)
from artemis.api.service.sorting import Cursor, Sort, first_rows, health_rank
from artemis.api.service.teams.usage import owner_of
from artemis.api.service.traffic.target_fields import TargetFields, target_fields
from artemis.api.service.work import pause
from artemis.catalog.machines import machine_of
from artemis.catalog.part import Catalog
from artemis.catalog.services import ServiceView
from artemis.catalog.worker_ids import configured_id, worker_prefix
from artemis.errors import InvalidInput
from artemis.model import Instance, InstanceHealth, InstanceKey, Record, canonical, is_serving
from artemis.regions.ids import suffix_of
from artemis.teams.model import NO_TEAM
from artemis.traffic.model import DEFAULT_GROUP, ROLLBACK

ROWS_MAX = 1_000
INDEXED_BATCH_SIZE = 250
"""How many rows of an index are examined at once, until a page is full."""

SERVICE_COLUMNS = ("service", "up", "health")
INSTANCE_COLUMNS = ("service", "instance", "health", "address", "machine", "zone", "group", "version", "tags")
"""The columns by which the lists can be sorted."""
_STATE_RANKS = {"failing": 1, "held": 2, "silent": 2, "stale": 2, "starting": 3, "pulled-out": 5, "up": 6}
"""The order of ``health``, worst first. Any other status ranks 0."""
_WARNING_RANK = 4
_UNHEALTHY_STATES = (State.FAILING, State.STARTING, State.DOWN, State.HELD)
_STATES_OF_FILTER = {"unhealthy": _UNHEALTHY_STATES, "unavailable": (*_UNHEALTHY_STATES, State.PULLED_OUT)}
"""The ``health`` filters that select exactly the instances in some states of the routing table."""

T = TypeVar("T")


Health = Literal[
    "healthy", "unhealthy", "unavailable", "up", "down", "pulled-out", "starting", "failing", "warning", "held"
]
"""``healthy``: available. ``unavailable``: all others. ``unhealthy``: unavailable, but not pulled out."""


class InstanceFilter(NamedTuple):
    """Selects the instances that meet all conditions. None matches everything. Ids are canonical."""

    region_id: str | None = None
    zone_id: str | None = None
    group_id: str | None = None
    machine: str | None = None
    tags: frozenset[str] = frozenset()
    metadata: tuple[tuple[str, str | None], ...] = ()
    """Keys with their values, or with None for any value."""
    health: Health | None = None

    def matches(self, instance: Instance) -> bool:
        """Whether an instance meets all conditions except ``region_id`` and ``health``, which depend on the state."""
        metadata = instance.metadata or {}
        return (
            self.zone_id in (None, canonical(instance.zone_id))
            and self.group_id in (None, canonical(instance.group_id).strip() or DEFAULT_GROUP)
            and (self.machine is None or self.machine == machine_of(instance))
            and all(key in metadata and value in (None, metadata[key]) for key, value in self.metadata)
            and (not self.tags or self.tags <= _all_tags(instance))
        )


NO_FILTER = InstanceFilter()


def plain_tags(instance: Instance) -> list[str]:
    """The comma-separated ``tags`` in the metadata of an instance."""
    return [tag.strip() for tag in ((instance.metadata or {}).get("tags") or "").split(",") if tag.strip()]


def _all_tags(instance: Instance) -> set[str]:
    """The canonical tags as DNS and Consul show them, where each metadata entry is a tag ``key=value``."""
    entries = [f"{key}={value}" for key, value in (instance.metadata or {}).items()]
    return set(map(canonical, (*plain_tags(instance), *entries)))


class InventoryQuery(NamedTuple):
    """Selects one page. Strings are canonical, and an empty one matches everything."""

    limit: int
    after: Cursor = ()
    text: str = ""
    service_id: str = ""
    instance_id: str = ""
    unhealthy_only: bool = False
    wanted: InstanceFilter = NO_FILTER
    sort: Sort | None = None
    """None sorts by id, which is the cheapest."""
    imported_from: str = ""
    """List the services of this imported region instead of the local ones."""
    with_warnings: bool = False
    """``unhealthy_only`` also selects what has only a warning."""
    scope: ServiceScope | None = None
    """The services that the caller may read. Access to ``service_id`` has already been checked."""
    team: str = ""
    """Only the services of this team, or with ``NO_TEAM`` those without one."""
    with_workers: bool = False
    """``instance_id`` also selects the worker processes that were configured with it."""
    explains: bool = False
    """Whether an empty list is to have ``filter_hints``."""

    @property
    def is_for_problems(self) -> bool:
        """Whether it selects nothing in a service whose instances are all up."""
        return self.unhealthy_only or self.wanted.health not in (None, "healthy", "up")


class ServiceCounts(Struct, frozen=True):
    """The instance counts of a service, and what steers its traffic."""

    service_id: str
    registered: int
    in_traffic: int
    up: int
    zones: list[str]
    failing: int | UnsetType = UNSET
    """Instances that only their checks keep out of traffic. Unset if there are none."""
    held: int | UnsetType = UNSET
    """Instances that clients still get although they may be gone: protection holds them, or their import is stale."""
    warning: Annotated[int, Meta(description="Available instances with a check that warns.")] | UnsetType = UNSET
    no_share: Annotated[int, Meta(description="Serving instances that get no requests.")] | UnsetType = UNSET
    canary: Annotated[bool, Meta(description="The rule `canary` gives several groups a weight.")] | UnsetType = UNSET
    failover: (
        Annotated[list[str], Meta(description="The other regions to which the service has failed over.")] | UnsetType
    ) = UNSET
    primary: Annotated[str, Meta(description="Its primary's id. Empty while the election has none.")] | UnsetType = (
        UNSET
    )
    team: Annotated[str, Meta(description="The team that owns it.")] | UnsetType = UNSET

    @property
    def is_healthy(self) -> bool:
        """Whether clients find instances and all of those are available. A service with only routes is healthy."""
        return not self.failing and self.up == self.in_traffic and (self.up != 0 or self.registered == 0)


class InstanceState(NamedTuple):
    """The traffic state and the lease of an instance. ``*_at`` are wall clock times in milliseconds."""

    in_traffic: bool
    held: bool
    revision: int
    lease_epoch: int
    lease_ttl_ms: int
    lease_left_ms: int
    registered_at: int
    renewed_at: int
    permanent: bool
    health: InstanceHealth | None
    available: bool
    state: str
    """``pulled-out``; the verdict ``starting``, ``failing`` or ``held``; ``silent``; ``stale``; or the status."""
    routing_state: str
    """The instance's ``State`` in the routing table.

    Unlike ``state``, it can show a check's warning, and it never repeats the ``status`` text of the registration.
    """
    imported_from: str | UnsetType = UNSET
    """The region of an imported or failover instance. It has no lease here, so all its times are 0."""
    team: str | UnsetType = UNSET
    """The team that owns its service."""
    only_rolled_back: bool | UnsetType = UNSET
    """It would be available but for the rollback of its group."""
    only_pulled_out: bool | UnsetType = UNSET
    """It would be available but for pull-outs: its status is up, and its checks pass."""
    no_share: bool | UnsetType = UNSET
    """It serves, but the rule ``canary`` or its own weight gives it no requests."""
    pulled_out_by: list[TargetFields] | UnsetType = UNSET
    """The targets whose pull-outs cover it."""


class InventoryService:
    """Lists services and instances. Each method returns a page and the cursor of the next one, if there is one."""

    def __init__(self, node: ReplicatedRegistry, router: Router, clock: WallClock, counter: ServiceCounter) -> None:
        self._node = node
        self._router = router
        self._clock = clock
        self._counter = counter
        self._service_orders = IndexCache[ServiceOrder](node)
        self._instance_orders = IndexCache[InstanceOrder](node)

    async def services(self, query: InventoryQuery) -> tuple[list[ServiceCounts], Cursor | None]:
        """The services whose id contains ``query.text``, and that have an instance which ``query.wanted`` selects."""

        def cursor_of(view: ServiceView) -> Cursor | None:
            service_id = canonical(view.service_id)
            return (service_id,) if query.text in service_id else None

        def has_problem(counts: StateCounts) -> bool:
            if is_dismissed(self._node.registry, counts):
                return False
            row = _row_of(counts)
            return not row.is_healthy or (query.with_warnings and bool(row.warning))

        async def rows_at(cursors: Sequence[Cursor]) -> list[tuple[Cursor, ServiceView]]:
            registry = self._node.registry
            local = [service_id for (service_id,) in cursors if suffix_of(service_id) not in registry.imports.by_name]
            found = map(registry.frozen_service, local)
            views = await self._visible([view for view in found if view is not None], query)
            return [(at, view) for view in await self._selected(views, query) if (at := cursor_of(view))]

        # A list that fits into one page is not worth an index.
        if query.after and query.sort is None and not (query.imported_from or query.is_for_problems):
            page, following = await _indexed_page(await self._service_orders.current(ServiceOrder), rows_at, query)
            return await self._completed(await self._summarize(page, query)), following

        views = await self._selected(await self._candidates(query, has_problem), query)
        if (sort := query.sort) is None:
            page, following = await _page([views], cursor_of, query)
            return await self._completed(await self._summarize(page, query)), following
        matching = [view async for chunk in slices(views) for view in chunk if cursor_of(view)]
        rows, following = await paginate_sorted(
            [await self._summarize(matching, query)],
            lambda row: (sort.key(_service_value(row, sort.column)), canonical(row.service_id)),
            query,
        )
        return await self._completed(rows), following

    async def _selected(self, views: list[ServiceView], query: InventoryQuery) -> list[ServiceView]:
        """Return the services that belong to the query's team, and have an instance that matches its filter."""
        views = await self._of_team(views, query.team)
        # The counts have already decided a filter that consists of such a state alone.
        is_decided = query.wanted.health in _STATES_OF_FILTER and query.wanted._replace(health=None) == NO_FILTER
        if query.wanted == NO_FILTER or is_decided:
            return views
        return await self._having(views, query.wanted)

    async def _completed(self, rows: Sequence[ServiceCounts]) -> list[ServiceCounts]:
        """Add what the cached counts lack to the rows of a page."""
        tables = await self._tables({canonical(row.service_id) for row in rows})
        completed: list[ServiceCounts] = []
        slicer = Slicer()
        for row in rows:
            shares = tables[canonical(row.service_id)].shares
            no_share = sum(not share.weight for share in shares.values())
            completed.append(replace(self._with_roles(row), no_share=no_share or UNSET))
            await slicer.spend(len(shares))
        return completed

    async def _tables(self, service_ids: set[str]) -> dict[str, RoutingTable]:
        """The routing tables, with shares, of some services (canonical ids). Each may cost a pass over its service."""
        tables: dict[str, RoutingTable] = {}
        slicer = Slicer(MEDIUM_BATCH_SIZE)
        for service_id in service_ids:
            view = self._node.registry.whole_service(service_id)
            tables[service_id] = EMPTY_TABLE if view is None else await self._router.table(view)
            await slicer.spend(len(tables[service_id].shares))
        return tables

    def _with_roles(self, row: ServiceCounts) -> ServiceCounts:
        """Add the failover, primary and team. They are not cached, because they can change while no instance does."""
        registry, service_id = self._node.registry, canonical(row.service_id)
        if uses := registry.failover.in_use.get(service_id):
            row = replace(row, failover=[use.region for use in uses])
        if (election := registry.primaries.elections.get(service_id)) is not None:
            record = None if election.primary is None else registry.find(election.primary)
            row = replace(row, primary="" if record is None else record.instance.instance_id)
        return row if registry.accounts is None else replace(row, team=self._team(service_id))

    def _team(self, service_id: str) -> str | UnsetType:
        name = owner_of(self._node.registry, service_id)
        return UNSET if name == NO_TEAM else name

    async def _of_team(self, views: list[ServiceView], team: str) -> list[ServiceView]:
        if not team:
            return views
        registry = self._node.registry
        return [
            view
            async for some in slices(views)
            for view in some
            if owner_of(registry, canonical(view.service_id)) == team
        ]

    async def instances(self, query: InventoryQuery) -> tuple[list[tuple[Instance, InstanceState]], Cursor | None]:
        """The instances whose id, address, machine name or URL contains ``query.text``."""
        page, following = await self.records(query)
        return [(record.instance, state) for record in page if (state := self._state_of(record))], following

    async def instances_with_traffic(
        self, query: InventoryQuery
    ) -> tuple[list[tuple[Instance, InstanceState]], Cursor | None]:
        """The page of ``instances`` with ``no_share`` and ``pulled_out_by``, which cost more."""
        page, following = await self.records(query)
        tables = await self._tables({record.service_id for record in page})
        rows: list[tuple[Instance, InstanceState]] = []
        async for chunk in slices(page, MEDIUM_BATCH_SIZE):
            for record in chunk:
                if (state := self._state_of(record)) is None:
                    continue
                if state.routing_state == State.PULLED_OUT:
                    state = state._replace(pulled_out_by=self._pulled_out_by(record) or UNSET)
                elif tables[record.service_id].excludes(record):
                    state = state._replace(no_share=True)
                rows.append((record.instance, state))
        return rows, following

    def _pulled_out_by(self, record: Record) -> list[TargetFields]:
        """The targets that hide an instance. There is none if only Eureka's override hides it."""
        hiding = self._node.registry.traffic.hiding(record.instance, record.key)
        # A target may be stored both with and without its region, and one bring-back ends both.
        targets = {replace(row.target.canonical, region_id=""): row.target for row in hiding}
        return list(map(target_fields, targets.values()))

    async def records(self, query: InventoryQuery) -> tuple[list[Record], Cursor | None]:
        """The same page as the method ``instances`` returns, as stored records."""

        # An IPv6 address has many spellings, and needs brackets before a port, so text alone would miss it.
        address = Address.parse(query.text)
        is_ipv6 = ":" in address.host

        def cursor_of(record: Record) -> Cursor | None:
            key = record.key
            names = _searched_text(record.instance) if query.text else ""
            if query.text not in canonical(names) and not (is_ipv6 and address.is_of(record)):
                return None
            if query.instance_id not in ("", key.instance_id):
                configured = configured_id(record.instance, record.imported_from) if query.with_workers else None
                if configured != query.instance_id:
                    return None
            if query.unhealthy_only and not self._is_unhealthy(record, with_warnings=query.with_warnings):
                return None
            if query.wanted != NO_FILTER and not self._matches(record, query.wanted):
                return None
            return self._cursor(query.sort, record)

        def has_problem(counts: StateCounts) -> bool:
            return bool(counts.of(*_UNHEALTHY_STATES) or (query.with_warnings and counts.of(State.WARNING)))

        if self._is_indexed(query):
            return await self._indexed_records(query, cursor_of)
        if query.service_id:
            named = self._node.registry.whole_service(query.service_id)
            views = [] if named is None else [named]
        else:
            views = await self._candidates(query, has_problem)
        views = await self._of_team(views, query.team)
        if query.sort is None:
            ordered = await _sorted_by_id(views, "".join(query.after[:1]))
            return await _page((self._searched_records(view, query) for view in ordered), cursor_of, query)
        return await paginate_sorted((self._searched_records(view, query) for view in views), cursor_of, query)

    def _cursor(self, sort: Sort | None, record: Record) -> Cursor:
        key = record.key
        ids = key.service_id, key.region_id, key.instance_id
        return ids if sort is None else (sort.key(self._value(record, sort.column)), *ids)

    def _is_indexed(self, query: InventoryQuery) -> bool:
        """Whether a page of instances is read through an ``InstanceOrder``, which cannot follow imports or health."""
        if not query.after or query.instance_id or query.imported_from or "@" in query.service_id:
            return False
        if query.sort is not None and query.sort.column == "health":
            return False
        if not query.service_id:
            return not query.is_for_problems  # the counts lead to the few services that have one
        named = self._node.registry.whole_service(query.service_id)
        return named is not None and len(named) > INDEXED_BATCH_SIZE

    async def _indexed_records(
        self, query: InventoryQuery, cursor_of: Callable[[Record], Cursor | None]
    ) -> tuple[list[Record], Cursor | None]:
        """A later page of ``records``. ``cursor_of`` returns None for the records that do not match."""

        async def rows_at(cursors: Sequence[Cursor]) -> list[tuple[Cursor, Record]]:
            rows, slicer = [], Slicer(MEDIUM_BATCH_SIZE)
            for cursor in cursors:
                registry = self._node.registry
                service_id, region_id, instance_id = cursor[-3:]
                if not (query.service_id or may_read(query.scope, service_id)):
                    continue
                if query.team and owner_of(registry, service_id) != query.team:
                    continue
                record = registry.find_any(InstanceKey(region_id, service_id, instance_id))
                # An instance whose value has changed is also in the index at its former positions.
                if record is not None and record.source != "import" and cursor_of(record) == cursor:
                    rows.append((cursor, record))
                await slicer.spend(weight(record))
            return rows

        create = partial(InstanceOrder, service_id=query.service_id, cursor_of=partial(self._cursor, query.sort))
        index = await self._instance_orders.current(create, (query.service_id, query.sort))
        return await _indexed_page(index, rows_at, query)

    def _searched_records(self, view: ServiceView, query: InventoryQuery) -> Sequence[Record]:
        """The records of a service that ``query`` may select."""
        if not query.instance_id:
            return view.all_records
        service_id = canonical(view.service_id)
        index = self._node.registry.part(Catalog).copies.index_of(service_id)
        return index.with_id_or_prefix(service_id, query.instance_id, worker_prefix(query.instance_id))

    async def _candidates(self, query: InventoryQuery, has_problem: Callable[[StateCounts], bool]) -> list[ServiceView]:
        """The local services, or those of one imported region, in which ``query`` may select something.

        ``has_problem`` decides ``query.unhealthy_only``. Raises ``InvalidInput`` for an unknown region.
        """
        registry, region = self._node.registry, query.imported_from
        if region and region not in registry.imports.by_name:
            raise InvalidInput("from", f"{shown(region)} is not an imported region")
        if not query.is_for_problems:
            views = registry.imports.frozen_services(region) if region else registry.frozen_services()
            return await self._visible(views, query)

        table = await self._counter.all(region)
        states = _STATES_OF_FILTER.get(query.wanted.health or "")
        views = []
        async for service_ids in slices(list(table.not_all_up), MEDIUM_BATCH_SIZE):
            for service_id in service_ids:
                counts = table.by_service.get(service_id)
                if counts is None or (states and not counts.of(*states)):
                    continue
                if query.unhealthy_only and not has_problem(counts):
                    continue
                if (view := self._node.registry.frozen_service(service_id)) is not None:
                    views.append(view)
        return await readable(query.scope, views)

    async def _visible(self, views: Sequence[ServiceView], query: InventoryQuery) -> list[ServiceView]:
        """Leave out the services that the caller may not read, and those of which only deleted rules remain."""
        registry = self._node.registry
        existing = [view async for some in slices(views) for view in some if len(view) or not registry.is_remnant(view)]
        return await readable(query.scope, existing)

    def _value(self, record: Record, column: str) -> str | int | None:
        """The value of an instance in one of ``INSTANCE_COLUMNS``."""
        instance = record.instance
        match column:
            case "health":
                view = self._node.registry.whole_service(record.service_key.service_id)
                return None if view is None else _state_rank(view, record, instance)
            case "address":
                return (host := machine_of(instance)) and f"{host} {instance.port or instance.url}"
            case "machine":
                return instance.machine_name or machine_of(instance)
            case "version" | "tags":
                return (instance.metadata or {}).get(column)
        ids = {"service": instance.service_id, "zone": instance.zone_id, "group": instance.group_id}
        return ids.get(column, instance.instance_id)

    async def _having(self, views: Sequence[ServiceView], wanted: InstanceFilter) -> list[ServiceView]:
        found: list[ServiceView] = []
        slicer = Slicer(MEDIUM_BATCH_SIZE)
        for view in views:
            for chunk in chunks(view.all_records, MEDIUM_BATCH_SIZE):
                matches = any(self._matches(record, wanted) for record in chunk)
                await slicer.spend(total_weight(chunk))
                if matches:
                    found.append(view)
                    break
        return found

    def _matches(self, record: Record, wanted: InstanceFilter) -> bool:
        if wanted.health == "held":  # decided first, because ``artemis wait`` asks, and it needs no decoding
            view = self._node.registry.whole_service(record.service_key.service_id)
            if view is None or record.lease_id not in view.held:
                return False
        instance, traffic = record.instance, self._node.registry.traffic
        if wanted.region_id is not None and wanted.region_id not in traffic.regions_of(instance):
            return False
        if not wanted.matches(instance):
            return False
        if wanted.health == "unhealthy":  # decided first, because it needs no lease
            return self._is_unhealthy(record)
        state = None if wanted.health is None else self._state_of(record)
        if state is None:
            return wanted.health is None
        match wanted.health:
            case "healthy" | "up":
                return state.available
            case "unavailable":
                return not state.available
            case "held":
                return state.held
            case "down":
                return not is_serving(record.instance)
            case "warning":
                return warns(record)
            case _:
                return wanted.health in (state.state, state.health and state.health.verdict)

    async def _summarize(self, views: Sequence[ServiceView], query: InventoryQuery) -> list[ServiceCounts]:
        found = await self._counter.some(views, query.imported_from)
        return [_row_of(counts) async for some in slices(found, MEDIUM_BATCH_SIZE) for counts in some]

    def _state_of(self, record: Record) -> InstanceState | None:
        """None if the lease has expired since ``record`` was read."""
        registry = self._node.registry
        lease, view = registry.lease(record.lease_id), registry.whole_service(record.service_key.service_id)
        if view is None or (lease is None and record.imported_from is None):
            return None
        record = view.find(record.key) or record  # its verdicts may have changed
        instance = record.instance
        state = RoutingTable(view).state(record, instance)
        is_only_pulled_out = state is State.PULLED_OUT and _is_healthy(view, record, instance)
        return InstanceState(
            in_traffic=state.is_listed,
            held=record.lease_id in view.held,
            revision=record.revision,
            lease_epoch=record.lease_id,
            lease_ttl_ms=lease.ttl_ms if lease else 0,
            lease_left_ms=max(0, lease.renewed_ms + lease.ttl_ms - registry.clock_ms) if lease else 0,
            registered_at=self._clock.past_ms(lease.granted_ms) if lease else 0,
            renewed_at=self._clock.past_ms(lease.renewed_ms) if lease else 0,
            permanent=record.permanent,
            health=record.health,
            available=state.is_up,
            state=_state_word(view, record, instance),
            routing_state=state.value,
            imported_from=record.imported_from or UNSET,
            team=self._team(record.service_id),
            only_rolled_back=(is_only_pulled_out and self._is_only_rolled_back(record, instance)) or UNSET,
            only_pulled_out=is_only_pulled_out or UNSET,
        )

    def _is_only_rolled_back(self, record: Record, instance: Instance) -> bool:
        hiding = self._node.registry.traffic.hiding(instance, record.key)
        return {each.name for row in hiding for each in row.operations} == {ROLLBACK}

    def _is_unhealthy(self, record: Record, *, with_warnings: bool = False) -> bool:
        """Whether an instance fails a check, or is listed but not available. A pull-out is not a problem."""
        view = self._node.registry.whole_service(record.service_key.service_id)
        if view is None:
            return False
        state = RoutingTable(view).state(record, record.instance)
        if state is State.WARNING:
            return with_warnings
        return state is not State.PULLED_OUT and not state.is_up


def _is_healthy(view: ServiceView, record: Record, instance: Instance) -> bool:
    """Whether an instance would be available if no operator had pulled it out."""
    return is_serving(instance) and not (record.failing or record.drained or record.lease_id in view.held)


def _searched_text(instance: Instance) -> str:
    address = f"{instance.ip or machine_of(instance)}:{instance.port or ''}"
    return " ".join(filter(None, (instance.instance_id, address, instance.machine_name, instance.url)))


def _state_word(view: ServiceView, record: Record, instance: Instance) -> str:
    """The state of an instance as operators read it, which also tells why it is held or down."""
    state = RoutingTable(view).state(record, instance)
    if not state.is_listed:
        return state.value
    if record.health is not None and record.health.verdict == "held":
        return State.HELD.value
    if record.lease_id in view.held:
        return "stale" if record.imported_from else "silent"
    return canonical(instance.status) or "up"


def _state_rank(view: ServiceView, record: Record, instance: Instance) -> int:
    """The position of an instance in the order of ``health``."""
    if RoutingTable(view).state(record, instance) is State.WARNING:
        return _WARNING_RANK
    return _STATE_RANKS.get(_state_word(view, record, instance), 0)


def _service_value(row: ServiceCounts, column: str) -> str | int:
    """The value of a service in one of ``SERVICE_COLUMNS``."""
    if column == "health":
        return health_rank(row.up, row.in_traffic + (row.failing or 0), row.registered, row.warning or 0)
    return row.up if column == "up" else row.service_id


def _row_of(counts: StateCounts) -> ServiceCounts:
    up = counts.of(State.UP, State.WARNING)
    return ServiceCounts(
        service_id=counts.service_id,
        registered=counts.registered,
        in_traffic=up + counts.of(State.HELD, State.DOWN),
        up=up,
        zones=list(counts.zones),
        failing=counts.of(State.FAILING, State.STARTING) or UNSET,
        held=counts.of(State.HELD) or UNSET,
        warning=counts.of(State.WARNING) or UNSET,
        canary=counts.has_canary or UNSET,
    )


async def _sorted_by_id(views: Sequence[ServiceView], first: str) -> Iterator[ServiceView]:
    """The services by canonical id, starting at ``first``. Sorts in slices, because 100,000 at once take 0.1 s."""
    runs: list[list[tuple[str, ServiceView]]] = []
    async for chunk in slices(views):
        named = [(name, view) for view in chunk if (name := canonical(view.service_id)) >= first]
        runs.append(sorted(named, key=itemgetter(0)))
    return (view for _, view in merge(*runs, key=itemgetter(0)))


async def _page(
    groups: Iterable[Sequence[T]], cursor_of: Callable[[T], Cursor | None], query: InventoryQuery
) -> tuple[list[T], Cursor | None]:
    """The first ``limit`` rows after ``after``, or fewer if they are large, and the cursor of the next page.

    All rows of a group sort before those of the next group. ``cursor_of`` returns None for rows that do not match.
    """
    selected: list[tuple[Cursor, T]] = []
    batch_size = LIGHT_BATCH_SIZE if query.wanted == NO_FILTER else MEDIUM_BATCH_SIZE  # filters cost more per row
    slicer = Slicer(batch_size)
    for rows in groups:
        best: list[tuple[Cursor, T]] = []
        for chunk in chunks(rows, batch_size):
            matching = [(at, row) for row in chunk if (at := cursor_of(row)) is not None and at > query.after]
            if matching:
                # One row more than the limit tells whether there is a next page.
                best = sorted(best + matching, key=itemgetter(0))[: query.limit + 1 - len(selected)]
            await slicer.spend(sum(map(weight, chunk)))
        selected += best
        if len(selected) > query.limit:
            break
    return await _cut(selected, query.limit)


async def _indexed_page(
    index: CursorIndex,
    rows_at: Callable[[Sequence[Cursor]], Awaitable[list[tuple[Cursor, T]]]],
    query: InventoryQuery,
) -> tuple[list[T], Cursor | None]:
    """As ``_page``, for a page other than the first. ``rows_at`` returns the matching rows among some of ``index``."""
    descending = query.sort is not None and query.sort.descending
    selected: list[tuple[Cursor, T]] = []
    after = query.after
    while cursors := index.following(after, INDEXED_BATCH_SIZE, descending=descending):
        selected += await rows_at(cursors)
        if len(selected) > query.limit:
            break
        after = cursors[-1]
        await pause()
    return await _cut(selected, query.limit)


async def paginate_sorted(
    groups: Iterable[Sequence[T]], cursor_of: Callable[[T], Cursor | None], query: InventoryQuery
) -> tuple[list[T], Cursor | None]:
    """One page of rows that come in any order, and the cursor of the next page. Visits every row."""
    descending = query.sort is not None and query.sort.descending
    selected = await first_rows(groups, cursor_of, query.after, query.limit + 1, descending=descending)
    return await _cut(selected, query.limit)


async def _cut(selected: Sequence[tuple[Cursor, T]], limit: int) -> tuple[list[T], Cursor | None]:
    """The leading rows that fit into one page, and the cursor of the next page if any row is left."""
    await asyncio.sleep(0)  # yield first, because describing and encoding the page is slow too
    page = list(next(chunks([row for _, row in selected[:limit]], ROWS_MAX), ()))
    return page, selected[len(page) - 1][0] if len(selected) > len(page) else None
