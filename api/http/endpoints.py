"""Every path of a node, HTTP and WebSocket, and its handler.

Every path of the API is served behind several prefixes: ``/artemis``, each configured context (1.x servers had their
servlet context there), and none, where the earlier Rust server had its API. The prefix and the end of a path tell which
clients are likely to ask, and so the dialect of the answer where the request's own spelling leaves it open.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from http import HTTPStatus
from typing import NamedTuple
from urllib.parse import unquote

from artemis.access import Right
from artemis.api.http.answers import Answer, Refusal
from artemis.api.http.context import JAVA, RUST, SNAKE, Handler, HandlerContext
from artemis.api.http.faults import HttpFault
from artemis.api.http.rate_limits import LIMITED, RateLimit
from artemis.api.http.requests import Request
from artemis.api.http.sockets import SocketEndpoint, Sockets
from artemis.api.protocols.admin.backups import BackupRoute
from artemis.api.protocols.admin.members import change_members
from artemis.api.protocols.admin.tokens import TokenRoutes
from artemis.api.protocols.admin.traffic.history import history
from artemis.api.protocols.admin.traffic.listing import ListingRoutes
from artemis.api.protocols.admin.traffic.operations import TrafficRoutes
from artemis.api.protocols.admin.traffic.why import why
from artemis.api.protocols.artemis.dialects import Kind, Spoken
from artemis.api.protocols.artemis.discovery.routes import DiscoveryRoutes
from artemis.api.protocols.artemis.management.routes import ManagementRoutes
from artemis.api.protocols.artemis.push.java_changes import AllChanges, ChangeMessages, ServiceChanges
from artemis.api.protocols.artemis.push.java_heartbeat import HeartbeatSocket
from artemis.api.protocols.artemis.push.rust_socket import RustSocket
from artemis.api.protocols.artemis.push.sessions import Sessions
from artemis.api.protocols.artemis.registry.replication import ReplicationRoutes
from artemis.api.protocols.artemis.registry.routes import RegistryRoutes
from artemis.api.protocols.artemis.registry.writes import Places
from artemis.api.protocols.artemis.status.deployment import Deployment
from artemis.api.protocols.artemis.status.routes import StatusRoutes
from artemis.api.protocols.artemis.status.up_nodes import up_nodes
from artemis.api.protocols.artemis.watch.listeners import listeners
from artemis.api.protocols.artemis.watch.poll import WatchPoll
from artemis.api.protocols.artemis.watch.shared import Watches
from artemis.api.protocols.artemis.watch.stream import WatchSocket
from artemis.api.protocols.common.views import LISTS, Views, serve_list, serve_members
from artemis.api.protocols.consul.agent import AgentRoutes
from artemis.api.protocols.consul.catalog import ConsulRoutes
from artemis.api.protocols.envoy import serve_envoy
from artemis.api.protocols.eureka.routes import EurekaRoutes

ARTEMIS, ROOT = "/artemis", ""
BARE, JSON = "", ".json"
GET, POST, BOTH = ("GET",), ("POST",), ("POST", "GET")
NEW = Spoken(unhinted=SNAKE, camel=JAVA)
"""Of paths without a prefix that the earlier Rust server did not have: its clients need no other style there."""


RIGHTS: Mapping[Kind, Right | None] = {
    "register": "register",
    "heartbeat": "register",
    "unregister": "register",
    "lookup": "read",
    "service": "read",
    "services": "read",
    "delta": "read",
    "watch": "read",
    "nodes": "read",
    "node-status": None,  # a probe; members of version 0.1.0 ask each other
    "cluster-status": "read",
    "leases": "read",
    "config": "read",
    "deployment": "read",
    "operate": "operate",
    "history": "read",
    "management": "read",
    "tokens": "admin",
    "debug": "operate",
    "snapshot": "admin",
    "reload": "admin",
    "change-members": "admin",
}
"""Who may do what: the right that each kind of endpoint needs. None: everybody may."""


class Endpoint(NamedTuple):
    """One path: its operation, handlers by method, dialects and rate limit."""

    operation: str
    """Its name in the metrics."""
    kind: Kind
    handlers: dict[str, Handler]
    spoken: Spoken
    limit: RateLimit | None
    """Shared by all paths of the operation."""
    refuse: Handler
    """Handler of requests beyond the limit."""
    json_only: bool = True
    """Refuse clients that accept no JSON."""
    names_service: bool = False
    """The first variable part of its path is a service, for which the client needs the right."""

    @property
    def right(self) -> Right | None:
        """The right that it needs. None: everybody may."""
        return RIGHTS[self.kind]

    @property
    def is_audited(self) -> bool:
        """Whether it is for the audit log. Heartbeats, which change nothing that anybody sees, are not."""
        return self.kind != "heartbeat" and self.right not in (None, "read")


class OpenPaths:
    """Endpoints at paths with variable parts, such as ``/eureka/apps/{app}``. A slash may follow the path."""

    def __init__(self, rows: Iterable[tuple[str, str, Endpoint]]) -> None:
        """``rows``: method, path, endpoint. Of two paths that fit, the first counts. ``{rest}`` may have slashes."""
        self.rows = tuple(rows)
        self._trees = [path.removesuffix("{rest}") for _, path, _ in self.rows if path.endswith("{rest}")]
        self._by_parts: dict[tuple[int, str], dict[tuple[str, ...], dict[str, Endpoint]]] = {}
        for method, path, endpoint in self.rows:
            parts = tuple(path.split("/"))
            self._by_parts.setdefault((len(parts), parts[1]), {}).setdefault(parts, {})[method] = endpoint

    def find(self, method: str, path: str) -> tuple[Endpoint, tuple[str, ...]] | None:
        """The endpoint, and the variable parts of ``path``, decoded. If none has this method, one that has others."""
        tree = next(filter(path.startswith, self._trees), None)
        sent = path.split("/", tree.count("/")) if tree else path.removesuffix("/").split("/")
        for parts, endpoints in self._by_parts.get((len(sent), sent[1]) if len(sent) > 1 else (0, ""), {}).items():
            if all(part == other or part[:1] == "{" for part, other in zip(parts, sent, strict=True)):
                endpoint = endpoints.get(method) or next(iter(endpoints.values()))
                return endpoint, tuple(
                    [unquote(other) for part, other in zip(parts, sent, strict=True) if part[:1] == "{"]
                )
        return None


class _Operation(NamedTuple):
    path: str
    """The path after ``/api/``, without ``.json``."""
    name: str
    kind: Kind
    handler: Handler
    methods: tuple[str, ...] = POST
    limited_as: str | None = None
    """Its name among the rate limits; None if it has no limit."""
    suffixes: tuple[str, ...] = (BARE, JSON)
    prefixes: tuple[str, ...] | None = None
    """None: all."""
    spoken: Spoken | None = None
    """Without a prefix, where it differs from ``spoken_at``."""


def http_endpoints(
    context: HandlerContext,
    watches: Watches,
    sockets: Sockets,
    deployment: Deployment,
    views: Views,
) -> dict[str, Endpoint]:
    """The endpoints of HTTP requests, by path."""
    status = StatusRoutes(context, deployment, sockets)
    operations = (
        *_earlier(context),
        *_status(status),
        *_replication(context),
        *_management(ManagementRoutes(context)),
        *_new(context, status, str(deployment.place["appId"] or "")),
        *_views(context, views),
        _Operation("watch", "watch", "watch", WatchPoll(context, watches).get, GET),
    )
    found: dict[str, Endpoint] = {}
    for operation in operations:
        limit = context.limits.of(operation.limited_as)
        refuse = rate_limited(context, operation.kind)
        handlers = dict.fromkeys(operation.methods, operation.handler)
        for prefix in operation.prefixes or _prefixes(context):
            for suffix in operation.suffixes:
                spoken = spoken_at(prefix, suffix, snake_default=context.settings.snake_default)
                if operation.spoken is not None and prefix == ROOT:
                    spoken = operation.spoken
                found[f"{prefix}/api/{operation.path}{suffix}"] = Endpoint(
                    operation.name, operation.kind, handlers, spoken, limit, refuse
                )
    return found


def socket_endpoints(context: HandlerContext, watches: Watches, sessions: Sessions) -> dict[str, SocketEndpoint]:
    """The endpoints of WebSockets, by path (``java-client-and-push.md`` 1).

    Java 2.0 asks below ``/artemis/websocket``, 2.0.2 below ``/websocket``, 1.x below ``/ws`` or its servlet context.
    """
    messages = ChangeMessages(context, sessions)
    java = {
        "registry/heartbeat": SocketEndpoint("java-heartbeat", "register", HeartbeatSocket(context, sessions)),
        "discovery/instance-change": SocketEndpoint(
            "java-changes", "read", ServiceChanges(context, sessions, messages)
        ),
        "discovery/all-instance-change": SocketEndpoint(
            "java-all-changes", "read", AllChanges(context, sessions, messages)
        ),
    }
    watch = WatchSocket(context, watches)
    found = {"/ws": SocketEndpoint("rust", "read", RustSocket(context, sessions))}
    for prefix in _prefixes(context):
        for path, endpoint in java.items():
            found[f"{prefix}/websocket/{path}"] = found[f"{prefix}/ws/{path}"] = endpoint
        spoken = spoken_at(prefix, BARE, snake_default=context.settings.snake_default)
        found[f"{prefix}/api/watch"] = SocketEndpoint("watch", "read", watch.handler(spoken))
    return found


def _prefixes(context: HandlerContext) -> tuple[str, ...]:
    return (ARTEMIS, *context.settings.contexts, ROOT)


def spoken_at(prefix: str, suffix: str, *, snake_default: bool) -> Spoken:
    """The dialects of a path (``java-client-and-push.md`` 1 and 11).

    Java clients end every path in ``.json``. Clients of the Rust server that write camelCase never do.
    """
    if prefix != ROOT:
        return Spoken(unhinted=JAVA, camel=JAVA)
    camel = JAVA if suffix else RUST
    return Spoken(unhinted=SNAKE if snake_default else camel, camel=camel)


def _earlier(context: HandlerContext) -> Iterator[_Operation]:
    """What applications ask, as of the earlier servers."""
    writes, lookups = RegistryRoutes(context, Places(context)), DiscoveryRoutes(context)
    yield _Operation("registry/register", "register", "register", writes.register, limited_as="register")
    yield _Operation("registry/heartbeat", "heartbeat", "heartbeat", writes.heartbeat, limited_as="heartbeat")
    yield _Operation("registry/unregister", "unregister", "unregister", writes.unregister, limited_as="unregister")
    yield _Operation("discovery/lookup", "lookup", "lookup", lookups.lookup)
    yield _Operation("discovery/service", "service", "service", lookups.service, BOTH)
    yield _Operation("discovery/services", "services", "services", lookups.services, BOTH)
    yield _Operation("discovery/services-delta", "delta", "delta", lookups.delta)
    for name in ("up-registry-nodes", "up-discovery-nodes"):
        yield _Operation(f"cluster/{name}", "nodes", "nodes", partial(up_nodes, context), BOTH, name)


def _status(routes: StatusRoutes) -> Iterator[_Operation]:
    # The earlier Rust server had this plane in camelCase only.
    spoken = Spoken(unhinted=RUST, camel=RUST)
    handlers: tuple[tuple[str, Kind, Handler, str | None], ...] = (
        ("node", "node-status", routes.node, None),
        ("cluster", "cluster-status", routes.cluster, "get-cluster"),
        ("leases", "leases", routes.leases, "get-leases"),
        ("legacy-leases", "leases", partial(routes.leases, legacy=True), "get-legacy-leases"),
        ("config", "config", routes.config, "get-config"),
        ("deployment", "deployment", routes.deployment, "get-deployment"),
    )
    for name, kind, handler, limited_as in handlers:
        yield _Operation(f"status/{name}", "status", kind, handler, BOTH, limited_as, spoken=spoken)
    for path in ("status/websocket/connection", "status/message/connections"):  # 2.x and 1.x
        yield _Operation(path, "status", "cluster-status", routes.connections, GET, suffixes=(JSON,))


def _replication(context: HandlerContext) -> Iterator[_Operation]:
    for prefixes in (_prefixes(context)[:-1], (ROOT,)):
        routes = ReplicationRoutes(context, marked=prefixes == (ROOT,))
        writes = RegistryRoutes(context, Places(context, zones=False))
        rows: tuple[tuple[Kind, str, Handler, tuple[str, ...], str], ...] = (
            ("register", "register", routes.write(writes.register), POST, "register"),
            ("heartbeat", "heartbeat", routes.write(writes.heartbeat), POST, "heartbeat"),
            ("unregister", "unregister", routes.write(writes.unregister), POST, "unregister"),
            ("lookup", "services", routes.services, BOTH, "get-services"),
        )
        for kind, path, handler, methods, limited_as in rows:
            yield _Operation(
                f"replication/registry/{path}",
                f"replication-{path}",
                kind,
                handler,
                methods,
                f"replication-{limited_as}",
                (JSON,),
                prefixes,
            )


def _management(routes: ManagementRoutes) -> Iterator[_Operation]:
    for path, kind, handler, get, limited_as, dialect in routes.served():
        name, methods, spoken = f"management-{path.rpartition('/')[2]}", BOTH if get else POST, Spoken(dialect, dialect)
        yield _Operation(f"management/{path}", name, kind, handler, methods, limited_as, (JSON,), spoken=spoken)


def _new(context: HandlerContext, status: StatusRoutes, cluster: str) -> Iterator[_Operation]:
    """What the earlier servers did not have, most of it for operators."""
    traffic, listing = TrafficRoutes(context), ListingRoutes(context)
    tokens = TokenRoutes(context)
    rows: tuple[tuple[str, str, Kind, Handler, tuple[str, ...]], ...] = (
        ("pull-out", "pull-out", "operate", traffic.pull_out, POST),
        ("bring-back", "bring-back", "operate", traffic.bring_back, POST),
        ("release", "release", "operate", traffic.release, POST),
        ("history", "history", "history", partial(history, context), GET),
        ("why", "why", "history", partial(why, context), GET),
        ("services", "list-services", "history", listing.services, GET),
        ("instances", "list-instances", "history", listing.instances, GET),
        ("traffic", "traffic", "history", traffic.traffic, GET),
        ("members/change", "change-members", "change-members", partial(change_members, context), POST),
        ("snapshot", "snapshot", "snapshot", BackupRoute(context, cluster).get, GET),
        ("status/listeners", "status", "cluster-status", partial(listeners, context), GET),
        ("status/report", "status", "cluster-status", status.report, GET),
        ("status/debug", "status", "debug", status.debug, GET),
        ("status/reload", "reload", "reload", status.reload, POST),
        ("tokens", "tokens", "tokens", tokens.tokens, GET),
        ("tokens/create", "create-token", "tokens", tokens.create, POST),
        ("tokens/delete", "delete-token", "tokens", tokens.delete, POST),
    )
    for path, name, kind, handler, methods in rows:
        yield _Operation(
            path, name, kind, handler, methods, "manage" if kind == "operate" else None, (BARE,), spoken=NEW
        )


def _views(context: HandlerContext, views: Views) -> Iterator[_Operation]:
    for view in LISTS:
        name, handler = view.name, partial(serve_list, context, views, view)
        yield _Operation(f"discovery/{name}", name, "services", handler, GET, suffixes=(BARE,))
    yield _Operation(
        "cluster/prometheus", "prometheus", "nodes", partial(serve_members, context), GET, suffixes=(BARE,)
    )


Row = tuple[str, str, str, Kind, Handler]
"""Of a path that belongs to another program: method, path, name, kind, handler."""


def open_paths(context: HandlerContext, views: Views) -> OpenPaths:
    """The endpoints whose paths belong to other programs. Most have variable parts."""
    envoy = partial(serve_envoy, context, views)
    return OpenPaths(
        (
            *_foreign(context, ("/eureka", "/eureka/v2"), _eureka(EurekaRoutes(context, views))),
            *_foreign(context, ("/v3",), (("POST", "discovery:endpoints", "envoy", "services", envoy),)),
            *_foreign(context, ("/v1",), _consul(context, views)),
        )
    )


def _foreign(
    context: HandlerContext, prefixes: Iterable[str], rows: Sequence[Row]
) -> Iterator[tuple[str, str, Endpoint]]:
    of_path: defaultdict[str, dict[str, Handler]] = defaultdict(dict)
    for method, path, _, _, handler in rows:
        of_path[path][method] = handler
    for method, path, name, kind, _ in rows:
        limit = context.limits.of("register" if kind == "operate" else kind)
        names_service = path.startswith("apps/{app}")
        spoken = Spoken(JAVA, JAVA)
        endpoint = Endpoint(name, kind, of_path[path], spoken, limit, refuse_limited, False, names_service)
        for prefix in prefixes:
            yield method, f"{prefix}/{path}", endpoint


def _eureka(routes: EurekaRoutes) -> Sequence[Row]:
    return (
        ("GET", "apps", "eureka-apps", "services", routes.applications),
        ("GET", "apps/delta", "eureka-delta", "delta", routes.changed),
        ("GET", "apps/{app}", "eureka-app", "service", routes.application),
        ("POST", "apps/{app}", "eureka-register", "register", routes.register),
        ("GET", "apps/{app}/{id}", "eureka-instance", "service", routes.instance),
        ("PUT", "apps/{app}/{id}", "eureka-renew", "heartbeat", routes.renew),
        ("DELETE", "apps/{app}/{id}", "eureka-unregister", "unregister", routes.unregister),
        ("PUT", "apps/{app}/{id}/status", "eureka-status", "operate", routes.override_status),
        ("DELETE", "apps/{app}/{id}/status", "eureka-status", "operate", routes.remove_override),
        ("PUT", "apps/{app}/{id}/metadata", "eureka-metadata", "register", routes.put_metadata),
        ("GET", "instances/{id}", "eureka-instance", "service", routes.instance),
        ("GET", "vips/{vip}", "eureka-vip", "services", routes.by_vip),
        ("GET", "svips/{vip}", "eureka-vip", "services", routes.by_secure_vip),
    )


def _consul(context: HandlerContext, views: Views) -> Sequence[Row]:
    routes, agent = ConsulRoutes(context, views), AgentRoutes(context)
    rows: Sequence[Row] = (
        ("GET", "catalog/services", "consul", "services", routes.catalog_services),
        ("GET", "catalog/service/{name}", "consul", "services", routes.catalog_service),
        ("GET", "catalog/nodes", "consul", "services", routes.catalog_nodes),
        ("GET", "catalog/datacenters", "consul", "services", routes.datacenters),
        ("GET", "health/service/{name}", "consul", "services", routes.health_service),
        ("GET", "health/checks/{name}", "consul", "services", routes.health_checks),
        ("GET", "health/state/{state}", "consul", "services", routes.health_state),
        ("GET", "agent/self", "consul", "services", routes.agent),
        ("GET", "status/leader", "consul", "services", routes.leader),
        ("GET", "status/peers", "consul", "services", routes.peers),
        ("GET", "kv/{rest}", "consul", "services", routes.key),
        ("PUT", "agent/service/register", "consul-register", "register", agent.register),
        ("PUT", "agent/service/deregister/{id}", "consul-unregister", "unregister", agent.deregister),
        ("PUT", "agent/service/maintenance/{id}", "consul-operate", "operate", agent.maintain),
        ("PUT", "agent/check/{state}/{id}", "consul-heartbeat", "heartbeat", agent.report),
    )
    return rows if context.settings.consul else [(*row[:4], _consul_is_off) for row in rows]


async def _consul_is_off(request: Request) -> Answer:
    raise HttpFault(HTTPStatus.NOT_FOUND, f"{request.scope['path']}: is for clients of Consul; set consul = true")


async def refuse_limited(request: Request) -> Answer:
    """The handler that replaces others beyond their rate limit, for clients that go by the HTTP status."""
    raise HttpFault(HTTPStatus.TOO_MANY_REQUESTS, LIMITED)


def rate_limited(context: HandlerContext, kind: Kind) -> Handler:
    """The handler that replaces others beyond their rate limit. Raises ``Refusal``, in the spelling of the request."""

    async def refuse(request: Request) -> Answer:
        if RIGHTS[kind] == "register":
            await context.written(request)
        elif kind not in ("operate", "management"):  # these answer in one spelling
            await context.place(request)
        raise Refusal("rate-limited", LIMITED)

    return refuse
