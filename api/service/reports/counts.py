"""Each service's number of instances in each state of the routing table.

Counting every instance takes too long for the reads that operators make during an incident. So the counts are kept, and
only the services that have changed are recounted. The registry's ring of changes names those. Holds are not changes,
so services that have or had one are checked as well.

The counts are derived, and local to a process. Nothing is counted until a report asks. From then on, a background task
follows the changes, so that a rare reader does not pay for all changes since the previous one.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Iterable
from contextvars import Context
from itertools import count
from weakref import ref

from msgspec import Struct

from artemis.api.common.instance_states import State
from artemis.api.service.discovery.routing import RoutingTable, rule_of
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, Slicer, slices, total_weight
from artemis.catalog.services import ServiceView
from artemis.changes import IMPORTED, LOCAL, Compacted
from artemis.consul.migration import NODES_SERVICE
from artemis.model import canonical
from artemis.registry import Registry

FOLLOW_INTERVAL_S = 1.0
FOLLOW_PAUSE_PER_ROW_S = 100e-6
"""The background task pauses this long for each row that it has visited. A row takes about 3 µs, so the task needs only
a few percent of a core, however large and busy the services are."""

SERVING_STATES = tuple(state for state in State if state.is_serving)
NO_INSTANCES = (0,) * len(State)
"""``StateCounts.by_state`` of a service without instances."""

_POSITIONS = {state: position for position, state in enumerate(State)}


class StateCounts(Struct, frozen=True, gc=False):
    """The counts of one version of a service."""

    service_id: str
    """As the service spells it."""
    revision: int
    held: frozenset[int]
    by_state: tuple[int, ...]
    """In the order of ``State``. Includes the instances that a failover adds."""
    failover_by_state: tuple[int, ...]
    """The part of ``by_state`` that a failover adds. Empty if there is none."""
    zones: tuple[str, ...]
    has_canary: bool
    """Whether the rule ``canary`` gives several groups a weight."""
    sequence: int = 0
    """Orders concurrent recounts of one service by the time at which they began."""

    def of(self, *states: State) -> int:
        """The number of instances in any of these states."""
        return sum([self.by_state[_POSITIONS[state]] for state in states])

    @property
    def registered(self) -> int:
        return sum(self.by_state)

    @property
    def is_unserved(self) -> bool:
        """Whether the service has instances, and none of them serves."""
        if self.by_state[_POSITIONS[State.UP]]:  # decides nearly all services, at a fifth of the cost
            return False
        return self.by_state != NO_INSTANCES and not self.of(*SERVING_STATES)

    @property
    def is_faulty(self) -> bool:
        return bool(self.of(State.FAILING, State.DOWN))

    def describes(self, view: ServiceView) -> bool:
        """Whether these are still the counts of a view whose ``held`` is filled in."""
        return (self.revision, self.held) == view.version


def is_dismissed(registry: Registry, counts: StateCounts) -> bool:
    """Whether a service's outage is no problem. A dismissal does not cover failing or down instances, which page."""
    return canonical(counts.service_id) in registry.losses.dismissals.by_service and not counts.is_faulty


async def count_states(view: ServiceView, sequence: int = 0) -> StateCounts:
    """Count the instances of a view whose ``held`` is filled in. Freezes it."""
    table = RoutingTable(view.frozen())
    by_state, failover_by_state = list(NO_INSTANCES), list(NO_INSTANCES)
    zones: set[str | None] = set()
    async for chunk in slices(view.all_records, MEDIUM_BATCH_SIZE):
        for record in chunk:
            instance = record.instance
            position = _POSITIONS[table.state(record, instance)]
            by_state[position] += 1
            if record.source == "failover":
                failover_by_state[position] += 1
            zones.add(instance.zone_id)
    rule = rule_of(view)
    weighted_groups = set() if rule is None else {group.name for group in rule.groups if group.weight}
    return StateCounts(
        service_id=view.service_id,
        revision=view.revision,
        held=view.held,
        by_state=tuple(by_state),
        failover_by_state=tuple(failover_by_state) if any(failover_by_state) else (),
        zones=tuple(sorted(zone for zone in zones if zone)),
        has_canary=len(weighted_groups) > 1,
        sequence=sequence,
    )


