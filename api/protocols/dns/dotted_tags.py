"""An index of the tags that contain dots, searchable by their trailing DNS labels.

A tag such as ``v1.2`` spans several labels, so ``2.orders.service`` and ``2.service`` are parents of existing names and
must not get NXDOMAIN. Every query for a missing name needs this check, so it must not read all instances.
"""

from __future__ import annotations

import asyncio
from typing import NamedTuple

from artemis.api.service.discovery.catalog import CatalogReads
from artemis.api.service.discovery.routing import Router, RoutingTable
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, Slicer, weight
from artemis.changes import IMPORTED, LOCAL
from artemis.model import canonical

PAUSE_S_PER_RECORD = 0.000_2
"""Delay before the next refresh, per instance that the last refresh read. Limits refreshes to about 4% of the time."""
_END = "\0"


class _ServiceTags(NamedTuple):
    revision: int
    joined: str
    """The distinct canonical tags with dots, each followed by ``_END``."""


class DottedTags:
    """Indexes the dotted tags of all instances that get traffic. It is no larger than those instances' metadata."""

    def __init__(self, catalog: CatalogReads, router: Router, region: str | None) -> None:
        """``region``: the remote region whose imported services are indexed, or None for the local services."""
        self._catalog = catalog
        self._router = router
        self._region = region
        self._sources = LOCAL if region is None else IMPORTED
        self._by_service: dict[str, _ServiceTags] = {}
        self._of_all = ""
        self._revision = -1
        self._refresh_at = 0.0
        self._refreshing = asyncio.Lock()

    async def any_ends_with(self, labels: str, service_id: str | None = None) -> bool:
        """Whether a tag of ``service_id`` (None: any service) ends with ``.<labels>``. Both arguments are canonical."""
        async with self._refreshing:
            is_outdated = self._revision != self._catalog.newest_revision(self._sources)
            if is_outdated and asyncio.get_running_loop().time() >= self._refresh_at:
                await self._refresh()
        if service_id is None:
            return f".{labels}{_END}" in self._of_all
        return service_id in self._by_service and f".{labels}{_END}" in self._by_service[service_id].joined

    async def _refresh(self) -> None:
        revision = self._catalog.newest_revision(self._sources)
        slicer, records_read = Slicer(MEDIUM_BATCH_SIZE), 0
        by_service: dict[str, _ServiceTags] = {}
        for service_id in self._catalog.service_ids(self._region):
            if (service := self._catalog.service(service_id)) is not None:
                tags = self._by_service.get(service_id)
                if tags is None or tags.revision != service.revision:
                    records_read += len(service)
                    tags = await _read(await self._router.table(service.frozen()), slicer)
                by_service[service_id] = tags
            await slicer.spend()
        self._by_service, self._revision = by_service, revision
        self._of_all = "".join([each.joined for each in by_service.values()])
        self._refresh_at = asyncio.get_running_loop().time() + records_read * PAUSE_S_PER_RECORD


async def _read(table: RoutingTable, slicer: Slicer) -> _ServiceTags:
    tags = set[str]()
    for record in table.service.records:
        if (endpoint := table.endpoint(record)) is not None and endpoint.gets_traffic:
            tags.update(canonical(tag) + _END for tag in endpoint.tags if "." in tag)
        await slicer.spend(weight(record))
    return _ServiceTags(table.service.revision, "".join(tags))
