"""The machines on which instances run, as operators see them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Annotated

from msgspec import UNSET, Meta, Struct, UnsetType

from artemis.access.scopes import ServiceScope
from artemis.api.common.instance_states import State
from artemis.api.service.access.read_limits import may_read, readable
from artemis.api.service.discovery.routing import RoutingTable
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.reports.counts import ServiceCounter
from artemis.api.service.reports.inventory import InventoryQuery, paginate_sorted
from artemis.api.service.reports.list_indexes import IndexCache
from artemis.api.service.reports.machine_index import MachineIndex
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, MEDIUM_BATCH_SIZE, Slicer, chunks, slices, total_weight
from artemis.api.service.sorting import Cursor, health_rank
from artemis.catalog.machines import machine_of
from artemis.catalog.part import Catalog, machine_bucket
from artemis.catalog.services import ServiceView
from artemis.model import Instance, InstanceKey, Record, canonical
from artemis.registry import Registry
from artemis.traffic.model import Target

MACHINE_COLUMNS = ("address", "name", "zone", "up", "health")
"""The columns by which the list can be sorted."""
NAMES_MAX = 20
_ServiceRecords = Iterable[tuple[ServiceView, Sequence[Record]]]
"""Frozen services, each with some of its records."""
_Names = Annotated[list[str], Meta(description="At most 20.")]


class MachineCounts(Struct):
    """The instances at one address."""

    ip: Annotated[str, Meta(description="The `ip` of its instances, or else the host of their `url`.")]
    region_id: str
    names: Annotated[list[str], Meta(description="The `machine_name` of its instances. At most 20.")]
    zones: _Names
    services: _Names
    registered: int
    in_traffic: int
    up: Annotated[int, Meta(description="Available instances.")]
    pulled_out: Annotated[bool, Meta(description="The machine itself is pulled out.")]
    failing: Annotated[int, Meta(description="Instances that only their checks hide.")] | UnsetType = UNSET
    held: Annotated[int, Meta(description="Instances that only protection keeps in traffic.")] | UnsetType = UNSET
    warning: Annotated[int, Meta(description="Available instances with a check that warns.")] | UnsetType = UNSET
    pulled_out_zones: (
        Annotated[list[str], Meta(description="Those of its `zones` that are pulled out for all services.")] | UnsetType
    ) = UNSET


async def list_machines(
    node: ReplicatedRegistry, counter: ServiceCounter, indexes: IndexCache[MachineIndex], query: InventoryQuery
) -> tuple[list[MachineCounts], Cursor | None]:
    """One page of the machines whose address or name contains ``query.text``, and the cursor of the next page.

    A machine without instances is listed while it is pulled out, except for a client that may read only some services.
    The caller must first wait for its read consistency.
    """
    if query.unhealthy_only:
        addresses = await _addresses_with_problems(node, counter, query.scope)
        services = await _records_at(node.registry, addresses, query.scope)
        page, following = await _page_of(await _count_machines(node.registry, services, query.scope), query)
    elif query.after and query.sort is None:  # a list that fits into one page is not worth an index
        page, following = await _later_page(node, await indexes.current(MachineIndex), query)
    else:
        views = await readable(query.scope, node.registry.frozen_services())
        services = ((view, view.all_records) for view in views)
        page, following = await _page_of(await _count_machines(node.registry, services, query.scope), query)
    async for some in slices(page, HEAVY_BATCH_SIZE):
        for machine in some:
            machine.pulled_out_zones = _pulled_out_zones(node.registry, machine) or UNSET
    return page, following


async def _page_of(machines: list[MachineCounts], query: InventoryQuery) -> tuple[list[MachineCounts], Cursor | None]:
    def cursor_of(row: MachineCounts) -> Cursor | None:
        if not _matches(row, query):
            return None
        ids = row.ip, row.region_id
        return ids if query.sort is None else (query.sort.key(_value(row, query.sort.column)), *ids)

    return await paginate_sorted([machines], cursor_of, query)


async def _later_page(
    node: ReplicatedRegistry, index: MachineIndex, query: InventoryQuery
) -> tuple[list[MachineCounts], Cursor | None]:
    """A page in the order of addresses. Counts only the machines that follow the cursor, until the page is full."""
    first = query.after[0]  # this address may have a machine in a further region
    count = query.limit + 1
    while True:
        later = index.addresses.with_prefix("", first, count)
        is_complete = len(later) < count
        services = await _indexed_records(node.registry, index, [first, *later], query.scope)
        machines = await _count_machines(node.registry, services, query.scope)
        if not is_complete:  # drop the pulled-out machines beyond these addresses, whose instances were not counted
            machines = [machine for machine in machines if machine.ip <= later[-1]]
        page, following = await _page_of(machines, query)
        if following is not None or is_complete:
            return page, following
        count *= 4  # few of them match; with this growth, counting some again adds only a third


async def _indexed_records(
    registry: Registry, index: MachineIndex, addresses: Sequence[str], scope: ServiceScope | None
) -> _ServiceRecords:
    """As ``_records_at``, but from an index, which is faster for many addresses."""
    found: dict[str, dict[tuple[InstanceKey, str], None]] = {}
    slicer = Slicer()
    for address in addresses:
        for key in list(index.keys_at.get(address, ())):
            found.setdefault(key.service_id, {})[key, address] = None
            await slicer.spend()
    service_ids = [each for each in filter(found.__contains__, registry.service_ids()) if may_read(scope, each)]

    def services() -> Iterator[tuple[ServiceView, Sequence[Record]]]:
        for service_id in service_ids:
            if (view := registry.frozen_service(service_id)) is not None:
                for some in chunks(list(found[service_id]), HEAVY_BATCH_SIZE):
                    records = [(view.find(key), address) for key, address in some]
                    yield view, [each for each, address in records if each and machine_of(each.instance) == address]

    return services()


def _pulled_out_zones(registry: Registry, machine: MachineCounts) -> list[str]:
    targets = {zone_id: Target("zone", machine.region_id, zone_id=canonical(zone_id)) for zone_id in machine.zones}
    return [zone_id for zone_id, target in targets.items() if registry.traffic.operations_on(target)]


async def _addresses_with_problems(
    node: ReplicatedRegistry, counter: ServiceCounter, scope: ServiceScope | None
) -> set[str]:
    """The addresses of the pulled-out machines, and of the instances in ``scope`` whose state is not ``up``."""
    counts = await counter.all()
    addresses = {target.name for target in node.registry.traffic.operations if target.kind == "server"}
    slicer = Slicer(MEDIUM_BATCH_SIZE)
    for service_id in list(counts.not_all_up):
        if not may_read(scope, service_id) or (view := node.registry.whole_service(service_id)) is None:
            continue
        table = RoutingTable(view.frozen())
        for chunk in chunks(view.all_records, MEDIUM_BATCH_SIZE):
            for record in chunk:
                instance = record.instance
                if table.state(record, instance) is not State.UP:
                    addresses.add(machine_of(instance))
            await slicer.spend(total_weight(chunk))
    return addresses


async def _records_at(registry: Registry, addresses: set[str], scope: ServiceScope | None) -> _ServiceRecords:
    """The own instances in ``scope`` at some addresses, in the order in which a scan of all services finds them."""
    found: dict[str, set[str]] = {}
    slicer = Slicer()
    for bucket in set(map(machine_bucket, addresses)):
        for chunk in chunks(list(registry.part(Catalog).in_bucket(bucket)), MEDIUM_BATCH_SIZE):
            for record in chunk:
                if machine_of(record.instance) in addresses:
                    found.setdefault(record.service_id, set()).add(record.instance_id)
            await slicer.spend(total_weight(chunk))
    service_ids = [each for each in registry.service_ids() if each in found and may_read(scope, each)]

    def services() -> Iterator[tuple[ServiceView, Sequence[Record]]]:
        for service_id in service_ids:
            if (view := registry.frozen_service(service_id)) is not None:
                instance_ids = found[service_id]
                # Another region may have an instance with the same id at another address.
                named = [record for record in view if record.instance_id in instance_ids]
                yield view, [record for record in named if machine_of(record.instance) in addresses]

    return services()


async def _count_machines(
    registry: Registry, services: _ServiceRecords, scope: ServiceScope | None
) -> list[MachineCounts]:
    """Count own instances by machine. Without a scope, add empty pulled-out ones."""
    machines: dict[Cursor, MachineCounts] = {}
    async for targets in slices(list(registry.traffic.operations)):
        for target in targets:
            if target.kind == "server" and scope is None:
                _row_of(machines, registry, target.name, target.region_id)
    slicer = Slicer(MEDIUM_BATCH_SIZE)
    for frozen, records in services:
        # Only ``whole_service`` knows which leases self-preservation holds.
        view = (registry.whole_service(frozen.service_id) or frozen).frozen()
        table = RoutingTable(view)
        if view.revision != frozen.revision:  # it has changed while this task yielded
            records = list(filter(None, (view.find(record.key) for record in records)))
        for chunk in chunks(records, MEDIUM_BATCH_SIZE):
            for record in chunk:
                instance = record.instance
                if record.source == "own" and (ip := machine_of(instance)):
                    machine = _row_of(machines, registry, ip, record.service_key.region_id)
                    _add(machine, view.service_id, instance, table.state(record, instance))
            await slicer.spend(total_weight(chunk))
    return list(machines.values())


def _row_of(machines: dict[Cursor, MachineCounts], registry: Registry, ip: str, region_id: str) -> MachineCounts:
    """Return the row of a machine, after adding an empty row to ``machines`` if it has none."""
    traffic = registry.traffic
    if not region_id and len(traffic.home_regions) == 1:
        region_id = traffic.home_regions[0]
    if (ip, region_id) not in machines:
        is_out = bool(traffic.operations_on(Target("server", region_id, name=ip)))
        machines[ip, region_id] = MachineCounts(ip, region_id, [], [], [], 0, 0, 0, is_out)
    return machines[ip, region_id]


def _value(machine: MachineCounts, column: str) -> str | int:
    """The value of a machine in one of ``MACHINE_COLUMNS``."""
    if column == "health":
        return health_rank(
            machine.up, machine.in_traffic + (machine.failing or 0), machine.registered, machine.warning or 0
        )
    if column == "up":
        return machine.up
    return ",".join({"name": machine.names, "zone": machine.zones}.get(column, [machine.ip]))


def _add(machine: MachineCounts, service_id: str, instance: Instance, state: State) -> None:
    machine.registered += 1
    if state.is_up:
        machine.up += 1
    if state.is_listed:
        machine.in_traffic += 1
    if state.fails_check:
        machine.failing = (machine.failing or 0) + 1
    elif state is State.HELD:
        machine.held = (machine.held or 0) + 1
    elif state is State.WARNING:
        machine.warning = (machine.warning or 0) + 1
    for names, name in (
        (machine.names, instance.machine_name),
        (machine.zones, instance.zone_id),
        (machine.services, service_id),
    ):
        if name and name not in names and len(names) < NAMES_MAX:
            names.append(name)


def _matches(machine: MachineCounts, query: InventoryQuery) -> bool:
    zone_id = query.wanted.zone_id
    has_problem = machine.up < machine.registered or machine.pulled_out or (query.with_warnings and machine.warning)
    return (
        query.text in canonical(" ".join((machine.ip, *machine.names)))
        and (zone_id is None or zone_id in map(canonical, machine.zones))
        and bool(has_problem or not query.unhealthy_only)
    )
