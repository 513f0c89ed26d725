"""Explains why the target of a pull-out or bring-back matches no instance. Usually a name is misspelled."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable

from artemis.access.scopes import ServiceScope
from artemis.api.common.text import shown
from artemis.api.service.access.read_limits import may_read, readable
from artemis.api.service.discovery.service import has_instances
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, Slicer, chunks, total_weight
from artemis.api.service.spelling import closest_name, suggestion
from artemis.api.service.traffic.availability import describe
from artemis.catalog.machines import machine_of
from artemis.catalog.services import ServiceView
from artemis.model import Instance, Record, canonical
from artemis.registry import Registry
from artemis.traffic.model import Target, targets_of


async def explain_unmatched(
    registry: Registry, target: Target, scope: ServiceScope | None, *, pulling_out: bool
) -> str:
    """Say which part of ``target`` matches nothing, and name the nearest match in ``scope``."""
    if not pulling_out and (similar := await _similar_pull_out(registry, target, scope)):
        return f"The {describe(target)} is neither registered nor pulled out. Did you mean {similar}?"
    if not target.service_id:
        return await _explain(target, await readable(scope, registry.frozen_services()))
    view = registry.frozen_service(target.service_id)
    if view is None or not len(view):
        return await unknown_service(registry, target.service_id, scope)
    return await _explain(target, [view])


async def unknown_service(registry: Registry, service_id: str, scope: ServiceScope | None) -> str:
    """Say that a service has no instances, and name the nearest match in ``scope``."""
    region = registry.reserved.region_of(canonical(service_id))
    views = registry.imports.frozen_services(region) if region else registry.frozen_services()
    others = [each.service_id for each in await readable(scope, views) if has_instances(each)]
    return f"No service named {shown(service_id)} has instances.{await suggestion(service_id, others)}"


async def _explain(target: Target, views: Iterable[ServiceView]) -> str:
    wanted = target.canonical
    names: dict[str, None] = {}
    zones: dict[str, None] = {}
    import_id = None
    async for record in _records(views):
        instance = record.instance
        if record.source == "failover":
            if _would_cover(wanted, record):
                import_id = f"{record.service_id}@{record.imported_from}"
            continue
        zones[canonical(instance.zone_id)] = None
        if wanted.kind == "server":
            own = Target("server", canonical(instance.region_id), name=machine_of(instance))
            if own.name and own.name != wanted.name and _is_known_as(instance, own.name, wanted.name):
                return f"No instance has the address {shown(target.name)}. Did you mean {shown(own.name)}?"
        else:
            own = next(each for each in targets_of(instance, instance.key) if each.kind == wanted.kind)
        if (own.zone_id, own.name) == (wanted.zone_id, wanted.name):
            return f"The {describe(target)} is in region {shown(own.region_id)}, not {shown(target.region_id)}."
        if wanted.kind != "group" or own.zone_id == wanted.zone_id:
            names[own.name] = None
    if import_id is not None:
        return f"Only imported instances match the {describe(target)}. Pull them out of the service {shown(import_id)}."
    if wanted.kind == "whole-group":
        similar = await suggestion(target.name, names)
        return f"No instance of {shown(target.service_id)} is in group {shown(target.name)}.{similar}"
    if wanted.zone_id and wanted.zone_id not in zones:
        scope = f" of {shown(target.service_id)}" if target.service_id else ""
        return f"No instance{scope} is in zone {shown(target.zone_id)}.{await suggestion(target.zone_id, zones)}"
    return f"No registered instance matches the {describe(target)}.{await suggestion(target.name, names)}"


def _would_cover(wanted: Target, record: Record) -> bool:
    """Whether a canonical target matches ``record``, ignoring the region.

    ``record`` is another region's instance that a failover lists in a local service. Pull-outs do not apply to such
    records.
    """
    if wanted.kind == "server":
        return machine_of(record.instance) == wanted.name
    own = next(each for each in targets_of(record.instance, record.key) if each.kind == wanted.kind)
    return own.zone_id == wanted.zone_id if wanted.kind == "zone" else own.name == wanted.name


def _is_known_as(instance: Instance, machine: str, name: str) -> bool:
    """Whether ``name`` is an alias of the address ``machine``: the instance's machine name, URL, host or host:port.

    A pull-out matches only the address itself.
    """
    url = canonical(instance.url)
    if name in (canonical(instance.machine_name), url) or name.rpartition(":")[0] == machine:
        return True
    return name in url and name == machine_of(instance.replace(ip=None))


async def _records(views: Iterable[ServiceView]) -> AsyncIterator[Record]:
    slicer = Slicer(MEDIUM_BATCH_SIZE)
    for view in views:
        for chunk in chunks(view.all_records, MEDIUM_BATCH_SIZE):
            for record in chunk:
                yield record
            await slicer.spend(2 * total_weight(chunk))


async def _similar_pull_out(registry: Registry, target: Target, scope: ServiceScope | None) -> str | None:
    """Describe the pull-out of the same kind that is spelled most like ``target``."""

    def path(each: Target) -> str:
        return "/".join(filter(None, (each.service_id, each.zone_id, each.name)))

    standing = {
        path(each): each
        for each in registry.traffic.operations
        if each.kind == target.kind and may_read(scope, each.service_id)
    }
    similar = await closest_name(path(target), standing)
    if similar is None:
        return None
    found = standing[similar]
    elsewhere = found.region_id != canonical(target.region_id)
    return describe(found) + (f" in region {shown(found.region_id)}" if elsewhere else "")
