"""Reads of the applied state that need no waiting. Protocols use these instead of the registry.

An *import* is a read-only copy of another region's services. A *hidden* instance is drained (pulled out) or fails a
health check, so lookups omit it.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Mapping, Sequence
from typing import NamedTuple

from artemis.api.service.discovery.imports import service_ids_of
from artemis.api.service.discovery.zone_reloads import with_zone_reloads
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import slices
from artemis.catalog.services import ServiceView, Version
from artemis.changes import ALL_SOURCES, LOCAL, Change, Compacted, RoutesChange, Sources
from artemis.cluster.settings import stored_settings
from artemis.leases.table import LeaseTerm, renewed_ms
from artemis.model import InstanceKey, Member
from artemis.traffic.part import Traffic
from artemis.traffic.routing import ScopedName
from artemis.traffic.weights import CANARY


class RecentChanges(NamedTuple):
    """The retained changes, including those of hidden instances, the oldest first."""

    changes: Sequence[Change]
    since_ms: int
    """The start of the requested period, on the replicated lease clock. ``changes`` may also have older entries."""
    is_complete: bool
    """Whether no change of that period has been dropped."""


class CatalogReads:
    """The services, members and revisions of one node, as they are now. Views are valid until the next await."""

    def __init__(self, node: ReplicatedRegistry) -> None:
        self._node = node

    @property
    def revision(self) -> int:
        return self._node.registry.revision

    @property
    def applied_index(self) -> int:
        """Grows with every change of the state, also with those that take no revision."""
        return self._node.registry.applied_index

    def newest_revision(self, sources: Sources = LOCAL) -> int:
        """The revision of the last change of ``sources``. Other changes leave it as it is, so it suits a cache key."""
        return self._node.registry.newest_revision(sources)

    def service_version(self, service_id: str) -> Version | None:
        """A value that changes whenever one service may be shown differently. None if it does not exist."""
        service = self._node.registry.whole_service(service_id)
        return None if service is None else service.version

    def list_version(self, regions: Collection[str] = ()) -> int:
        """A value that changes with any local service and, with ``regions``, any import.

        It does not change when protection (self-preservation) starts or stops holding an expired instance.
        """
        return self._node.registry.newest_revision(ALL_SOURCES if regions else LOCAL)

    @property
    def regions_version(self) -> Hashable:
        """A value that changes whenever the regions assumed for instances without a ``region_id`` may have changed."""
        registry = self._node.registry
        return registry.log_format, registry.traffic.home_regions

    @property
    def members(self) -> Mapping[str, Member]:
        """The members that have announced their address, by node id."""
        return self._node.registry.members

    @property
    def cluster_settings(self) -> Mapping[str, int]:
        """The value in effect of each cluster-wide setting."""
        return stored_settings(self._node.registry)

    @property
    def regions(self) -> Collection[str]:
        """The names of the imported regions."""
        return self._node.registry.imports.by_name

    def service(self, service_id: str) -> ServiceView | None:
        """The service with this id, ignoring case, or None if it has neither listed instances nor routes."""
        return self._node.registry.service(service_id)

    def whole_service(self, service_id: str) -> ServiceView | None:
        """The service with this id, ignoring case, even if all its instances are hidden."""
        return self._node.registry.whole_service(service_id)

    def lease_of(self, key: InstanceKey) -> tuple[int, int, int] | None:
        """The epoch of an instance's lease, its TTL, and the milliseconds from its registration to its last renewal.

        None if the instance is permanent, or does not exist. A plain tuple for speed: most heartbeats call this twice.
        Workers compare the time with ``renewed_at - registered_at`` in the list of instances, so it includes pauses.
        """
        registry = self._node.registry
        record = registry.find(key)
        if record is None or record.permanent:
            return None
        return record.lease_id, record.ttl_ms, registry.wall_times.between_ms(record.granted_ms, renewed_ms(record))

    def service_ids(self, region: str | None) -> list[str]:
        """The canonical ids of the services that are imported from ``region``, or of the local ones."""
        return service_ids_of(self._node.registry, region)

    def instance_count(self, regions: Collection[str] = ()) -> int:
        """The number of own instances, plus those imported from ``regions``."""
        registry = self._node.registry
        imported = [registry.imports.instance_count(each) for each in regions if each in registry.imports.by_name]
        return registry.instance_count + sum(imported)

    def lease(self, lease_id: int) -> LeaseTerm | None:
        """TTL and last renewal of a lease, or None if it does not exist."""
        return self._node.registry.lease(lease_id)

    @property
    def traffic(self) -> Traffic:
        """Pull-outs, groups, rules and the operation log, which the management API lists row by row. Read only."""
        return self._node.registry.traffic

    def has_shares(self, service_id: str) -> bool:
        """Whether a service has the canary rule, or an instance of weight 0.

        A change of one instance may then decide whether others get traffic.
        """
        service = self._node.registry.whole_service(service_id)
        if service is None:
            return False
        return service.weightless_count > 0 or (service.routes is not None and service.routes.canary is not None)

    def had_canary(self, service_id: str) -> bool:
        """Whether a service (canonical id) has a canary rule, or had one recently."""
        traffic = self._node.registry.traffic
        is_stored = ScopedName(service_id, CANARY) in traffic.routing.rules
        return is_stored or traffic.retention.forgotten.has_canary_rule(service_id)

    async def with_share_reloads(self, changes: Sequence[Change]) -> Sequence[Change]:
        """Adapt ``changes`` for a client whose lookups omit the instances that get no traffic.

        If a service ``has_shares``, a change of one instance may hide or show others. So each change becomes a reload
        event, which makes the client read the service again. Removals are kept, and followed by a reload.
        """
        result: list[Change] = []
        has_shares: dict[str, bool] = {}
        async for some in slices(changes):
            for change in some:
                if change.service_id not in has_shares:
                    has_shares[change.service_id] = self.has_shares(change.service_id)
                is_affected = has_shares[change.service_id] and change.type != "reload"
                if not is_affected or change.type == "delete":
                    result.append(change)
                if is_affected:
                    result.append(RoutesChange(change.revision, change.service_id, change.clock_ms, at_ms=change.at_ms))
        return with_zone_reloads(self._node.registry, result)

    def changes_since(self, revision: int, sources: Sources) -> Sequence[Change] | Compacted:
        """The changes after ``revision``, in order, including those of hidden instances."""
        return self._node.registry.changes_since(revision, hidden=True, sources=sources)

    def recent_changes(self, sources: Sources, period_ms: int) -> RecentChanges:
        registry = self._node.registry
        changes, since_ms = registry.history(sources), registry.clock_ms - period_ms
        is_complete = registry.oldest_revision(sources) == 0 or (bool(changes) and changes[0].clock_ms < since_ms)
        return RecentChanges(changes, since_ms, is_complete)