class CountTable:
    """The counts of the local services, or of those of one imported region. It has at most one entry per service.

    Several tasks may use it at once. A read that is aborted keeps what it has counted.
    """

    def __init__(self, node: ReplicatedRegistry, region: str) -> None:
        """``region``: empty for the local services."""
        self._node = node
        self._region = region
        self.by_service: dict[str, StateCounts] = {}
        """By canonical id. After ``refresh``, at least as recent as the state at its start. Read only."""
        self.not_all_up: set[str] = set()
        """The services in ``by_service`` that have an instance in any other state than ``up``. Read only."""
        self._suspects: set[str] = set()
        """The services whose entry may be outdated or missing."""
        self._served: set[str] = set()
        """The suspects that ``unserved`` has found to be served, and that have not changed since."""
        self._with_holds: set[str] = set()
        self._sequence = count(1)
        # What ``collect`` has seen. The reference is weak, so that a registry is freed when a snapshot replaces it.
        self._registry: ref[Registry] | None = None
        self._revision = 0
        self._regions: frozenset[str] = frozenset()

    @property
    def has_changes(self) -> bool:
        """Whether ``refresh`` has work even without holds, which begin and end without a new revision."""
        return bool(self._suspects) or self._node.registry.revision != self._revision

    def collect(self) -> None:
        """Note which services may have changed since the last call."""
        registry = self._node.registry
        regions = frozenset(registry.imports.by_name)
        changes = registry.changes_since(self._revision, hidden=True, sources=IMPORTED if self._region else LOCAL)
        is_same_registry = self._registry is not None and self._registry() is registry
        # A service that has only routes moves between the local and an imported index without a change.
        if is_same_registry and regions == self._regions and not isinstance(changes, Compacted):
            changed = {change.service_id for change in changes}
        else:
            changed = {*self.by_service, *registry.service_ids(self._region or None)}
            self._served.clear()
        with_holds = registry.services_with_holds(self._region or None)
        changed |= with_holds | self._with_holds
        self._suspects |= changed
        self._served -= changed
        self._registry, self._revision, self._regions = ref(registry), registry.revision, regions
        self._with_holds = with_holds

    async def refresh(self) -> int:
        """Recount the services that have changed. Returns the number of rows that it has visited."""
        self.collect()
        return await self.recount(list(self._suspects))

    async def recount(self, service_ids: Iterable[str]) -> int:
        """Update the entries of these services (canonical ids) as of the last ``collect``. Returns the rows visited."""
        slicer, visited = Slicer(), 0
        for service_id in service_ids:
            rows = 1
            if service_id in self._suspects:
                rows += await self._update(service_id)
            visited += rows
            await slicer.spend(rows)
        return visited

    async def unserved(self, is_wanted: Callable[[str], bool]) -> AsyncIterator[tuple[str, StateCounts]]:
        """Yield the canonical id and the counts of each wanted service that has instances, of which none serves.

        This is much cheaper than ``refresh``, because it recounts only those services. A search that is cancelled keeps
        its progress for the next one.
        """
        self.collect()
        slicer = Slicer(MEDIUM_BATCH_SIZE)
        for service_id in (self.not_all_up | self._suspects) - self._served:
            await slicer.spend()
            if not is_wanted(service_id):
                continue
            if service_id in self._suspects:
                if self._node.registry.serving_count(service_id):
                    self._served.add(service_id)
                    continue
                await slicer.spend(await self._update(service_id))
            counts = self.by_service.get(service_id)
            if counts is not None and counts.is_unserved:
                yield service_id, counts

    async def _update(self, service_id: str) -> int:
        view, known = self._view(service_id), self.by_service.get(service_id)
        if view is None or (known is not None and known.describes(view)):
            if view is None:
                self.by_service.pop(service_id, None)
                self.not_all_up.discard(service_id)
            self._mark_current(service_id)
            return 0

        counts = await count_states(view, next(self._sequence))
        # Counting a large service yields, so the service may have changed, and another task may have been faster.
        known = self.by_service.get(service_id)
        if service_id in self._suspects and (known is None or known.sequence < counts.sequence):
            self.by_service[service_id] = counts
            if counts.of(State.UP) < len(view):
                self.not_all_up.add(service_id)
            else:
                self.not_all_up.discard(service_id)
            if (current := self._view(service_id)) is not None and counts.describes(current):
                self._mark_current(service_id)
        return max(len(view), total_weight(view.all_records))

    def _mark_current(self, service_id: str) -> None:
        self._suspects.discard(service_id)
        # A hold may have begun since ``collect``, and may end before the next one, which would then see no trace of it.
        if (counts := self.by_service.get(service_id)) is not None and counts.held:
            self._with_holds.add(service_id)

    def _view(self, service_id: str) -> ServiceView | None:
        registry = self._node.registry
        if (registry.reserved.region_of(service_id) or "") != self._region:
            return None
        if service_id == NODES_SERVICE and registry.consul_nodes.has_instances:
            return None  # Consul's nodes in log format 6, which no list shows
        return registry.whole_service(service_id)


