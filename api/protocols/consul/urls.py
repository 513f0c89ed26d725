"""The routes of Consul's HTTP API."""

from __future__ import annotations

from collections.abc import Iterator
from http import HTTPStatus
from typing import NoReturn

from starlette.exceptions import HTTPException
from starlette.routing import BaseRoute, Mount

from artemis.api.http.requests import ApiRequest
from artemis.api.http.routing import GET, PUT
from artemis.api.protocols.common.routing import Operation, foreign_routes
from artemis.api.protocols.components import Components
from artemis.api.protocols.consul.agent import AgentRoutes
from artemis.api.protocols.consul.catalog import CatalogRoutes

SERVICE = "/agent/service"


def routes(components: Components) -> Iterator[BaseRoute]:
    deps = components.deps
    catalog, agent = CatalogRoutes(deps, components.views), AgentRoutes(deps)
    reads = {
        "/catalog/services": catalog.catalog_services,
        "/catalog/service/{name}": catalog.catalog_service,
        "/catalog/nodes": catalog.catalog_nodes,
        "/catalog/datacenters": catalog.datacenters,
        "/health/service/{name}": catalog.health_service,
        "/health/checks/{name}": catalog.health_checks,
        "/health/state/{state}": catalog.health_state,
        "/agent/self": catalog.agent,
        "/status/leader": catalog.leader,
        "/status/peers": catalog.peers,
        "/kv/{rest:path}": catalog.key,
    }
    operations = [
        *(Operation(GET, path, handler, "read", "consul", "services") for path, handler in reads.items()),
        Operation(PUT, SERVICE + "/register", agent.register, "register", "consul-register", "register", "register"),
        Operation(
            PUT,
            SERVICE + "/deregister/{id}",
            agent.deregister,
            "register",
            "consul-unregister",
            "unregister",
            "unregister",
        ),
        Operation(
            PUT, SERVICE + "/maintenance/{id}", agent.maintain, "operate", "consul-operate", "operate", "register"
        ),
        Operation(
            PUT, "/agent/check/{state}/{id}", agent.report, "register", "consul-heartbeat", "heartbeat", "heartbeat"
        ),
    ]
    if not deps.settings.consul:
        operations = [operation._replace(handler=_disabled) for operation in operations]
    yield Mount("/v1", routes=list(foreign_routes(deps, operations)))


async def _disabled(request: ApiRequest) -> NoReturn:
    raise HTTPException(HTTPStatus.NOT_FOUND, f"{request.scope['path']}: is for clients of Consul; set consul = true")
