"""Lookups: which services and instances a client sees.

A *pulled-out* instance is drained. An *import* is a read-only copy of another region's services.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterable, Sequence
from itertools import chain

from artemis.access.scopes import ServiceScope
from artemis.api.common.errors import PermissionDenied
from artemis.api.common.foreign.metadata import tags_of
from artemis.api.service.access.auth import Authorizer
from artemis.api.service.access.principal import Principal
from artemis.api.service.access.read_limits import readable, require_reads
from artemis.api.service.discovery.consistency import ReadConsistency, ReadOptions, ReadResult
from artemis.api.service.discovery.imports import ImportReads
from artemis.api.service.placement import Placement
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import slices
from artemis.catalog.services import ServiceView
from artemis.changes import IMPORTED, LOCAL, Change, Compacted
from artemis.model import Instance, canonical
from artemis.regions.ids import suffix_of


def has_instances(service: ServiceView) -> bool:
    """Whether a service has instances, listed or hidden."""
    return len(service) > 0


class DiscoveryService:
    """The reads of applications. Methods that take ``ReadOptions`` raise ``Unavailable`` if those cannot be met.

    ``region_id`` and ``zone_id`` are those of the client. They are no filter: a client that this node does not serve
    gets ``PermissionDenied``, and any other sees all instances.

    Lists of all services leave imports out. With ``regions``, they have the imports from those regions instead.
    """

    def __init__(
        self,
        node: ReplicatedRegistry,
        consistency: ReadConsistency,
        placement: Placement,
        imports: ImportReads,
        authorizer: Authorizer,
    ) -> None:
        self._node = node
        self._imports = imports
        self._consistency = consistency
        self._placement = placement
        self._authorizer = authorizer

    def read_scope(self, principal: Principal | None, *named: str | None) -> ServiceScope | None:
        """The services that a caller may read; None for all.

        Raises ``ReadDenied`` if one of ``named`` is not among them.
        """
        require_reads(self._authorizer, principal, filter(None, named))
        return self._authorizer.read_scope(principal)

    def denied_among(self, principal: Principal | None, service_ids: Iterable[str]) -> set[str]:
        """The ids, as given, of the services that a caller may not read."""
        scope = self._authorizer.read_scope(principal)
        return set() if scope is None else {each for each in service_ids if not scope.covers(each)}

    def instance_filter(
        self,
        regions: Iterable[str] = (),
        zones: Iterable[str] = (),
        metadata: Iterable[tuple[str, str]] = (),
        tags: Iterable[str] = (),
    ) -> Callable[[Instance], bool] | None:
        """A test for instances in any of the regions and zones that have all the metadata and tags. None: no filter.

        As in DNS and Consul's API, tags match in any case, and each metadata entry is a tag ``key=value``.
        """
        region_ids, zone_ids, entries = set(map(canonical, regions)), set(map(canonical, zones)), set(metadata)
        wanted_tags = set(map(canonical, tags))

        def is_in_region(instance: Instance) -> bool:
            if region_id := canonical(instance.region_id):
                return region_id in region_ids
            return not region_ids.isdisjoint(self._node.registry.traffic.regions_of(instance))

        def matches(instance: Instance) -> bool:
            return (
                (not region_ids or is_in_region(instance))
                and (not zone_ids or canonical(instance.zone_id) in zone_ids)
                and (not entries or entries <= (instance.metadata or {}).items())
                and (not wanted_tags or wanted_tags.issubset(map(canonical, tags_of(instance))))
            )

        return matches if region_ids or zone_ids or entries or wanted_tags else None

    async def lookup(
        self, options: ReadOptions, service_ids: Sequence[str], region_id: str | None, zone_id: str | None
    ) -> tuple[ReadResult, dict[str, ServiceView]]:
        """Frozen views of the services that exist, by the ids as given, without pulled-out instances."""
        if options.principal is not None:
            require_reads(self._authorizer, options.principal, service_ids)
        read = await self._consistency.wait(options)
        self._placement.check(region_id, zone_id)
        registry = self._node.registry
        if registry.imports.by_name:
            read = read.with_imports(self._imports.of_services(service_ids, options.max_stale_ms))
        found = {}
        for name in service_ids:  # faster than a comprehension for one name, which is the usual number
            if (view := registry.service(name)) is not None:
                found[name] = view.frozen()
        return read, found

    async def list_services(
        self, options: ReadOptions, regions: Sequence[str] = ()
    ) -> tuple[ReadResult, Iterable[ServiceView], Hashable]:
        """Frozen views of all services, without pulled-out instances, and a version of the state that they show.

        Raises ``InvalidInput`` for an unknown region.
        """
        read = await self._consistency.wait(options)
        registry, regions = self._node.registry, self._imports.require("from", regions)
        # A list, not a generator, so that all regions are frozen at the same revision.
        services = chain(*[registry.services(region) for region in regions]) if regions else registry.services()
        scope = self._authorizer.read_scope(options.principal)
        read = read.with_imports(self._imports.of_list(regions, options.max_stale_ms, scope))
        # Add the applied index, because the revision does not change when protection (self-preservation) holds or
        # releases an expired instance.
        version = read.revision, registry.applied_index if registry.has_holds else None
        return read, services if scope is None else await readable(scope, list(services)), version

    def check_region(self, region_id: str | None) -> None:
        """Raise ``PermissionDenied`` unless this node serves the region."""
        if mismatch := self._placement.region_mismatch(region_id):
            raise PermissionDenied(mismatch)

    async def changes_since(
        self, options: ReadOptions, revision: int, regions: Sequence[str] = ()
    ) -> tuple[ReadResult, Sequence[Change] | Compacted]:
        """All changes after ``revision``, in order, or ``Compacted`` if the client has to read the whole state.

        Raises ``InvalidInput`` for an unknown region.
        """
        if options.consistency == "session" and revision > self._node.registry.revision:
            # Either this node lags, or the revision belongs to another cluster. Only a barrier tells which.
            options = options._replace(consistency="linearizable")
        read = await self._consistency.wait(options)
        if read.level == "stale":
            self._consistency.require_revision(revision)
        registry, regions = self._node.registry, self._imports.require("from", regions)
        read = read.with_imports(self._imports.of_list(regions, options.max_stale_ms))
        sources = IMPORTED if regions else LOCAL
        # A revision from the future is from another cluster, or is a timestamp as the Java and Rust servers used.
        if not 0 < revision <= read.revision:
            return read, Compacted(registry.oldest_revision(sources))
        changes = registry.changes_since(revision, sources=sources)
        if regions and not isinstance(changes, Compacted):
            changes = [each async for some in slices(changes) for each in some if suffix_of(each.service_id) in regions]
        return read, changes

    async def services_with_pulled_out(
        self, regions: Collection[str] = (), *, scope: ServiceScope | None, with_local: bool = False
    ) -> list[ServiceView]:
        """Frozen views of the services in ``scope`` that have instances now, including the pulled-out ones.

        ``with_local``: the local services precede those of ``regions``.
        """
        registry = self._node.registry
        services = registry.frozen_services() if with_local or not regions else []
        for region in regions:
            if region in registry.imports.by_name:
                services += registry.imports.frozen_services(region)
        services = await readable(scope, services)
        return [service async for chunk in slices(services) for service in chunk if has_instances(service)]

    def service_with_pulled_out(self, service_id: str) -> ServiceView | None:
        """The view of one service as in ``services_with_pulled_out``, or None if it has no instances."""
        service = self._node.registry.frozen_service(service_id)
        return service if service is not None and has_instances(service) else None
