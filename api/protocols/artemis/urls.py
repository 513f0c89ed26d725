"""The HTTP and WebSocket routes of the Java and Rust servers."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from starlette.routing import BaseRoute, Mount

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.routing import GET, GET_OR_POST, POST, SocketRoute
from artemis.api.protocols.artemis.discovery.routes import DiscoveryRoutes
from artemis.api.protocols.artemis.management.routes import ManagementRoutes
from artemis.api.protocols.artemis.push.java_changes import AllChangesSocket, ChangeMessages, ServiceChangesSocket
from artemis.api.protocols.artemis.push.java_heartbeat import HeartbeatSocket
from artemis.api.protocols.artemis.push.rust_socket import RustSocket
from artemis.api.protocols.artemis.push.sessions import PushSessions
from artemis.api.protocols.artemis.registry.replication import ReplicationRoutes
from artemis.api.protocols.artemis.registry.routes import RegistryRoutes
from artemis.api.protocols.artemis.status.routes import StatusRoutes
from artemis.api.protocols.artemis.status.up_nodes import up_nodes
from artemis.api.protocols.common.routing import JSON, ROOT, RouteSpec, api_mounts, prefixes
from artemis.api.protocols.components import Components
from artemis.api.protocols.dialects import DialectPolicy
from artemis.api.protocols.dialects.snake import RUST
from artemis.api.service import operations


def routes(components: Components) -> Iterator[BaseRoute]:
    deps = components.deps
    yield from _registry(deps)
    yield from _discovery(deps)
    yield from _status(components)
    yield from _replication(deps)
    yield from api_mounts(deps, "/management", list(ManagementRoutes(deps).specs()), (JSON,))


def _registry(deps: Dependencies) -> Iterator[Mount]:
    writes = RegistryRoutes(deps)
    specs = (
        RouteSpec(POST, "/register", writes.register, operations.REGISTER, response="register", fast=True),
        RouteSpec(POST, "/heartbeat", writes.heartbeat, operations.HEARTBEAT, response="heartbeat", fast=True),
        RouteSpec(POST, "/unregister", writes.unregister, operations.UNREGISTER, response="unregister"),
    )
    return api_mounts(deps, "/registry", specs)


def _discovery(deps: Dependencies) -> Iterator[Mount]:
    lookups = DiscoveryRoutes(deps)
    specs = (
        RouteSpec(POST, "/lookup", lookups.lookup, operations.LOOKUP, response="lookup", fast=True),
        RouteSpec(GET_OR_POST, "/service", lookups.service, operations.GET_SERVICE, response="service", fast=True),
        RouteSpec(GET_OR_POST, "/services", lookups.services, operations.GET_SERVICES, response="services"),
        RouteSpec(POST, "/services-delta", lookups.delta, operations.GET_DELTA, response="delta"),
    )
    yield from api_mounts(deps, "/discovery", specs)
    nodes = partial(up_nodes, deps)
    node_specs = (
        RouteSpec(GET_OR_POST, "/up-registry-nodes", nodes, operations.LIST_REGISTRY_NODES, response="nodes"),
        RouteSpec(GET_OR_POST, "/up-discovery-nodes", nodes, operations.LIST_DISCOVERY_NODES, response="nodes"),
    )
    yield from api_mounts(deps, "/cluster", node_specs)


def _status(components: Components) -> Iterator[Mount]:
    deps = components.deps
    status = StatusRoutes(deps, components.deployment, components.sockets)
    # The Rust server had these routes in camelCase only.
    route = partial(RouteSpec, GET_OR_POST, root_dialects=DialectPolicy(RUST, RUST))
    specs = (
        route("/node", status.node, operations.NODE_STATUS, response="node-status"),
        route("/cluster", status.cluster, operations.CLUSTER_STATUS, response="cluster-status"),
        route("/leases", status.leases, operations.LIST_LEASES, response="leases"),
        route("/legacy-leases", partial(status.leases, legacy=True), operations.LIST_LEGACY_LEASES, response="leases"),
        route("/config", status.config, operations.GET_CONFIG, response="config"),
        route("/deployment", status.deployment, operations.GET_DEPLOYMENT, response="deployment"),
    )
    yield from api_mounts(deps, "/status", specs)
    connections = [
        RouteSpec(GET, path, status.connections, operations.COUNT_CONNECTIONS, response="cluster-status")
        for path in ("/websocket/connection", "/message/connections")  # paths of the Java server 2.x and 1.x
    ]
    yield from api_mounts(deps, "/status", connections, (JSON,))


def _replication(deps: Dependencies) -> Iterator[Mount]:
    for prefix in prefixes(deps.settings):
        replication = ReplicationRoutes(deps, marked=prefix == ROOT)
        writes = RegistryRoutes(deps, placement="region")
        register, heartbeat, unregister = map(replication.write, (writes.register, writes.heartbeat, writes.unregister))
        specs = (
            RouteSpec(POST, "/register", register, operations.REPLICATION_REGISTER, response="register"),
            RouteSpec(POST, "/heartbeat", heartbeat, operations.REPLICATION_HEARTBEAT, response="heartbeat"),
            RouteSpec(POST, "/unregister", unregister, operations.REPLICATION_UNREGISTER, response="unregister"),
            RouteSpec(
                GET_OR_POST, "/services", replication.services, operations.REPLICATION_SERVICES, response="lookup"
            ),
        )
        yield from api_mounts(deps, "/replication/registry", specs, (JSON,), (prefix,))


def push_routes(deps: Dependencies, sessions: PushSessions) -> Iterator[BaseRoute]:
    """The WebSockets of existing clients (``java-client-and-push.md`` 1)."""
    messages = ChangeMessages(deps, sessions)
    heartbeat = HeartbeatSocket(deps, sessions)
    changes, all_changes = ServiceChangesSocket(deps, sessions, messages), AllChangesSocket(deps, sessions, messages)
    java = [
        SocketRoute("/registry/heartbeat", heartbeat, operation=operations.JAVA_HEARTBEAT),
        SocketRoute("/discovery/instance-change", changes, operation=operations.JAVA_CHANGES),
        SocketRoute("/discovery/all-instance-change", all_changes, operation=operations.JAVA_ALL_CHANGES),
    ]
    yield SocketRoute("/ws", RustSocket(deps, sessions), operation=operations.RUST_CHANGES)
    # Java 2.0 connects below /artemis/websocket, 2.0.2 below /websocket, and 1.x below /ws or its servlet context.
    for prefix in prefixes(deps.settings):
        yield Mount(f"{prefix}/websocket", routes=java)
        yield Mount(f"{prefix}/ws", routes=java)
