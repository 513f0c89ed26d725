"""Assembles the service layer of one node."""

from __future__ import annotations

from collections.abc import Callable

from artemis.api.config.settings import HttpSettings
from artemis.api.load.limits import ResourceLimits
from artemis.api.load.processes import Processes
from artemis.api.service.access.admin.credential_monitor import CredentialMonitor
from artemis.api.service.access.admin.issuers import IssuerService
from artemis.api.service.access.admin.refresh import KeyRefresher
from artemis.api.service.access.admin.tokens import TokenService
from artemis.api.service.access.auth import Authorizer
from artemis.api.service.access.guard import Guard
from artemis.api.service.access.rate_limits import RateLimits
from artemis.api.service.apply.export import DefinitionReads
from artemis.api.service.apply.planning import Services
from artemis.api.service.apply.service import ApplyService
from artemis.api.service.checks.service import CheckService
from artemis.api.service.clock import WallClock
from artemis.api.service.cluster import ClusterService
from artemis.api.service.consul.service import ConsulServices
from artemis.api.service.consul.shared import SharedServices
from artemis.api.service.consul.silent_proxies import SilentProxies
from artemis.api.service.coordination.locks import LockService
from artemis.api.service.coordination.primaries import PrimaryService
from artemis.api.service.coordination.sessions import SessionService
from artemis.api.service.coordination.wakeups import Wakeups
from artemis.api.service.discovery.catalog import CatalogReads
from artemis.api.service.discovery.consistency import ReadConsistency
from artemis.api.service.discovery.feed import ChangeFeed
from artemis.api.service.discovery.filters import DiscoveryFilters
from artemis.api.service.discovery.imports import ImportReads
from artemis.api.service.discovery.routing import Router
from artemis.api.service.discovery.service import DiscoveryService
from artemis.api.service.discovery.watches import WatchService
from artemis.api.service.eureka.service import EurekaService
from artemis.api.service.history.chart import ChartService
from artemis.api.service.history.reads import StoredHistory
from artemis.api.service.history.recorder import Recorder
from artemis.api.service.history.search import HistorySearch
from artemis.api.service.history.store import Store
from artemis.api.service.instances import InstanceService
from artemis.api.service.keys.reversals import KeyReversalService
from artemis.api.service.keys.service import KeyService
from artemis.api.service.keys.versions import KeyVersionService
from artemis.api.service.mirror import MirrorService
from artemis.api.service.outages.listing import OutageList
from artemis.api.service.outages.lost_services import LossService
from artemis.api.service.placement import Placement
from artemis.api.service.regions.export import ExportService
from artemis.api.service.regions.failover import FailoverService
from artemis.api.service.regions.service import RegionService
from artemis.api.service.registration.missed import MissedRenewals
from artemis.api.service.registration.renewals import RenewalBatcher
from artemis.api.service.registration.service import RegistrationService
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.reports.counts import ServiceCounter
from artemis.api.service.reports.hiding_nodes import HidingNodes
from artemis.api.service.reports.inventory import InventoryService
from artemis.api.service.reports.outage_causes import OutageReport
from artemis.api.service.reports.service import ReportService
from artemis.api.service.reports.service_health import ServiceHealthReport
from artemis.api.service.teams.key_quotas import KeyQuotaService
from artemis.api.service.teams.service import TeamService
from artemis.api.service.traffic.rules import RuleService
from artemis.api.service.traffic.service import TrafficService
from artemis.api.service.validation import WriteValidator


