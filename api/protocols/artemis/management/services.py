"""Encodes services for the management API, including drained instances and lease times (``management.md`` 3.6)."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable

import msgspec

from artemis.api.http.cache import trimmed, with_members
from artemis.api.protocols.dialects.java import JAVA
from artemis.api.service.clock import WallClock
from artemis.api.service.discovery.catalog import CatalogReads
from artemis.api.service.discovery.routing import RoutingTable
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, Slicer, slices, total_weight
from artemis.api.service.work import hold
from artemis.catalog.services import ServiceView
from artemis.model import Record, encode_instance


async def encoded_services(
    catalog: CatalogReads, views: Iterable[ServiceView], clock: WallClock
) -> AsyncIterator[list[bytes]]:
    """Encode ``views``, which must be immutable snapshots, one batch per event-loop iteration."""
    found: list[bytes] = []
    slicer = Slicer(HEAVY_BATCH_SIZE)
    for view in views:
        found.append(await encoded_service(catalog, view, clock))
        if await slicer.spend(total_weight(view.all_records) + 1):
            yield found
            found = []
    yield found


async def encoded_service(catalog: CatalogReads, view: ServiceView, clock: WallClock) -> bytes:
    """Encode one service."""
    routes = await with_members(view.routes, view.records)
    all_records = view.all_records
    service_id, table = view.service_id, RoutingTable(view.frozen())
    parts: list[bytes] = []
    async for chunk in slices(all_records, HEAVY_BATCH_SIZE):
        records = [_with_lease(record, catalog, table, clock) for record in chunk]
        parts.append(trimmed(JAVA.service.rows(records, table)))
        hold(len(parts[-1]))
    return await JAVA.encode_whole(service_id, parts, routes)


def _with_lease(record: Record, catalog: CatalogReads, table: RoutingTable, clock: WallClock) -> Record:
    """Return a copy of ``record`` with its lease times in the metadata.

    The registered status is replaced: ``unhealthy`` if a health check hides the instance from lookups, ``down`` if it
    is hidden for another reason, and otherwise ``up``.
    """
    lease = catalog.lease(record.lease_id)
    renewed_ms = record.granted_ms if lease is None else lease.renewed_ms
    times = {
        "creationTime": str(clock.past_ms(record.granted_ms)),
        "renewalTime": str(clock.past_ms(renewed_ms)),
        "ttl": str(record.ttl_ms),
    }
    instance = record.instance
    state = table.state(record, instance)
    status = "up" if state.is_listed else "down"
    if state.fails_check:
        status = "unhealthy"
    shown = instance.replace(status=status, metadata={**(instance.metadata or {}), **times})
    return msgspec.structs.replace(record, encoded=encode_instance(shown))
