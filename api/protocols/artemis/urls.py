"""The HTTP and WebSocket routes of the Java and Rust servers, and of watches."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from starlette.routing import BaseRoute, Mount

from artemis.api.http.context import RUST, HandlerContext
from artemis.api.http.routing import GET, GET_OR_POST, POST, SocketRoute
from artemis.api.protocols.artemis.dialects import Spoken
from artemis.api.protocols.artemis.discovery.routes import DiscoveryRoutes
from artemis.api.protocols.artemis.management.routes import ManagementRoutes
from artemis.api.protocols.artemis.push.java_changes import AllChanges, ChangeMessages, ServiceChanges
from artemis.api.protocols.artemis.push.java_heartbeat import HeartbeatSocket
from artemis.api.protocols.artemis.push.rust_socket import RustSocket
from artemis.api.protocols.artemis.registry.replication import ReplicationRoutes
from artemis.api.protocols.artemis.registry.routes import RegistryRoutes
from artemis.api.protocols.artemis.registry.writes import Places
from artemis.api.protocols.artemis.status.routes import StatusRoutes
from artemis.api.protocols.artemis.status.up_nodes import up_nodes
from artemis.api.protocols.artemis.watch.poll import WatchPoll
from artemis.api.protocols.artemis.watch.stream import WatchSocket
from artemis.api.protocols.common.routing import BARE, JSON, ROOT, Operation, api_mounts, dialects_at, prefixes
from artemis.api.protocols.components import Components


def routes(components: Components) -> Iterator[BaseRoute]:
    context = components.context
    yield from _registry(context)
    yield from _discovery(context)
    yield from _status(components)
    yield from _replication(context)
    yield from _management(context)
    yield from _watch(components)
    yield from _push(components)


def _registry(context: HandlerContext) -> Iterator[Mount]:
    writes = RegistryRoutes(context, Places(context))
    operations = (
        Operation(POST, "/register", writes.register, "register", "register", "register", "register", fast=True),
        Operation(POST, "/heartbeat", writes.heartbeat, "register", "heartbeat", "heartbeat", "heartbeat", fast=True),
        Operation(POST, "/unregister", writes.unregister, "register", "unregister", "unregister", "unregister"),
    )
    return api_mounts(context, "/registry", operations)


def _discovery(context: HandlerContext) -> Iterator[Mount]:
    lookups = DiscoveryRoutes(context)
    operations = (
        Operation(POST, "/lookup", lookups.lookup, "read", "lookup", "lookup", fast=True),
        Operation(GET_OR_POST, "/service", lookups.service, "read", "service", "service", fast=True),
        Operation(GET_OR_POST, "/services", lookups.services, "read", "services", "services"),
        Operation(POST, "/services-delta", lookups.delta, "read", "delta", "delta"),
    )
    yield from api_mounts(context, "/discovery", operations)
    nodes = [
        Operation(GET_OR_POST, f"/{name}", partial(up_nodes, context), "read", "nodes", "nodes", name)
        for name in ("up-registry-nodes", "up-discovery-nodes")
    ]
    yield from api_mounts(context, "/cluster", nodes)


def _status(components: Components) -> Iterator[Mount]:
    context = components.context
    status = StatusRoutes(context, components.deployment, components.sockets)
    # The Rust server had these routes in camelCase only.
    operation = partial(Operation, GET_OR_POST, name="status", root_dialects=Spoken(RUST, RUST))
    legacy_leases = partial(status.leases, legacy=True)
    operations = (
        operation("/node", status.node, None, kind="node-status"),  # a probe; members of version 0.1.0 call it too
        operation("/cluster", status.cluster, "read", kind="cluster-status", rate_limit="get-cluster"),
        operation("/leases", status.leases, "read", kind="leases", rate_limit="get-leases"),
        operation("/legacy-leases", legacy_leases, "read", kind="leases", rate_limit="get-legacy-leases"),
        operation("/config", status.config, "read", kind="config", rate_limit="get-config"),
        operation("/deployment", status.deployment, "read", kind="deployment", rate_limit="get-deployment"),
    )
    yield from api_mounts(context, "/status", operations)
    connections = [
        Operation(GET, path, status.connections, "read", "status", "cluster-status")
        for path in ("/websocket/connection", "/message/connections")  # 2.x and 1.x
    ]
    yield from api_mounts(context, "/status", connections, (JSON,))


def _replication(context: HandlerContext) -> Iterator[Mount]:
    for prefix in prefixes(context.settings):
        replication = ReplicationRoutes(context, marked=prefix == ROOT)
        writes = RegistryRoutes(context, Places(context, zones=False))
        wrap = replication.write
        operations = [
            write._replace(rate_limit=write.name)
            for write in (
                Operation(POST, "/register", wrap(writes.register), "register", "replication-register", "register"),
                Operation(POST, "/heartbeat", wrap(writes.heartbeat), "register", "replication-heartbeat", "heartbeat"),
                Operation(
                    POST, "/unregister", wrap(writes.unregister), "register", "replication-unregister", "unregister"
                ),
            )
        ]
        services = Operation(GET_OR_POST, "/services", replication.services, "read", "replication-services", "lookup")
        operations.append(services._replace(rate_limit="replication-get-services"))
        yield from api_mounts(context, "/replication/registry", operations, (JSON,), (prefix,))


def _management(context: HandlerContext) -> Iterator[Mount]:
    operations = [
        Operation(
            GET_OR_POST if allows_get else POST,
            f"/{path}",
            handler,
            "operate" if kind == "operate" else "read",
            f"management-{path.rpartition('/')[2]}",
            kind,
            rate_limit,
            Spoken(dialect, dialect),
        )
        for path, kind, handler, allows_get, rate_limit, dialect in ManagementRoutes(context).served()
    ]
    return api_mounts(context, "/management", operations, (JSON,))


def _watch(components: Components) -> Iterator[Mount]:
    context, watches = components.context, components.watches
    poll = Operation(GET, "/watch", WatchPoll(context, watches).get, "read", "watch", "watch")
    yield from api_mounts(context, "", [poll])
    stream = WatchSocket(context, watches)
    for prefix in prefixes(context.settings):
        handler = stream.handler(dialects_at(prefix, BARE, context.settings))
        yield Mount(f"{prefix}/api", routes=[SocketRoute("/watch", handler, permission="read", operation="watch")])


def _push(components: Components) -> Iterator[BaseRoute]:
    """The WebSockets of existing clients (``java-client-and-push.md`` 1)."""
    context, sessions = components.context, components.sessions
    messages = ChangeMessages(context, sessions)
    heartbeat = HeartbeatSocket(context, sessions)
    changes, all_changes = ServiceChanges(context, sessions, messages), AllChanges(context, sessions, messages)
    java = [
        SocketRoute("/registry/heartbeat", heartbeat, permission="register", operation="java-heartbeat"),
        SocketRoute("/discovery/instance-change", changes, permission="read", operation="java-changes"),
        SocketRoute("/discovery/all-instance-change", all_changes, permission="read", operation="java-all-changes"),
    ]
    yield SocketRoute("/ws", RustSocket(context, sessions), permission="read", operation="rust")
    # Java 2.0 connects below /artemis/websocket, 2.0.2 below /websocket, and 1.x below /ws or its servlet context.
    for prefix in prefixes(context.settings):
        yield Mount(f"{prefix}/websocket", routes=java)
        yield Mount(f"{prefix}/ws", routes=java)
