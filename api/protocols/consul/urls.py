"""The routes of Consul's HTTP API."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from http import HTTPStatus
from typing import NoReturn

from starlette.exceptions import HTTPException
from starlette.routing import BaseRoute, Mount

from artemis.api.common.foreign.consul import Status
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse, Headers
from artemis.api.http.routing import DELETE, GET, POST, PUT, Handler
from artemis.api.protocols.common.routing import RouteSpec, foreign_routes
from artemis.api.protocols.common.warnings import warning_header
from artemis.api.protocols.components import Components
from artemis.api.protocols.consul.agent import AgentRoutes
from artemis.api.protocols.consul.catalog import CatalogRoutes
from artemis.api.protocols.consul.coordination import Coordination
from artemis.api.protocols.consul.denials import on_unauthenticated
from artemis.api.protocols.consul.filtering import Filters
from artemis.api.protocols.consul.hosts import Hosts
from artemis.api.protocols.consul.kv import KeyRoutes
from artemis.api.protocols.consul.queries import Queries, asks_to_wait
from artemis.api.protocols.consul.rows import RowSource
from artemis.api.protocols.consul.sessions import SessionRoutes
from artemis.api.protocols.consul.txn import TransactionRoutes
from artemis.api.protocols.consul.writes import WriteRoutes
from artemis.api.service import operations
from artemis.api.service.operations import Operation

NAME = "/{name:path}"
"""Names and ids may contain slashes."""
REPORTS: dict[str, Status | None] = {"pass": "passing", "warn": "warning", "fail": "critical", "update": None}
IGNORED_PARAMETERS = {
    "near": warning_header("near: has no effect, because there are no network coordinates."),
    "cached": warning_header("cached: has no effect, because every member reads from its own copy."),
    "pretty": warning_header("pretty: has no effect."),
}
SERVED = "Artemis serves agent services and checks, maintenance, members, catalog, health, status, kv, session and txn"
LEFT_OUT = {
    ("/v1/connect", "/v1/agent/connect", "/v1/health/connect", "/v1/catalog/connect", "/v1/discovery-chain"): (
        "Artemis has no Connect service mesh"
    ),
    ("/v1/kv",): "The paths of keys begin with /v1/kv/, also that of the root",
    ("/v1/acl",): "Artemis has no ACL management; create tokens with `artemis token`",
    ("/v1/event",): "Artemis has no events; write a key and watch it instead",
    ("/v1/query",): "Artemis has no prepared queries; see `artemis failover` for failover to other regions",
}


def routes(components: Components) -> Iterator[BaseRoute]:
    deps = components.deps
    hosts = Hosts(deps.settings.consul_trusted_proxies)
    queries = Queries(deps)
    filters = Filters(deps)
    rows = RowSource(deps, components.views, queries.datacenter)
    specs = [
        *_writes(WriteRoutes(deps, queries, hosts)),
        *_coordination(deps, queries, hosts),
        *_reads(CatalogRoutes(deps, queries, rows, filters), AgentRoutes(deps, queries, rows, filters, hosts)),
        RouteSpec(PUT + POST + DELETE, NAME, _unsupported, operations.CONSUL_UNSUPPORTED_WRITE),
        RouteSpec(GET, NAME, _unsupported, operations.CONSUL_READ),
    ]
    if not deps.settings.consul:
        specs = [replace(spec, handler=_disabled) for spec in specs]
    yield Mount("/v1", routes=list(foreign_routes(deps, specs, partial(on_unauthenticated, deps))))


def _writes(writes: WriteRoutes) -> Iterator[RouteSpec]:
    for verb, status in REPORTS.items():
        handler: Handler = partial(writes.report, status)
        yield RouteSpec(PUT, f"/agent/check/{verb}{NAME}", handler, operations.CONSUL_REPORT_CHECK, fast=True)
    for path, handler, operation in (
        ("/agent/service/register", writes.register, operations.CONSUL_REGISTER),
        ("/agent/check/register", writes.register_check, operations.CONSUL_REGISTER),
        ("/catalog/register", writes.catalog_register, operations.CONSUL_REGISTER),
        ("/agent/service/deregister" + NAME, writes.deregister, operations.CONSUL_UNREGISTER),
        ("/agent/check/deregister" + NAME, writes.deregister_check, operations.CONSUL_UNREGISTER),
        ("/catalog/deregister", writes.catalog_deregister, operations.CONSUL_UNREGISTER),
        ("/agent/service/maintenance" + NAME, writes.service_maintenance, operations.CONSUL_MAINTENANCE),
        ("/agent/maintenance", writes.node_maintenance, operations.CONSUL_MAINTENANCE),
    ):
        yield RouteSpec(PUT, path, handler, operation)


def _coordination(deps: Dependencies, queries: Queries, hosts: Hosts) -> Iterator[RouteSpec]:
    coordination = Coordination(deps, queries)
    keys = KeyRoutes(deps, queries, coordination)
    sessions = SessionRoutes(deps, queries, coordination, hosts)
    transactions = TransactionRoutes(deps, queries, coordination)
    for methods, path, handler, operation in (
        (GET, "/kv" + NAME, keys.get, operations.CONSUL_READ_KEYS),
        (PUT, "/kv" + NAME, keys.put, operations.CONSUL_WRITE_KEYS),
        (DELETE, "/kv" + NAME, keys.delete, operations.CONSUL_WRITE_KEYS),
        (PUT, "/session/create", sessions.create, operations.CONSUL_CREATE_SESSION),
        (PUT, "/session/renew" + NAME, sessions.renew, operations.CONSUL_RENEW_SESSION),
        (PUT, "/session/destroy" + NAME, sessions.destroy, operations.CONSUL_DESTROY_SESSION),
        (GET, "/session/info" + NAME, sessions.info, operations.CONSUL_READ_SESSIONS),
        (GET, "/session/list", sessions.all, operations.CONSUL_READ_SESSIONS),
        (GET, "/session/node" + NAME, sessions.of_node, operations.CONSUL_READ_SESSIONS),
        (PUT, "/txn", transactions.run, operations.CONSUL_TRANSACTION),
    ):
        served = partial(coordination.serve, handler)
        yield _read_spec(path, served, operation) if methods == GET else RouteSpec(methods, path, served, operation)


def _reads(catalog: CatalogRoutes, agent: AgentRoutes) -> Iterator[RouteSpec]:
    for path, handler in {
        "/health/service" + NAME: catalog.health_service,
        "/health/checks" + NAME: catalog.health_checks,
        "/health/state" + NAME: catalog.health_state,
        "/health/node" + NAME: catalog.health_node,
        "/catalog/services": catalog.catalog_services,
        "/catalog/service" + NAME: catalog.catalog_service,
        "/catalog/nodes": catalog.catalog_nodes,
        "/catalog/node" + NAME: catalog.catalog_node,
        "/catalog/node-services" + NAME: catalog.catalog_node_services,
        "/agent/self": agent.describe_self,
        "/agent/members": agent.members,
        "/agent/services": agent.services,
        "/agent/checks": agent.checks,
        "/agent/service" + NAME: agent.service,
        "/agent/health/service/id" + NAME: agent.health_by_id,
        "/agent/health/service/name" + NAME: agent.health_by_name,
    }.items():
        yield _read_spec(path, handler, operations.CONSUL_READ)
    for path, handler in {
        "/catalog/datacenters": catalog.datacenters,
        "/status/leader": catalog.leader,
        "/status/peers": catalog.peers,
    }.items():
        yield _read_spec(path, handler, operations.CONSUL_STATUS)


def _read_spec(path: str, handler: Handler, operation: Operation) -> RouteSpec:
    return RouteSpec(GET, path, partial(_read, handler), operation, fast=True, may_wait=asks_to_wait)


async def _read(handler: Handler, request: ApiRequest) -> ApiResponse:
    """Serve a read, with a warning for each parameter that has no effect."""
    response = await handler(request)
    response.raw_headers += request.parsed(_warnings)
    return response


def _warnings(request: ApiRequest) -> Headers:
    return [IGNORED_PARAMETERS[name] for name in request.parameters if name in IGNORED_PARAMETERS]


async def _unsupported(request: ApiRequest) -> NoReturn:
    path = request.scope["path"]
    reason = next((text for prefixes, text in LEFT_OUT.items() if path.startswith(prefixes)), SERVED)
    raise HTTPException(HTTPStatus.NOT_IMPLEMENTED, f"{path}: is not supported. {reason}")


async def _disabled(request: ApiRequest) -> NoReturn:
    raise HTTPException(HTTPStatus.NOT_FOUND, f"{request.scope['path']}: is for clients of Consul; set consul = true")
