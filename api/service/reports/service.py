"""The reports that search the applied state. The caller must first wait for its read consistency."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Iterator
from itertools import islice
from typing import NamedTuple

from artemis.access.scopes import ServiceScope
from artemis.api.common.text import region_warnings
from artemis.api.service.access.read_limits import readable
from artemis.api.service.clock import WallClock
from artemis.api.service.discovery.routing import Router
from artemis.api.service.findings import HealthFinding, member_findings
from artemis.api.service.history.reads import StoredHistory
from artemis.api.service.outages.lost_services import service_findings
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.reports.checks import CheckPage, CheckQuery, list_checks
from artemis.api.service.reports.cluster_limits import quota_warnings
from artemis.api.service.reports.counts import ServiceCounter
from artemis.api.service.reports.diagnosis import Diagnosis, Finding
from artemis.api.service.reports.filter_hints import filter_hints
from artemis.api.service.reports.inventory import InventoryQuery
from artemis.api.service.reports.list_indexes import IndexCache
from artemis.api.service.reports.machine_index import MachineIndex
from artemis.api.service.reports.machines import MachineCounts, list_machines
from artemis.api.service.reports.quotas import QuotaUsers
from artemis.api.service.reports.region_findings import region_findings
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, Slicer, weight
from artemis.api.service.sorting import Cursor
from artemis.api.service.teams.usage import share_warnings
from artemis.api.service.teams.visibility import TeamVisibility
from artemis.api.service.validation import is_legacy
from artemis.leases.protection import ProtectedScope
from artemis.leases.table import LeaseTerm
from artemis.model import Instance

FAILOVER_SERVICES_MAX = 10


class StateSummary(NamedTuple):
    """The applied state in a few numbers, for status responses."""

    revision: int
    log_format: int
    service_count: int
    instance_count: int
    quota_warnings: list[str]
    """One for each quota that is at least 80 % used."""
    protection: ProtectedScope | None
    """Whether self-preservation is active for the whole registry or only for some services. None if it is inactive."""
    protects_leases: bool
    protection_enabled: bool
    stale_imports: list[str] | None
    """None if the cluster imports no region."""
    failover_count: int
    failover_services: list[str]
    """The first ``FAILOVER_SERVICES_MAX`` of the services in failover."""


class ReportService:
    """Status, leases, machines, checks and diagnosis. ``InventoryService`` lists services and instances."""

    def __init__(
        self,
        node: ReplicatedRegistry,
        router: Router,
        clock: WallClock,
        counter: ServiceCounter,
        history: StoredHistory,
    ) -> None:
        self._node = node
        self._machine_indexes = IndexCache[MachineIndex](node)
        self._history = history
        self._router = router
        self._clock = clock
        self._counter = counter
        self.quota_users = QuotaUsers(node, clock)

    def summary(self) -> StateSummary:
        registry = self._node.registry
        imports = registry.imports.by_name.values()
        stale_imports = [each.name for each in imports if each.state(registry.clock_ms) == "stale"]
        return StateSummary(
            revision=registry.revision,
            log_format=registry.log_format,
            service_count=registry.service_count,
            instance_count=registry.instance_count,
            quota_warnings=list(quota_warnings(registry).values()),
            protection=registry.protected_scope,
            protects_leases=registry.protecting,
            protection_enabled=registry.protection_settings.enabled,
            stale_imports=stale_imports if imports else None,
            failover_count=len(registry.failover.in_use),
            failover_services=list(islice(registry.failover.in_use, FAILOVER_SERVICES_MAX)),
        )

    def status_summary(self) -> StateSummary:
        """``summary`` for the status report, which does not count services of which only deleted rules remain."""
        state = self.summary()
        return state._replace(service_count=state.service_count - self._node.registry.remnant_count)

    def findings(self, *, services: bool) -> Iterator[HealthFinding]:
        """Yield the findings that follow from the node's status and state. ``services``: also of services and teams."""
        status = self._node.status()
        state = self.summary()
        yield from member_findings(status, self._node.members())
        if services:
            yield from service_findings(self._node.registry, self._clock.now_ms())
            for text in share_warnings(self._node.registry):
                yield HealthFinding("team-share", "warning", text)
        for text in state.quota_warnings:
            yield HealthFinding("quota", "warning", text, status.node_id)
        if state.protection is not None:
            text = "protection holds instances that may be dead: many failed at once, or a member was overloaded"
            yield HealthFinding("protection", "warning", text)
        for code, text in region_warnings(state.stale_imports or (), state.failover_count, state.failover_services):
            yield HealthFinding(code, "warning", text)

    async def status_within(
        self, scope: ServiceScope, teams: TeamVisibility
    ) -> tuple[StateSummary, list[HealthFinding]]:
        """The summary and the findings for a caller that may read only some services.

        The caller gets only the findings about members, regions, its teams and the services in ``scope``. Other
        findings are left out, because their text may name any service.
        """
        registry = self._node.registry
        service_count = instance_count = 0
        slicer = Slicer()
        for view in await readable(scope, registry.frozen_services()):
            if own := registry.own_count(view):
                service_count += 1
                instance_count += own
            await slicer.spend()
        in_failover = list(filter(scope.covers, registry.failover.in_use))
        state = self.summary()._replace(
            service_count=service_count,
            instance_count=instance_count,
            failover_count=len(in_failover),
            failover_services=in_failover[:FAILOVER_SERVICES_MAX],
        )
        findings = list(member_findings(self._node.status(), self._node.members()))
        findings += service_findings(registry, self._clock.now_ms(), scope)
        findings += [HealthFinding("team-share", "warning", text) for text in share_warnings(registry, teams.of)]
        for code, text in region_warnings(state.stale_imports or (), state.failover_count, state.failover_services):
            findings.append(HealthFinding(code, "warning", text))
        return state, findings

    async def leases(
        self, service_ids: Iterable[str], scope: ServiceScope | None, *, legacy: bool
    ) -> AsyncIterator[tuple[str, Instance, LeaseTerm]]:
        """Yield the leases of ``service_ids``, or of all services if there are none, each with its service id.

        ``legacy``: if true, only instances with the metadata key ``java_registry``; if false, only those without it.
        Leases that end meanwhile are left out, as are pulled-out and permanent instances. The lease of an instance that
        a check hides is listed.
        """
        registry, slicer = self._node.registry, Slicer(MEDIUM_BATCH_SIZE)
        views = [registry.whole_service(service_id) for service_id in service_ids]
        named = {view.service_id: view.frozen() for view in views if view is not None}
        for view in await readable(scope, list(named.values()) if views else registry.frozen_services()):
            for record in view.all_records:
                term = None if record.permanent or view.is_pulled_out(record) else registry.lease(record.lease_id)
                if term is not None and is_legacy((instance := record.instance).metadata) == legacy:
                    yield view.service_id, instance, term
                await slicer.spend(weight(record))

    async def machines(self, query: InventoryQuery) -> tuple[list[MachineCounts], Cursor | None]:
        """One page of machines, and the cursor of the next."""
        return await list_machines(self._node, self._counter, self._machine_indexes, query)

    async def filter_hints(self, query: InventoryQuery, *, text_is_service: bool = False) -> list[str]:
        """Why a list is empty, if a filter matches nothing even by itself."""
        return await filter_hints(self._node.registry, query, text_is_service=text_is_service)

    async def checks(self, query: CheckQuery) -> CheckPage:
        return await list_checks(self._node.registry, query)

    def diagnosis(
        self, region_id: str | None, zone_id: str | None, scope: ServiceScope | None, *, dns_resolves_hosts: bool
    ) -> Diagnosis:
        """Create a diagnosis of the services in ``scope``. The ids are the client's location, if known."""
        return Diagnosis(
            self._node.registry,
            self._router,
            self._clock,
            self._history,
            region_id,
            zone_id,
            scope,
            dns_resolves_hosts=dns_resolves_hosts,
        )

    def region_findings(self, service: str) -> list[Finding]:
        """The findings about a service's failover, and about the links to the regions it imports from."""
        return list(region_findings(self._node, service, self._clock.now_ms()))
