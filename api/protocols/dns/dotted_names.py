"""An index of the tags or node names that contain dots, searchable by their trailing DNS labels.

A tag such as ``v1.2`` spans several labels, so ``2.orders.service`` and ``2.service`` are parents of existing names and
must not get NXDOMAIN. Every query for a missing name needs this check, so it must not read all instances.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from artemis.api.service.discovery.catalog import CatalogReads
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, Slicer
from artemis.catalog.services import ServiceView
from artemis.changes import IMPORTED, LOCAL

PAUSE_S_PER_RECORD = 0.000_2
"""Delay before the next refresh, per instance that the last refresh read. Limits refreshes to about 4% of the time."""
_END = "\0"

ReadNames = Callable[[ServiceView, Slicer], Awaitable[set[str]]]
"""Returns the canonical names that the instances of a frozen service have."""


class _ServiceNames(NamedTuple):
    revision: int
    joined: str
    """The distinct names with dots, each followed by ``_END``."""


class DottedNames:
    """Indexes the names with dots that ``read`` finds. It is no larger than the instances that have them."""

    def __init__(self, catalog: CatalogReads, read: ReadNames, region: str | None) -> None:
        """``region``: the remote region whose imported services are indexed, or None for the local services."""
        self._catalog = catalog
        self._read = read
        self._region = region
        self._sources = LOCAL if region is None else IMPORTED
        self._by_service: dict[str, _ServiceNames] = {}
        self._of_all = ""
        self._revision = -1
        self._refresh_at = 0.0
        self._refreshing = asyncio.Lock()

    async def any_ends_with(self, labels: str, service_id: str | None = None) -> bool:
        """Whether a name of ``service_id`` (None: any service) ends with ``.<labels>``. The arguments are canonical."""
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
        by_service: dict[str, _ServiceNames] = {}
        for service_id in self._catalog.service_ids(self._region):
            if (service := self._catalog.whole_service(service_id)) is not None:
                names = self._by_service.get(service_id)
                if names is None or names.revision != service.revision:
                    frozen = service.frozen()
                    records_read += len(frozen)
                    dotted = [name + _END for name in await self._read(frozen, slicer) if "." in name]
                    names = _ServiceNames(frozen.revision, "".join(dotted))
                by_service[service_id] = names
            await slicer.spend()
        self._by_service, self._revision = by_service, revision
        self._of_all = "".join([each.joined for each in by_service.values()])
        self._refresh_at = asyncio.get_running_loop().time() + records_read * PAUSE_S_PER_RECORD
