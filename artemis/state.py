"""Queries on the applied state of one node. ``artemis.registry`` changes the state.

Lists and counts of all services or changes leave imports out unless they are asked for. A service is found by its id
whether it is local or imported. Lists of services and changes also leave out the instances that stand for Consul's
nodes in format 6.

*Own* instances are registered in this cluster, not imported from another region. A *held* lease or check has timed out,
but self-preservation (*protection*) or an overload keeps its instance listed.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping, Sequence
from functools import partial
from types import MappingProxyType

from artemis.access.issuers import Issuers
from artemis.access.tokens import Access, Tokens
from artemis.catalog.commands import Quota
from artemis.catalog.copies import is_held_copy
from artemis.catalog.part import Catalog
from artemis.catalog.services import ServiceView
from artemis.catalog.tombstones import Tombstones
from artemis.changes import LOCAL, Change, ChangeHistory, Compacted, Sources
from artemis.checks.part import HealthChecks
from artemis.checks.table import Check
from artemis.cluster.members import Members
from artemis.consul.migration import NODES_SERVICE, is_node_change
from artemis.consul.part import ConsulNodes
from artemis.coordination.locks import Locks
from artemis.coordination.primaries import Primaries
from artemis.coordination.sessions import Sessions
from artemis.deduplication import Deduplication, LastProposal, RequestId
from artemis.keys.part import Keys
from artemis.keys.versions import KeyVersions
from artemis.leases.overload import Overload, Reporter
from artemis.leases.protection import ProtectedScope, ProtectionSettings, ProtectionView
from artemis.leases.table import LeaseStats, LeaseTerm, term_of
from artemis.leases.wall_times import WallTimes
from artemis.model import Instance, InstanceKey, Member, Record, canonical
from artemis.outages.interruptions import Interruptions
from artemis.outages.losses import Losses
from artemis.outcomes import Outcome
from artemis.part import State, StateLimits
from artemis.parts import PARTS
from artemis.regions.failover import Failover
from artemis.regions.imports import Imports
from artemis.teams.part import Teams
from artemis.traffic.model import Target
from artemis.traffic.part import Traffic
from artemis.traffic.sweep import Sweep, candidates


class RegistryState(State):
    """The result of all applied log entries. ``part`` gives access to any part; the rest are common queries."""

    def __init__(self, limits: StateLimits) -> None:
        super().__init__(limits, PARTS)
        self.access = self.part(Access)
        self.issuers = self.part(Issuers)
        self.traffic = self.part(Traffic)
        self.checks = self.part(HealthChecks)
        self.consul_nodes = self.part(ConsulNodes)
        self.sweep = self.part(Sweep)
        self.tombstones = self.part(Tombstones)
        self.imports = self.part(Imports)
        self.failover = self.part(Failover)
        self.sessions = self.part(Sessions)
        self.locks = self.part(Locks)
        self.primaries = self.part(Primaries)
        self.keys = self.part(Keys)
        self.key_versions = self.part(KeyVersions)
        self.losses = self.part(Losses)
        self.interruptions = self.part(Interruptions)
        self.teams = self.part(Teams)
        self.wall_times = self.part(WallTimes)
        self.overload = self.part(Overload)
        self._catalog = self.part(Catalog)
        self._history = self.part(ChangeHistory)
        self._deduplication = self.part(Deduplication)
        self._index = self._catalog.index
        self._copies = self._catalog.copies
        self._leases = self._catalog.leases
        self._working_parts = self._overriding("has_work")
        self._expiring_parts = self._overriding("may_expire")
        self._clocked_parts = self._overriding("needs_clock")
        self._work_by_clock: dict[int, bool] = {}
        """Results of ``_has_work`` at the applied index ``_work_index``."""
        self._work_index = -1

    # Instances and services

    @property
    def instance_count(self) -> int:
        """Number of instances that are registered in this cluster."""
        return self._catalog.own_count

    def lease_ids(self) -> list[int]:
        """The lease ids of all instances that are registered in this cluster."""
        return list(self._leases.table.by_id)

    @property
    def record_count(self) -> int:
        """Number of own, imported and failover records."""
        return self._index.instance_count + len(self._copies.by_epoch)

    @property
    def service_count(self) -> int:
        return len(self._index)

    @property
    def size_bytes(self) -> int:
        """Size of all encoded instances, as it counts towards the quota."""
        return self._catalog.own_bytes

    @property
    def quota(self) -> Quota:
        return self._catalog.quota

    @property
    def digest(self) -> int:
        """A 64-bit digest of the records of local services, without deadlines. Equal on all nodes at one index."""
        return self._index.digest

    def find(self, key: InstanceKey) -> Record | None:
        """The instance with this key if it is registered in this cluster, so that clients can write it."""
        record = self._index.find(key)  # Catalog.find_own, inlined because every heartbeat comes through here
        return record if record is None or record.source == "own" else None

    def find_any(self, key: InstanceKey) -> Record | None:
        """The own, imported or failover record with this key."""
        return self._copies.index_of(key.service_id).find(key)

    def serving_count(self, service_id: str) -> int:
        """The number of instances that serve a local or imported service (canonical id). Takes constant time."""
        return self._catalog.serving.count(service_id)

    def service(self, service_id: str) -> ServiceView | None:
        """The service with this id in any case, or None if it has neither listed instances nor routes."""
        view = self.whole_service(service_id)
        return view if view is not None and (view.listed or view.routed) else None

    def whole_service(self, service_id: str) -> ServiceView | None:
        """The service with this id in any case, even if all its instances are hidden."""
        copies, leases, checks = self._copies, self._leases.table.held, self.checks.census.held_records
        view = copies.service(service_id) if copies.indexes else self._index.service(service_id)
        if view is None or not (
            leases.until_ms_by_id or checks.until_ms_by_id or copies.stale_regions or copies.held_counts
        ):
            return view
        service_id = canonical(service_id)
        held = [
            ids for ids in (leases.ids(service_id), checks.ids(service_id), copies.held_ids(service_id, view)) if ids
        ]
        # A single set is passed on as it is, because caches compare the same object fastest.
        return view.with_held(held[0] if len(held) == 1 else frozenset[int]().union(*held))

    @property
    def has_holds(self) -> bool:
        """Whether any view may have something in ``held``."""
        copies, leases, checks = self._copies, self._leases.table.held, self.checks.census.held_records
        return bool(leases.until_ms_by_id or checks.until_ms_by_id or copies.stale_regions or copies.held_counts)

    def services_with_holds(self, region: str | None = None) -> set[str]:
        """The canonical ids of the services whose view may have something in ``held``, and possibly of others.

        With ``region``, of the services that are imported from it instead of the local ones.
        """
        copies = self._copies
        if region is not None:
            return set(self.service_ids(region) if region in copies.stale_regions else copies.held_counts)
        found = {*self._leases.table.held.services, *self.checks.census.held_records.services}
        return found.union(copies.failover_counts) if copies.stale_regions or copies.held_counts else found

    def own_count(self, view: ServiceView) -> int:
        """Number of the instances of a local service that are registered in this cluster."""
        return len(view) - self._copies.failover_counts[canonical(view.service_id)]

    def is_remnant(self, view: ServiceView) -> bool:
        """Whether a service has no instance, logical instance or route rule left.

        Lookups keep returning such a service until its deleted rules and its groups are forgotten.
        """
        if len(view):
            return False
        routing, service_id = self.traffic.routing, canonical(view.service_id)
        has_rule = any(not rule.deleted for rule in routing.rules.of_service(service_id))
        return not has_rule and not routing.logical.of_service(service_id)

    @property
    def remnant_count(self) -> int:
        """Number of the services in ``service_count`` that ``is_remnant`` accepts."""
        views = map(self._index.service, self.traffic.routing.services())
        return sum(view is not None and self.is_remnant(view) for view in views)

    def service_ids(self, region: str | None = None) -> list[str]:
        """The canonical ids of all local services, or of those that are imported from ``region``.

        Unlike ``services``, this triggers no copy-on-write.
        """
        if region is not None:
            index = self._copies.indexes.get(region)
            return [] if index is None else index.ids()
        ids = self._index.ids()
        return [each for each in ids if each != NODES_SERVICE] if self.consul_nodes.has_instances else ids

    def services(self, region: str | None = None) -> Iterable[ServiceView]:
        """Frozen views of all services with listed instances, in order of first registration.

        With ``region``, the services that are imported from it instead of the local ones.
        """
        index = self._index if region is None else self._copies.indexes.get(region)
        if index is None:
            return ()
        views, stale = index.freeze(), self._copies.stale_regions
        held = self._leases.table.held.until_ms_by_id | self.checks.census.held_records.until_ms_by_id
        if index.hidden_count or self.traffic.routing.size_bytes:
            views = [view for view in views if view.listed]
        any_stale = region in stale if region is not None else stale and self._copies.failover_count
        if held or any_stale or self._copies.held_counts:
            return map(partial(_with_held, held, stale), views)
        return views

    def frozen_services(self) -> list[ServiceView]:
        """Frozen views of all services, including those without listed instances. ``held`` is not filled in."""
        views = self._index.freeze()
        return (
            [view for view in views if view.service_id != NODES_SERVICE] if self.consul_nodes.has_instances else views
        )

    def stored_services(self) -> list[ServiceView]:
        """As ``frozen_services``, with every record that ``digest`` covers, including Consul's nodes in format 6."""
        return self._index.freeze()

    def frozen_service(self, service_id: str) -> ServiceView | None:
        """A frozen view of the local or imported service with this id in any case. ``held`` is not filled in."""
        view = self._copies.service(service_id)
        return None if view is None else view.frozen()

    def largest_services(self, count: int) -> list[tuple[str, int]]:
        """The ids and sizes of the services with the most instances."""
        return self._index.largest(count)

    def candidates(self, target: Target) -> Sequence[Record]:
        """The records of a canonical target, and possibly others. The caller decodes and filters them."""
        found = candidates(target, self._catalog)
        return (
            [each for each in found if each.service_id != NODES_SERVICE] if self.consul_nodes.has_instances else found
        )

    def subject_of(self, check: Check) -> Instance | None:
        """The instance that a check belongs to.

        For a Consul node's check, a stand-in with the node's name and address.
        """
        if check.node_name is None:
            record = self.find(check.key)
            return None if record is None else record.instance
        entry = self.consul_nodes.get(check.node_name)
        if entry is None:
            return None
        node = entry.agent or entry.listed
        return Instance(service_id=check.key.service_id, instance_id=node.name, ip=node.address)

    # Leases and protection

    @property
    def lease_count(self) -> int:
        return len(self._leases.table)

    @property
    def lease_stats(self) -> LeaseStats:
        """Counters of this node. They are not replicated."""
        return self._leases.stats

    @lease_stats.setter
    def lease_stats(self, stats: LeaseStats) -> None:
        self._leases.stats = stats

    def lease(self, lease_id: int) -> LeaseTerm | None:
        """TTL and last renewal of a lease, or None if it does not exist. The TTL of a permanent instance is 0."""
        record = self._leases.table.by_id.get(lease_id)
        return None if record is None else term_of(record)

    def is_held(self, lease_id: int) -> bool:
        """Whether a lease is overdue, and only protection or an overload keeps it."""
        return lease_id in self._leases.table.held.until_ms_by_id

    def held_lease_ids(self) -> list[int]:
        """The lease ids of the own instances that have a held lease or a held check. An id may appear twice."""
        return [*self._leases.table.held.until_ms_by_id, *self.checks.census.held_records.until_ms_by_id]

    def with_lease_id(self, lease_id: int) -> Record | None:
        """The own instance with this lease id."""
        return self._leases.table.by_id.get(lease_id)

    def leases(self, service_id: str | None) -> int:
        """Number of leases of a service (canonical id), or of all services."""
        return self._leases.table.count(service_id)

    def held(self, service_id: str | None) -> int:
        """Number of held leases of a service (canonical id), or of all services."""
        return self._leases.table.held.count(service_id)

    @property
    def protecting(self) -> bool:
        """Whether the registry or any service is protected against mass eviction."""
        return self._leases.protection.active

    @property
    def protected_scope(self) -> ProtectedScope | None:
        """The widest scope in which protection holds leases or checks: ``registry``, ``services`` or None."""
        scopes = (self._leases.protection.scope, self.checks.protection.scope)
        if "registry" in scopes:
            return "registry"
        if "services" in scopes:
            return "services"
        # With no protected scope, any hold is due to an overloaded member, which may affect any service.
        return "registry" if self.held(None) or self.checks.census.held.count(None) else None

    @property
    def overloaded(self) -> list[Reporter]:
        """The members that are overloaded now, or whose earlier overload still keeps a lease or check held."""
        if self.protected_scope is None:
            return self.overload.reporters(self, None)
        # An overload can also trigger protection against mass eviction, which may outlast the overload's own holds. So
        # include the members whose holds were active when protection began.
        starts_ms = self._leases.protection.starts_ms() + self.checks.protection.starts_ms()
        return self.overload.reporters(self, min([self.expiry_clock_ms, *starts_ms]))

    @property
    def lease_protected_scope(self) -> ProtectedScope | None:
        """The widest scope in which protection holds leases."""
        return self._leases.protection.scope

    @property
    def protection(self) -> ProtectionView:
        """The protected scopes and their held leases. The cost grows with the number of protected services."""
        return self._leases.protection.view()

    @property
    def protection_settings(self) -> ProtectionSettings:
        return self._leases.protection.settings

    # What the leader needs to schedule entries

    @property
    def clock_needed(self) -> bool:
        """Whether any part needs the lease clock to run."""
        for part in self._clocked_parts:  # noqa: SIM110 (any() with a generator takes twice as long)
            if part.needs_clock():
                return True
        return False

    def may_end_by(self, clock_ms: int) -> bool:
        """Whether anything may expire until the lease clock reaches ``clock_ms``.

        May return false positives. False is reliable unless a later entry shortens the expiry grace period.
        """
        return self._leases.protection.active or self._has_work(clock_ms)

    @property
    def unfinished(self) -> bool:
        """Whether work may be waiting for the next entry, even if the lease clock does not move."""
        return self.restored or self._has_work(self.clock_ms)

    def _has_work(self, clock_ms: int) -> bool:
        # The leader asks several times in every iteration of its event loop, but only an entry changes the result.
        if self._work_index != self.applied_index:
            self._work_index, self._work_by_clock = self.applied_index, {}
        has_work = self._work_by_clock.get(clock_ms)
        if has_work is None:
            expiry_clock_ms = max(0, clock_ms - self.grace_ms)
            may_expire = any(part.may_expire(expiry_clock_ms) for part in self._expiring_parts)
            has_work = may_expire or any(part.has_work(clock_ms) for part in self._working_parts)
            self._work_by_clock[clock_ms] = has_work
        return has_work

    # Changes

    def oldest_revision(self, sources: Sources) -> int:
        """The smallest revision whose later changes of ``sources`` are all retained."""
        return self._history.oldest(sources)

    def oldest_change(self, sources: Sources) -> Change | None:
        """The first change of ``history(sources)``."""
        return self._history.first(sources)

    def newest_revision(self, sources: Sources = LOCAL) -> int:
        """The revision of the last change of ``sources``: usable as a cache key for those sources."""
        return max([self._history.rings[source].newest for source in sources])

    def changes_since(
        self, revision: int, *, hidden: bool = False, sources: Sources = LOCAL
    ) -> Sequence[Change] | Compacted:
        """The changes after ``revision``, in order. Those of hidden instances are included only with ``hidden``.

        Empty if this node has not reached ``revision``. To tell that from "no changes", wait for the revision first.
        """
        changes = self._history.since(revision, sources, hidden=hidden)
        if revision < self.consul_nodes.instances_revision and not isinstance(changes, Compacted):
            return [change for change in changes if not is_node_change(change)]
        return changes

    def history(self, sources: Sources = LOCAL) -> list[Change]:
        """All changes after ``oldest_revision(sources)``, including those of hidden instances, the oldest first."""
        changes = self.changes_since(self._history.oldest(sources), hidden=True, sources=sources)
        assert not isinstance(changes, Compacted)
        return list(changes)

    # Tokens, members and deduplication

    @property
    def tokens(self) -> Tokens:
        return self.access.tokens

    @property
    def members(self) -> Mapping[str, Member]:
        """A live, read-only view of the members by node id, in order of their first announcement."""
        return MappingProxyType(self.part(Members).by_id)

    def last_proposal(self, origin: str) -> LastProposal | None:
        """The newest applied proposal of a node."""
        return self._deduplication.by_origin.get(origin)

    def outcome_of(self, request: RequestId) -> Outcome | None:
        """The cached outcome of a request, or None. ``request-id-reused`` if another request has its id."""
        return self._deduplication.outcome_of(request, self.revision)


def _with_held(held: Container[int], stale: frozenset[str], view: ServiceView) -> ServiceView:
    ids = [record.lease_id for record in view if record.lease_id in held or is_held_copy(record, stale)]
    return view.with_held(frozenset(ids))
