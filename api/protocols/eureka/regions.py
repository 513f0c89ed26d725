"""Eureka's ``?regions=``: merges the instances imported from the named regions into each local application.

A local service that has failed over to such a region already has copies of that region's instances. The copies are left
out, because they have the same ids as the imported instances.

``apps__hashcode`` counts the local and the imported instances. An imported instance always has an ``instanceId``.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Iterable, Sequence

from artemis.api.http.cache import EncodedServices, ServiceEncoder
from artemis.api.protocols.common.lists import LineBatch
from artemis.api.protocols.common.selection import encode_lines
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, Slicer, slices
from artemis.catalog.services import ServiceView
from artemis.changes import Change
from artemis.model import Instance, canonical
from artemis.regions.ids import plain_id, suffix_of

Regions = tuple[str, ...]


def read_regions(query: Iterable[tuple[str, str]], imported: Collection[str]) -> Regions:
    """Parse ``regions``. Unknown names are ignored, because some clients send their own region."""
    names = {canonical(each.strip()) for name, value in query if name == "regions" for each in value.split(",")}
    return tuple(sorted(names.intersection(imported)))


def is_merged(change: Change, regions: Regions) -> bool:
    """Whether a change affects the list that merges the local instances with those of ``regions``."""
    if change.type == "reload" or change.source == "own":
        return True
    return (change.imported_from in regions) == (change.source == "import")


async def merged_lines(
    line_cache: EncodedServices, encoder: ServiceEncoder, services: Sequence[ServiceView], regions: Regions
) -> AsyncIterator[LineBatch]:
    """Encode local and imported ``services``. The services of one application are consecutive, under the same name."""

    def is_import(service: ServiceView) -> bool:
        return suffix_of(canonical(service.service_id)) in regions

    def is_not_repeated(instance: Instance) -> bool:
        return suffix_of(instance.instance_id) not in regions

    applications: dict[str, list[ServiceView]] = {}
    async for some in slices(services):
        for service in some:
            name = plain_id(service.service_id) if is_import(service) else service.service_id
            applications.setdefault(canonical(name), []).append(service)
    slicer = Slicer(HEAVY_BATCH_SIZE)
    for name, parts in applications.items():
        for service in parts:
            # Filtering bypasses the cache, so filter only the services that contain failover copies.
            repeats = not is_import(service) and any(record.imported_from in regions for record in service)
            async for batch in encode_lines(line_cache, encoder, [service], is_not_repeated if repeats else None):
                yield [(name, lines) for _, lines in batch]
            await slicer.spend(len(service))
