"""The machines on which instances run, as operators see them."""

from __future__ import annotations

from heapq import nsmallest
from typing import Annotated

from msgspec import Meta, Struct

from artemis.api.service.discovery import has_instances
from artemis.api.service.inventory import Cursor, InventoryQuery
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, Slicer, chunks, slices, total_weight
from artemis.catalog.services import ServiceView
from artemis.machines import machine_of
from artemis.management.model import Target
from artemis.model import Record, canonical, is_available
from artemis.registry import Registry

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


async def list_machines(registry: Registry, query: InventoryQuery) -> tuple[list[MachineCounts], Cursor | None]:
    """One page of the machines whose address or name contains ``query.text``, and the cursor of the next page.

    A machine without instances is listed while it is pulled out. The caller has waited for its consistency.
    """
    machines: dict[Cursor, MachineCounts] = {}

    def machine(ip: str, region_id: str) -> MachineCounts:
        if (ip, region_id) not in machines:
            is_out = registry.management.is_out(Target("server", region_id, name=ip))
            machines[ip, region_id] = MachineCounts(ip, region_id, [], [], [], 0, 0, 0, is_out)
        return machines[ip, region_id]

    async for targets in slices(list(registry.management.operations)):
        for target in targets:
            if target.kind == "server":
                machine(target.name, target.region_id)
    slicer = Slicer(MEDIUM_BATCH_SIZE)
    for frozen in filter(has_instances, registry.frozen_services()):
        view = (registry.whole_service(frozen.service_id) or frozen).frozen()  # with its held leases
        for chunk in chunks(view.all_records, MEDIUM_BATCH_SIZE):
            for record in chunk:
                if record.source == "own" and (ip := machine_of(record.instance)):
                    _add(machine(ip, record.place.region_id), view, record)
            await slicer.spend(total_weight(chunk))
    first: list[Cursor] = []
    async for cursors in slices(list(machines), MEDIUM_BATCH_SIZE):
        matching = [each for each in cursors if each > query.after and _matches(machines[each], query)]
        first = nsmallest(query.limit + 1, first + matching)
    page = first[: query.limit]
    return [machines[each] for each in page], page[-1] if len(first) > len(page) else None


def _add(machine: MachineCounts, view: ServiceView, record: Record) -> None:
    instance, hidden = record.instance, record.lease_id in view.hidden
    machine.registered += 1
    machine.in_traffic += not hidden
    machine.up += is_available(instance, pulled_out=hidden, silent=record.lease_id in view.held)
    for names, name in (
        (machine.names, instance.machine_name),
        (machine.zones, instance.zone_id),
        (machine.services, view.service_id),
    ):
        if name and name not in names and len(names) < NAMES_MAX:
            names.append(name)


def _matches(machine: MachineCounts, query: InventoryQuery) -> bool:
    zone_id = query.wanted.zone_id
    return (
        query.text in canonical(" ".join((machine.ip, *machine.names)))
        and (zone_id is None or zone_id in map(canonical, machine.zones))
        and not (query.unhealthy_only and machine.up == machine.registered and not machine.pulled_out)
    )
