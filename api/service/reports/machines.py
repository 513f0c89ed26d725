"""The machines on which instances run, as operators see them."""

from __future__ import annotations

from typing import Annotated

from msgspec import UNSET, Meta, Struct, UnsetType

from artemis.api.service.access.read_limits import readable
from artemis.api.service.discovery.routing import RoutingTable, State
from artemis.api.service.discovery.service import has_instances
from artemis.api.service.reports.inventory import InventoryQuery, paginate_sorted
from artemis.api.service.reports.sorting import Cursor, health_rank
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, Slicer, chunks, slices, total_weight
from artemis.auth.scopes import ServiceScope
from artemis.catalog.services import ServiceView
from artemis.machines import machine_of
from artemis.management.model import Target
from artemis.model import Record, canonical
from artemis.registry import Registry

MACHINE_COLUMNS = ("address", "name", "zone", "up", "health")
"""The columns by which the list can be sorted."""
NAMES_MAX = 20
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
    up: Annotated[int, Meta(description="Instances that should receive requests.")]
    pulled_out: Annotated[bool, Meta(description="The machine itself is pulled out.")]
    failing: Annotated[int, Meta(description="Instances that only their checks hide.")] | UnsetType = UNSET
    held: Annotated[int, Meta(description="Instances that only protection keeps in traffic.")] | UnsetType = UNSET
    warning: Annotated[int, Meta(description="Instances that are up although a check warns.")] | UnsetType = UNSET


async def list_machines(registry: Registry, query: InventoryQuery) -> tuple[list[MachineCounts], Cursor | None]:
    """One page of the machines whose address or name contains ``query.text``, and the cursor of the next page.

    A machine without instances is listed while it is pulled out, except for a client that may read only some services.
    The caller must first wait for its read consistency.
    """

    def cursor_of(row: MachineCounts) -> Cursor | None:
        if not _matches(row, query):
            return None
        ids = row.ip, row.region_id
        return ids if query.sort is None else (query.sort.key(_value(row, query.sort.column)), *ids)

    return await paginate_sorted([await _count_machines(registry, query.scope)], cursor_of, query)


async def _count_machines(registry: Registry, scope: ServiceScope | None) -> list[MachineCounts]:
    """Count the local instances in ``scope`` by machine. Without a scope, include empty pulled-out machines."""
    machines: dict[Cursor, MachineCounts] = {}
    async for targets in slices(list(registry.management.operations)):
        for target in targets:
            if target.kind == "server" and scope is None:
                _row_of(machines, registry, target.name, target.region_id)
    slicer = Slicer(MEDIUM_BATCH_SIZE)
    for frozen in filter(has_instances, await readable(scope, registry.frozen_services())):
        # Only ``whole_service`` knows which leases self-preservation holds.
        view = (registry.whole_service(frozen.service_id) or frozen).frozen()
        for chunk in chunks(view.all_records, MEDIUM_BATCH_SIZE):
            for record in chunk:
                if record.source == "own" and (ip := machine_of(record.instance)):
                    _add(_row_of(machines, registry, ip, record.place.region_id), view, record)
            await slicer.spend(total_weight(chunk))
    return list(machines.values())


def _row_of(machines: dict[Cursor, MachineCounts], registry: Registry, ip: str, region_id: str) -> MachineCounts:
    """Return the row of a machine, after adding an empty row to ``machines`` if it has none."""
    management = registry.management
    if not region_id and len(management.home_regions) == 1:
        region_id = management.home_regions[0]
    if (ip, region_id) not in machines:
        is_out = bool(management.operations_on(Target("server", region_id, name=ip)))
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


def _add(machine: MachineCounts, view: ServiceView, record: Record) -> None:
    instance = record.instance
    state = RoutingTable(view).state(record, instance)
    machine.registered += 1
    machine.in_traffic += state.is_listed
    machine.up += state.is_up
    if state.fails_check:
        machine.failing = (machine.failing or 0) + 1
    if state is State.HELD:
        machine.held = (machine.held or 0) + 1
    if state is State.WARNING:
        machine.warning = (machine.warning or 0) + 1
    for names, name in (
        (machine.names, instance.machine_name),
        (machine.zones, instance.zone_id),
        (machine.services, view.service_id),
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