class ServiceLayer:
    """The operations of one node, shared by all protocols. It only wires the services together."""

    def __init__(
        self,
        node: ReplicatedRegistry,
        settings: HttpSettings,
        now_ms: Callable[[], int],
        authorizer: Authorizer | None = None,
        resources: ResourceLimits | None = None,
        filters: DiscoveryFilters | None = None,
        processes: Processes | None = None,
        recorder: Recorder | None = None,
    ) -> None:
        """``now_ms``: the wall clock. ``resources``: the limits of the process. ``recorder``: by default in memory."""
        placement = Placement(settings)
        processes = processes or Processes()
        resources = resources or ResourceLimits()
        self.clock = WallClock(node, now_ms)
        self.authorizer = authorizer or Authorizer(node, settings.access, now_ms)
        self.rate_limits = RateLimits(
            settings.rate_limits,
            enabled=settings.rate_limiting,
            client_percent=settings.client_percent_max,
            processes=processes,
        )
        self.guard = Guard(node, self.authorizer, self.rate_limits)
        self.consistency = ReadConsistency(node)
        self.feed = ChangeFeed(node, resources)
        self.validator = validator = WriteValidator(node, settings, placement, self.authorizer)
        missed = MissedRenewals(node, resources)
        renewals = RenewalBatcher(node, now_ms)
        self.registration = RegistrationService(node, settings, validator, missed, renewals)
        self.checks = CheckService(node, validator, missed, now_ms)
        self.imports = ImportReads(node, self.clock)
        self.catalog = CatalogReads(node)
        self.router = Router(filters)
        self.discovery = DiscoveryService(node, self.consistency, placement, self.imports, self.authorizer)
        self.watches = WatchService(node, self.feed)
        self.traffic = TrafficService(node, self.consistency, self.clock, filters, self.authorizer, validator)
        self.rules = RuleService(node, self.traffic, filters, settings.region_id)
        self.eureka = EurekaService(node, self.registration, self.traffic, validator, self.authorizer, self.clock)
        self.counter = ServiceCounter(node)
        self.inventory = InventoryService(node, self.router, self.clock, self.counter)
        self.mirror = MirrorService(node, self.registration, self.inventory, self.router, validator, self.authorizer)
        self.recorder = recorder or Recorder(node, now_ms, Store(None))
        self.history = HistorySearch(node, self.clock, StoredHistory(self.recorder, processes))
        self.reports = ReportService(node, self.router, self.clock, self.counter, self.history.stored)
        self.charts = ChartService(node, self.clock, self.history)
        self.outage_list = OutageList(node, self.clock, self.history.stored)
        self.outages = OutageReport(node, self.history)
        self.losses = LossService(node, self.authorizer, self.clock, self.outage_list)
        self.instances = InstanceService(
            node, self.authorizer, validator, self.registration, self.inventory, self.losses
        )
        self.service_health = ServiceHealthReport(node, self.counter, self.losses)
        self.hiding_nodes = HidingNodes(node)
        self.tokens = TokenService(node, self.clock, self.authorizer.authenticator)
        self.teams = TeamService(node, self.authorizer)
        self.issuers = IssuerService(node)
        self.key_refresher = KeyRefresher(node, processes)
        self.authorizer.authenticator.unknown_keys.request_fetch = self.key_refresher.request
        self.credentials = CredentialMonitor(node, self.authorizer.authenticator.outdated, self.clock, processes)
        self.regions = RegionService(node, settings, self.clock)
        self.exports = ExportService(node, settings, self.feed, processes.usage("exports"))
        self.failover = FailoverService(node, self.authorizer)
        self.cluster = ClusterService(node, settings, self.consistency)
        self.wakeups = wakeups = Wakeups(node, resources.queue)
        self.sessions = SessionService(node, settings, self.authorizer, renewals, self.watches, wakeups)
        self.locks = LockService(node, settings, self.authorizer, self.sessions, wakeups)
        self.primaries = PrimaryService(node, self.authorizer)
        self.key_quotas = KeyQuotaService(node, self.authorizer)
        self.keys = KeyService(node, self.authorizer, self.sessions, self.watches, wakeups)
        self.key_versions = KeyVersionService(node, self.authorizer, self.keys)
        self.key_reversals = KeyReversalService(node, self.authorizer, self.clock, self.keys, self.key_versions)
        services = Services(
            self.authorizer,
            validator,
            self.registration,
            self.rules,
            self.failover,
            self.keys,
            self.hiding_nodes,
            self.teams,
            self.issuers,
            self.clock,
        )
        self.apply = ApplyService(node, services)
        self.definitions = DefinitionReads(node, self.authorizer, settings.region_id)
        shared = SharedServices(
            self.authorizer,
            validator,
            self.registration,
            self.traffic,
            self.keys,
            self.sessions,
            self.clock,
        )
        self.consul = ConsulServices(node, settings, shared)
        self.silent_proxies = SilentProxies(node, self.clock, processes)

    def use(self, settings: HttpSettings) -> None:
        """Apply the settings that can change while the node runs."""
        self.authorizer.use(settings.access)
        self.guard.check_policy()
        self.validator.checks.use(settings)
