"""The routes of the read-only views for Prometheus, Traefik and Envoy."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from starlette.routing import BaseRoute, Mount

from artemis.api.http.routing import GET, POST
from artemis.api.protocols.common.routing import BARE, RouteSpec, api_mounts, foreign_routes
from artemis.api.protocols.components import Components
from artemis.api.protocols.views import prometheus, traefik
from artemis.api.protocols.views.envoy import serve_envoy
from artemis.api.protocols.views.envoy_requests import DiscoveryRequests
from artemis.api.protocols.views.lists import ListRoute, serve_members
from artemis.api.protocols.views.service_metrics import serve_service_metrics
from artemis.api.service import operations


def routes(components: Components) -> Iterator[BaseRoute]:
    deps, views = components.deps, components.views
    targets = ListRoute(deps, views, prometheus.VIEW, "prometheus")
    servers = ListRoute(deps, views, traefik.VIEW, "traefik")
    lists = [
        RouteSpec(GET, "/prometheus", targets.serve, operations.PROMETHEUS, response="services", fast=True),
        RouteSpec(GET, "/traefik", servers.serve, operations.TRAEFIK, response="services", fast=True),
    ]
    yield from api_mounts(deps, "/discovery", lists, (BARE,), is_own=True)
    members = RouteSpec(GET, "/prometheus", partial(serve_members, deps), operations.PROMETHEUS, response="nodes")
    yield from api_mounts(deps, "/cluster", [members], (BARE,), is_own=True)
    serve = partial(serve_envoy, deps, views, DiscoveryRequests())
    envoy = RouteSpec(POST, "/discovery:endpoints", serve, operations.ENVOY, fast=True)
    yield Mount("/v3", routes=list(foreign_routes(deps, [envoy])))
    metrics = RouteSpec(GET, "/services", partial(serve_service_metrics, deps), operations.GET_SERVICE_METRICS)
    yield Mount("/metrics", routes=list(foreign_routes(deps, [metrics])))
