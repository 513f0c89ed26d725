"""The routes of the read-only views for Prometheus, Traefik and Envoy."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from starlette.routing import BaseRoute, Mount

from artemis.api.http.routing import GET, POST
from artemis.api.protocols.common.routing import BARE, RouteSpec, api_mounts, foreign_routes
from artemis.api.protocols.components import Components
from artemis.api.protocols.views.envoy import serve_envoy
from artemis.api.protocols.views.envoy_requests import DiscoveryRequests
from artemis.api.protocols.views.lists import LISTS, ListRoute, serve_members
from artemis.api.protocols.views.service_metrics import serve_service_metrics
from artemis.api.service import operations

LIST_OPERATIONS = {"prometheus": operations.PROMETHEUS, "traefik": operations.TRAEFIK}


def routes(components: Components) -> Iterator[BaseRoute]:
    deps, views = components.deps, components.views
    lists = [
        RouteSpec(
            GET,
            f"/{view.name}",
            ListRoute(deps, views, view).serve,
            LIST_OPERATIONS[view.name],
            response="services",
            fast=True,
        )
        for view in LISTS
    ]
    yield from api_mounts(deps, "/discovery", lists, (BARE,))
    members = RouteSpec(GET, "/prometheus", partial(serve_members, deps), operations.PROMETHEUS, response="nodes")
    yield from api_mounts(deps, "/cluster", [members], (BARE,))
    serve = partial(serve_envoy, deps, views, DiscoveryRequests())
    envoy = RouteSpec(POST, "/discovery:endpoints", serve, operations.ENVOY, fast=True)
    yield Mount("/v3", routes=list(foreign_routes(deps, [envoy])))
    metrics = RouteSpec(GET, "/services", partial(serve_service_metrics, deps), operations.GET_SERVICE_METRICS)
    yield Mount("/metrics", routes=list(foreign_routes(deps, [metrics])))