class ServiceCounter:
    """The count tables of one process."""

    def __init__(self, node: ReplicatedRegistry) -> None:
        self._node = node
        self._tables: dict[str, CountTable] = {}
        self._loop: asyncio.AbstractEventLoop | None = None
        """The readers' event loop. Stored because log entries may be applied while no loop is running."""
        self._follower: asyncio.TimerHandle | asyncio.Task[None] | None = None
        self._pause_s = FOLLOW_INTERVAL_S

    async def all(self, region: str = "") -> CountTable:
        """The current counts of all local services, or of those of an imported region."""
        table = self._table(region)
        await table.refresh()
        return table

    async def some(self, views: Collection[ServiceView], region: str = "") -> list[StateCounts]:
        """The current counts of some services, without those that have disappeared. Counts no other service."""
        table = self._table(region)
        table.collect()
        service_ids = [canonical(view.service_id) for view in views]
        await table.recount(service_ids)
        return [counts for service_id in service_ids if (counts := table.by_service.get(service_id))]

    def unserved(self, is_wanted: Callable[[str], bool]) -> AsyncIterator[tuple[str, StateCounts]]:
        """``CountTable.unserved`` for the local services."""
        return self._table("").unserved(is_wanted)

    def _table(self, region: str) -> CountTable:
        if self._loop is None:
            self._node.on_applied(lambda _index: self._follow_later())
        if (loop := asyncio.get_running_loop()) is not self._loop:
            self._loop, self._follower = loop, None
        if region not in self._tables:
            self._tables[region] = CountTable(self._node, region)
        self._follow_later()
        return self._tables[region]

    def _follow_later(self) -> None:
        loop = self._loop
        if self._follower is not None or loop is None or loop.is_closed():
            return
        if self._node.registry.has_holds or any(table.has_changes for table in self._tables.values()):
            # In an empty context, so that the work is not charged to the request that happens to be running.
            self._follower = loop.call_later(self._pause_s, self._start_following, context=Context())

    def _start_following(self) -> None:
        self._follower = asyncio.create_task(self._follow(), name="count services")

    async def _follow(self) -> None:
        rows = 0
        try:
            for region, table in list(self._tables.items()):
                if region and region not in self._node.registry.imports.by_name:
                    del self._tables[region]
                else:
                    rows += await table.refresh()
        finally:
            self._follower = None
        self._pause_s = max(FOLLOW_INTERVAL_S, rows * FOLLOW_PAUSE_PER_ROW_S)
        if any(table.has_changes for table in self._tables.values()):
            self._follow_later()
