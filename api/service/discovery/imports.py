"""Imported regions as reads see them: which of them a response depends on, and how old their copies are.

An import is this cluster's copy of the services of another region, the exporter. Its ids end in ``@region``.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import NamedTuple

from artemis.access.scopes import ServiceScope
from artemis.api.common.text import shown
from artemis.api.service.clock import WallClock
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.consensus.status import UNKNOWN_MS
from artemis.errors import InvalidInput, Unavailable
from artemis.model import canonical
from artemis.regions.imports import LinkState
from artemis.registry import Registry

CLOCK_STEP_MS = 500
"""How far the applied lease clock may trail the leader's, which commits it in steps."""


class ImportStatus(NamedTuple):
    """The state of this cluster's copy of one region."""

    region: str
    state: LinkState
    age_ms: int
    """Upper bound on how far the copy lags behind the exporter's acknowledged writes. ``UNKNOWN_MS`` if the exporter
    has never confirmed the copy."""
    revision: int
    """The exporter's revision."""

    def after(self, elapsed_ms: int) -> ImportStatus:
        """The status of the same content, ``elapsed_ms`` later."""
        return self._replace(age_ms=min(self.age_ms + elapsed_ms, UNKNOWN_MS))


ImportStatuses = tuple[ImportStatus, ...]


def import_status(node: ReplicatedRegistry, region: str, now_ms: int) -> ImportStatus:
    """The status of an imported region in the applied state of ``node``. ``now_ms``: the wall clock.

    The age is the larger of two measurements: on the replicated lease clock, which pauses during an outage, and on the
    wall clock, which may be wrong. The exporter's clocks are not involved.
    """
    registry = node.registry
    found = registry.imports.by_name[region]
    age_ms = UNKNOWN_MS
    if found.confirmed is not None:
        lease_ms = registry.clock_ms - found.confirmed.clock_ms + node.status().apply_lag_ms + CLOCK_STEP_MS
        age_ms = min(max(lease_ms, now_ms - found.confirmed.at_ms, 0), UNKNOWN_MS)
    return ImportStatus(region, found.state(registry.clock_ms), age_ms, found.revision)


def service_ids_of(registry: Registry, region: str | None) -> list[str]:
    """The canonical ids of the services that are imported from ``region``, or of the local ones."""
    if region is None:
        return registry.service_ids()
    return registry.imports.service_ids(region) if region in registry.imports.by_name else []


class ImportReads:
    """Describes the imports in a response. Do not await between reading the state and calling these methods.

    The methods raise ``Unavailable`` if the copy of a region that the request names may be older than ``max_stale_ms``.
    That limit does not apply to failover: a request for a local service must not fail because its policy has chosen a
    stale region.
    """

    def __init__(self, node: ReplicatedRegistry, clock: WallClock) -> None:
        self._node = node
        self._clock = clock
        self._in_failover: tuple[int, frozenset[str]] = -1, frozenset()
        """The revision of the last change of a failover record, and the regions that were in use then."""

    @property
    def regions(self) -> Collection[str]:
        """The names of the imported regions."""
        return self._node.registry.imports.by_name

    def region_named_by(self, identifier: str | None) -> str | None:
        """The imported region in the ``@region`` suffix of a service id or instance id, ignoring case."""
        return self._node.registry.reserved.region_of(canonical(identifier))

    def require(self, field: str, names: Iterable[str]) -> tuple[str, ...]:
        """The canonical form of these region names, without duplicates.

        Raises ``InvalidInput`` for a region that is not imported.
        """
        regions = tuple(dict.fromkeys(map(canonical, names)))
        for region in regions:
            if region not in self.regions:
                known = f"the imports are {', '.join(sorted(self.regions))}" if self.regions else "there are no imports"
                raise InvalidInput(field, f"{shown(region)} is not an imported region; {known}")
        return regions

    def of_services(self, service_ids: Iterable[str], max_stale_ms: int | None = None) -> ImportStatuses:
        """The regions that these services name, or have failed over to."""
        registry = self._node.registry
        if not registry.imports.by_name:
            return ()
        named, used = set[str](), set[str]()
        for service_id in map(canonical, service_ids):
            if (region := registry.reserved.region_of(service_id)) is not None:
                named.add(region)
            else:
                used.update(registry.failover.regions_of(service_id))
        return self.of_regions(named, max_stale_ms, unnamed=used)

    def of_list(
        self, regions: Collection[str], max_stale_ms: int | None = None, scope: ServiceScope | None = None
    ) -> ImportStatuses:
        """The statuses for a list of all services: of ``regions``, or else of the regions in use for failover."""
        return self.of_regions(regions, max_stale_ms, unnamed=() if regions else self.in_failover(scope))

    def of_regions(
        self, named: Collection[str], max_stale_ms: int | None = None, *, unnamed: Collection[str] = ()
    ) -> ImportStatuses:
        """The statuses of regions, by name. One whose import has been removed meanwhile is left out."""
        if not (named or unnamed):
            return ()
        now_ms = self._clock.now_ms()
        regions = sorted(region for region in self.regions if region in named or region in unnamed)
        statuses = tuple([import_status(self._node, region, now_ms) for region in regions])
        for region, _, age_ms, _ in statuses:
            if max_stale_ms is not None and age_ms > max_stale_ms and region in named:
                age = "has an unknown age" if age_ms >= UNKNOWN_MS else f"may be {age_ms} ms old"
                message = f"the copy of the region {region} {age}; x-artemis-max-stale-ms is {max_stale_ms}"
                raise Unavailable(message, definite=True)
        return statuses

    def in_failover(self, scope: ServiceScope | None = None) -> frozenset[str]:
        """The regions to which any service in ``scope`` has failed over."""
        registry = self._node.registry
        if not registry.failover.in_use:
            return frozenset()
        if scope is not None:
            in_use = registry.failover.in_use
            return frozenset([use.region for each in filter(scope.covers, in_use) for use in in_use[each]])
        revision = registry.newest_revision(("failover",))
        if self._in_failover[0] != revision:
            regions = {use.region for uses in registry.failover.in_use.values() for use in uses}
            self._in_failover = revision, frozenset(regions)
        return self._in_failover[1]

    def by_priority(self, service_id: str) -> list[str]:
        """The service ids that a proxy with its own health checks may route to for ``service_id``, in priority order.

        The service itself comes first. Its imports follow, from those regions of its failover policy that are neither
        stale nor already in use.
        """
        return [service_id, *(f"{service_id}@{region}" for region in self._standby_regions(canonical(service_id)))]

    def _standby_regions(self, service_id: str) -> list[str]:
        registry = self._node.registry
        policy = registry.failover.policy_of(service_id)
        if policy is None:
            return []
        used, imports = registry.failover.regions_of(service_id), registry.imports.by_name
        return [region for region in policy.regions if region not in used and not imports[region].stale]
