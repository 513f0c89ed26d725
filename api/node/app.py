"""Assembles the application of one node from the routes of all protocols."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial

from prometheus_client import CollectorRegistry, Gauge
from prometheus_client.process_collector import ProcessCollector
from prometheus_client.registry import Collector
from starlette.routing import BaseRoute

from artemis.api.config.machine import LINES_BYTES_MIN
from artemis.api.config.settings import HttpSettings
from artemis.api.console import urls as console
from artemis.api.console.site import Console
from artemis.api.http.application import Application
from artemis.api.http.auth import pending_jwt
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.dispatch import Dispatcher
from artemis.api.http.origins import OriginPolicy
from artemis.api.http.repeats import Repeater
from artemis.api.http.sockets import OpenSockets
from artemis.api.load.processes import Processes
from artemis.api.node.metric_totals import MetricTotals
from artemis.api.node.metrics import CallbackCollector, HttpMetrics, client_metrics, node_metrics
from artemis.api.protocols.admin import urls as admin
from artemis.api.protocols.admin.probes import operation_routes
from artemis.api.protocols.artemis import urls as artemis
from artemis.api.protocols.artemis.push.sessions import PushSessions
from artemis.api.protocols.common.deployment import Deployment, of_http_settings
from artemis.api.protocols.common.targets import SkippedInstances
from artemis.api.protocols.common.views import Views
from artemis.api.protocols.components import Components
from artemis.api.protocols.consul import urls as consul
from artemis.api.protocols.coordination import urls as coordination
from artemis.api.protocols.eureka import urls as eureka
from artemis.api.protocols.openapi.routes import openapi_routes
from artemis.api.protocols.views import urls as views
from artemis.api.protocols.watch import urls as watch
from artemis.api.service.access.auth import Authorizer
from artemis.api.service.discovery.filters import DiscoveryFilters, Filter
from artemis.api.service.history.recorder import Recorder
from artemis.api.service.replicated_registry import ReplicatedRegistry

PROTOCOLS: tuple[Callable[[Components], Iterable[BaseRoute]], ...] = (
    artemis.routes,
    watch.routes,
    admin.routes,
    coordination.routes,
    eureka.routes,
    consul.routes,
    views.routes,
)
"""To add a protocol, add the ``routes`` function of its package here."""


def wall_clock_ms() -> int:
    return time.time_ns() // 1_000_000


def create_app(
    node: ReplicatedRegistry,
    settings: HttpSettings,
    *,
    now_ms: Callable[[], int],
    metrics: CollectorRegistry | None = None,
    deployment: Deployment | None = None,
    skipped: SkippedInstances | None = None,
    filters: Mapping[str, Filter] | None = None,
    authorizer: Authorizer | None = None,
    process_metrics: CollectorRegistry | None = None,
    processes: Processes | None = None,
    recorder: Recorder | None = None,
    lines_bytes_max: int = LINES_BYTES_MIN,
) -> Application:
    """Create the application for ``node``.

    ``now_ms``: the wall clock in milliseconds, for timestamps that people read, and for the beat of renewals.
    ``metrics``: the collector registry behind ``/metrics``; the process may add its own collectors.
    ``deployment``: the settings and location of the node, for the status routes.
    ``skipped``: counts the instances that a compatibility API, such as Eureka's or Consul's, cannot represent.
    ``filters``: discovery filters by name.
    ``authorizer``: checks permissions. The default has no node token and no audit log.
    ``process_metrics``: on a node with worker processes, the registry for per-process metrics.
    ``processes``: reaches the other processes of a node with workers.
    ``recorder``: records the history. The default keeps it in memory.
    ``lines_bytes_max``: the size of the cache of encoded lines, from which Eureka's lists and the views are built.
    """
    metrics, requests = metrics or CollectorRegistry(), HttpMetrics()
    deployment = deployment or of_http_settings(node.status().node_id, settings)
    discovery_filters = DiscoveryFilters(filters) if filters else None
    deps = Dependencies(
        node, settings, now_ms, discovery_filters, authorizer, processes, recorder, deployment.cluster_name
    )
    deployment.job_findings += [deps.layer.credentials.findings, deps.layer.silent_proxies.findings]
    sockets = OpenSockets(deps.resources, settings.sockets_max, deps.layer.guard)
    components = Components(deps, deployment, sockets, Views(deps, skipped or SkippedInstances(), lines_bytes_max))
    sessions = PushSessions(node, settings.push, deps.resources.queue)
    process_metrics = process_metrics or metrics
    _register_collectors(metrics, process_metrics, components, sessions, requests)
    routes = [route for protocol in PROTOCOLS for route in protocol(components)]
    routes += artemis.push_routes(deps, sessions)
    routes += openapi_routes()
    site = Console(deps, sockets.limit) if settings.console else None
    if site is not None:
        routes += console.routes(site)
    guard, observe = deps.layer.guard, requests.observe
    repeater = Repeater(deps, observe)
    app = Application(
        routes,
        operation_routes(deps, _scrape_of(deps.processes, metrics, process_metrics), deployment),
        settings,
        dispatcher=Dispatcher(
            node,
            guard,
            deps.admission,
            deps.responses,
            now_ms,
            observe,
            settings.request_timeout_ms_max,
            repeater if settings.fast_path else None,
        ),
        sockets=sockets,
        origins=OriginPolicy(settings, lambda: (member.url for member in node.registry.members.values())),
        resources=deps.resources,
    )
    app.pending_jwt = partial(pending_jwt, node, deps.layer.authorizer.authenticator, deps.options.timeout_s_of)
    app.state.deps = deps
    app.state.repeater = repeater
    app.state.views = components.views
    app.on_reload.append(deps.layer.use)
    app.on_drain.append(deps.layer.feed.drain)
    app.on_drain.append(deps.layer.wakeups.drain)
    if site is not None:
        app.on_drain.append(site.live.end)
    return app


def _scrape_of(
    processes: Processes, metrics: CollectorRegistry, process_metrics: CollectorRegistry
) -> Callable[[], Awaitable[Collector]]:
    async def scrape_one_process() -> Collector:
        return metrics

    if process_metrics is metrics:
        return scrape_one_process
    return MetricTotals(processes, metrics, process_metrics).scrape


def _register_collectors(
    metrics: CollectorRegistry,
    process_metrics: CollectorRegistry,
    components: Components,
    sessions: PushSessions,
    requests: HttpMetrics,
) -> None:
    deps, deployment, sockets, views = components
    metrics.register(CallbackCollector(node_metrics, deps, views, deployment))
    process_metrics.register(CallbackCollector(client_metrics, deps, sessions, sockets, views))
    ProcessCollector(registry=process_metrics)
    text = "Number of security weaknesses in the settings. /readyz?verbose names them."
    Gauge("artemis_weaknesses", text, registry=metrics).set_function(lambda: len(deployment.weaknesses))
    process_metrics.register(requests)
