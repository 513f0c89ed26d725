"""The ASGI application of one node.

Requests find their handler in one dictionary, without middleware: routing must not cost more than the work. Probes and
the API document, which are not in the dictionary, are routes of Starlette.

An unexpected exception is answered with HTTP 500 and raised again, so that the server logs it.
"""

from __future__ import annotations

import re
from asyncio import get_running_loop, sleep
from collections.abc import Callable, Iterator, Mapping, Sequence
from http import HTTPStatus
from time import perf_counter

from msgspec.structs import replace
from prometheus_client import CollectorRegistry, Gauge
from prometheus_client.process_collector import ProcessCollector
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from artemis.access import Right
from artemis.api.config.settings import HttpSettings
from artemis.api.console.site import ROOT as CONSOLE
from artemis.api.console.site import Site
from artemis.api.http.answers import NOT_APPLIED, OUTCOME, UNKNOWN, Heads, Refusal, fault_body, head_bytes
from artemis.api.http.compression import COMPRESSED_BYTES_MIN, GZIP_HEADERS, Compressor, accepts_gzip
from artemis.api.http.context import HandlerContext
from artemis.api.http.endpoints import Endpoint, OpenPaths, http_endpoints, open_paths, socket_endpoints
from artemis.api.http.faults import ClientGone, Headers, HttpFault, WrongShape
from artemis.api.http.openapi.document import openapi_routes
from artemis.api.http.origins import Browsers
from artemis.api.http.requests import REQUEST_ID, Request
from artemis.api.http.sockets import Sockets
from artemis.api.metrics import HttpMetrics, Scraped, of_node
from artemis.api.protocols.artemis.dialects import WRITES
from artemis.api.protocols.artemis.push.sessions import Sessions
from artemis.api.protocols.artemis.status.deployment import Deployment, of_http_settings
from artemis.api.protocols.artemis.status.probes import operation_routes
from artemis.api.protocols.artemis.watch.shared import Watches
from artemis.api.protocols.common.targets import LeftOut
from artemis.api.protocols.common.views import Views
from artemis.api.server.http_cycle import ANSWER
from artemis.api.service.auth import Door
from artemis.api.service.filters import DiscoveryFilters, Filter
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.errors import ArtemisError

PREFLIGHT_AGE_S = 3600
OTHER_RIGHTS: Mapping[str, Right | None] = {
    "/health": None,
    "/livez": None,
    "/readyz": None,
    "/metrics": "read",
    "/openapi.json": None,
    "/openapi.html": None,
}
"""The rights that paths outside the table of endpoints need. One that is missing keeps a node from starting."""
BRIEF_OPERATIONS = ("lookup", "service", "heartbeat", "register")
"""Nearly all requests. They run without a task, so their handlers cannot use ``asyncio.timeout``."""

_SLASHES = re.compile("//+")


def create_app(
    node: ReplicatedRegistry,
    settings: HttpSettings,
    *,
    now_ms: Callable[[], int],
    metrics: CollectorRegistry | None = None,
    deployment: Deployment | None = None,
    left_out: LeftOut | None = None,
    filters: Mapping[str, Filter] | None = None,
    door: Door | None = None,
    requests: HttpMetrics | None = None,
) -> Application:
    """Create the application for ``node``.

    ``now_ms``: the wall clock in milliseconds, used only to date what is shown to people. ``metrics``: the registry for
    collectors; the process may add its own. ``deployment``: settings and place of the node, for the status plane.
    ``left_out``: what other views of this node cannot show, for the metrics. ``filters``: functions that leave
    instances out of look-ups, by name. ``door``: by default, without a token of this node and an audit log.
    ``requests``: where they are counted.
    """
    metrics = metrics or CollectorRegistry()
    deployment = deployment or of_http_settings(node.status().node_id, settings)
    context = HandlerContext(node, settings, now_ms, DiscoveryFilters(filters).kept if filters else None, door)
    watches = Watches(context)
    sessions = Sessions(node, settings.push)
    sockets = Sockets(
        socket_endpoints(context, watches, sessions),
        context.budgets,
        settings.sockets_max,
        context.door.admit,
    )
    views = Views(context, left_out or LeftOut())
    endpoints = http_endpoints(context, watches, sockets, deployment, views)
    metrics.register(Scraped(of_node, context, sessions, watches, sockets, views))
    ProcessCollector(registry=metrics)
    text = "What other machines can do because of the settings; /readyz?verbose names it."
    Gauge("artemis_weaknesses", text, registry=metrics).set_function(lambda: len(deployment.weaknesses))
    foreign = open_paths(context, views)
    return Application(context, endpoints, foreign, sockets, metrics, deployment, requests or HttpMetrics())


class Application:
    """Routes requests and WebSockets to their endpoints."""

    def __init__(
        self,
        context: HandlerContext,
        endpoints: Mapping[str, Endpoint],
        foreign: OpenPaths,
        sockets: Sockets,
        metrics: CollectorRegistry,
        deployment: Deployment,
        requests: HttpMetrics,
    ) -> None:
        self.endpoints = endpoints
        self.brief_paths = frozenset(path for path, each in endpoints.items() if each.operation in BRIEF_OPERATIONS)
        self.open_paths = foreign
        self.sockets = sockets
        self._context = context
        self._heads = Heads(context.node)
        node = context.node
        self._browsers = Browsers(context.settings, lambda: (each.url for each in node.registry.members.values()))
        self._feed = context.feed
        self.budgets = context.budgets
        self._compressor = Compressor()
        self._metrics = requests
        metrics.register(self._metrics)
        self._console = Site(self, context, sockets.budget) if context.settings.console else None
        self.door = context.door
        self._audit = context.door.audit
        probes = operation_routes(context.node, metrics, context.settings.request_timeout_ms, deployment)
        listen = context.settings.probe_listen
        self._probe_port = None if listen is None else listen.port
        self._probes = {route.path for route in probes}
        self._others = {route.path: route for route in (*probes, *openapi_routes())}
        self.other_rights = {path: OTHER_RIGHTS[path] for path in self._others}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if "//" in scope["path"] or b"%" in scope.get("raw_path", b""):
            scope = {**scope, "path": compared_path(scope["path"], scope.get("raw_path"))}
        try:
            shared = self._browsers.admit(scope["headers"])
            if self._probe_port is not None and scope["server"][1] == self._probe_port:
                await self._probe(scope)(scope, receive, send)
                return
            if scope["type"] == "websocket":
                await self.sockets.serve(scope, receive, send)
                return
            if shared:
                send = _sending_also(shared, send)
            endpoint = self.endpoints.get(scope["path"])
            names: tuple[str, ...] = ()
            if endpoint is None:
                endpoint, names = self.open_paths.find(scope["method"], scope["path"]) or (None, ())
            if scope["method"] == "OPTIONS":
                await _respond(send, HTTPStatus.OK, _preflight(scope), b"")
            elif endpoint is None:
                await self._other(scope)(scope, receive, send)
            else:
                await self._serve(endpoint, names, scope, receive, send)
        except HttpFault as fault:
            await self._refuse(scope, send, fault)

    def _probe(self, scope: Scope) -> ASGIApp:
        """What serves a request to ``probe_listen``, where nobody needs a right. Raises ``HttpFault``."""
        if scope["type"] == "http" and scope["path"] in self._probes:
            return self._route(scope["method"], scope["path"])
        text = f"{scope['path']}: not found; this port has {', '.join(sorted(self._probes))} only"
        raise HttpFault(HTTPStatus.NOT_FOUND, text)

    def _other(self, scope: Scope) -> ASGIApp:
        """What serves a path outside the table of endpoints. Raises ``HttpFault``."""
        path, method = scope["path"], scope["method"]
        if self._console is not None and (path.startswith(CONSOLE) or (method == "GET" and path in ("/", "/ui"))):
            return self._console  # it asks this application, which checks the rights
        if path in self.sockets.endpoints:
            headers = [(b"upgrade", b"websocket"), (b"connection", b"upgrade")]
            text = f"{path}: is a WebSocket; send Upgrade: websocket"
            raise HttpFault(HTTPStatus.UPGRADE_REQUIRED, text, headers=headers)
        if path not in self._others:
            raise HttpFault(HTTPStatus.NOT_FOUND, f"{path}: not found; the API is under /artemis/api/ and /api/")
        self.door.admit(scope, self.other_rights[path])
        return self._route(method, path)

    def _route(self, method: str, path: str) -> ASGIApp:
        route = self._others[path]
        if method not in (allowed := sorted(route.methods or ())):
            headers = [(b"allow", ", ".join(allowed).encode())]
            raise HttpFault(HTTPStatus.METHOD_NOT_ALLOWED, f"{method} {path}: method not allowed", headers=headers)
        return route.handle

    def use(self, settings: HttpSettings) -> None:
        """Take over the settings of who may use the API. The others need a restart."""
        self.door.use(settings.access)
        self._browsers.use(settings)

    def has_socket(self, path: str) -> bool:
        """True if a WebSocket is served at ``path``, which is as it was sent."""
        return compared_path(path) in self.sockets.endpoints

    def drain(self) -> None:
        """Answer long polls and end streams now, because the server is about to close."""
        self._feed.drain()
        if self._console is not None:
            self._console.live.end()

    async def _serve(
        self, endpoint: Endpoint, names: tuple[str, ...], scope: Scope, receive: Receive, send: Send
    ) -> None:
        started, is_write = perf_counter(), endpoint.kind in WRITES
        outcome = "internal-error"
        request: Request | None = None
        revision: int | None = None
        said: Sequence[tuple[bytes, bytes]] = UNKNOWN
        try:
            self.door.admit(scope, endpoint.right)
            if endpoint.names_service and endpoint.right == "register":
                self.door.admit_to(scope, names[0])
            handler = endpoint.handlers.get(scope["method"])
            if handler is None:
                if scope["method"] != "HEAD" or "GET" not in endpoint.handlers:
                    raise _wrong_method(scope["method"], endpoint)
                # The server omits the body: its own scope still says HEAD.
                scope, handler = {**scope, "method": "GET"}, endpoint.handlers["GET"]
            request = Request(scope, receive, endpoint.spoken, self.budgets, names)
            if endpoint.json_only:
                request.check_accept()
            if self._audit is not None and endpoint.is_audited:
                self._audit.check()
            limit = endpoint.limit
            admitted = limit is None or limit.admits(get_running_loop().time(), self.budgets.client_of(scope))
            try:
                answer = await (handler(request) if admitted else endpoint.refuse(request))
            except (ArtemisError, Refusal) as exc:
                answer = self._context.refused(request, endpoint.kind, exc)
            outcome, revision, said = answer.outcome, answer.revision, answer.headers
            if (
                b"accept-encoding" in request.headers
                and answer.size >= COMPRESSED_BYTES_MIN
                and accepts_gzip(request.headers[b"accept-encoding"])
                and GZIP_HEADERS[0] not in answer.headers
            ):
                packed = await self._compressor.compressed(answer.body, *answer.rest)
                answer = replace(answer, body=packed, rest=(), headers=(*answer.headers, *GZIP_HEADERS))
            if answer.stream is not None:
                await _send_stream(send, answer.http_status, self._heads.of(answer), answer.stream)
            elif ANSWER in scope.get("extensions", ()):
                head = self._heads.bytes_of(answer)
                body, rest = answer.body, answer.rest
                await send({"type": ANSWER, "status": answer.http_status, "head": head, "body": body, "rest": rest})
            else:
                body = b"".join((answer.body, *answer.rest))
                await _respond(send, answer.http_status, self._heads.of(answer), body)
        except HttpFault as fault:
            # Any other name for it would outlive this block, and with it the traceback, this frame and the body of the
            # request: a cycle of megabytes until the next full garbage collection.
            if isinstance(fault, WrongShape) and endpoint.spoken.unhinted.strict:
                fault = fault.for_strict()
            outcome, said = f"http-{fault.status.value}", NOT_APPLIED + fault.headers
            await self._refuse(scope, send, fault, NOT_APPLIED if is_write else [])
        except ClientGone:
            outcome = "client-gone"
        except Exception:
            if outcome == "internal-error":
                unforeseen = HttpFault(HTTPStatus.INTERNAL_SERVER_ERROR, "internal error; see the log of the node")
                await self._refuse(scope, send, unforeseen, UNKNOWN if is_write else [])
            raise
        finally:
            self._metrics.observe(endpoint.operation, outcome, perf_counter() - started)
            if self._audit is not None and endpoint.is_audited and request is not None:
                self._audit.write(endpoint.operation, outcome, _described(request, revision, said))

    async def _refuse(self, scope: Scope, send: Send, fault: HttpFault, said: Headers = NOT_APPLIED) -> None:
        """Answer a request or a WebSocket handshake with an error. ``said``: further headers, for requests."""
        body = fault_body(fault, scope["path"], self._context.now_ms())
        if scope["type"] == "http":
            await _respond(send, fault.status, self._heads.of_fault(body, fault.headers + said), body)
            return
        headers = [*self._heads.of_fault(body, fault.headers), (b"connection", b"close")]
        start = {"type": "websocket.http.response.start", "status": fault.status.value, "headers": headers}
        await send(start)
        await send({"type": "websocket.http.response.body", "body": body})


def compared_path(path: str, raw: bytes | None = None) -> str:
    """The path by which an endpoint is found. ``raw``: as it was sent.

    Several slashes count as one, as in the earlier Java servers. Escapes stay: no path of ours needs one, and
    ``/api%2Freplication`` would pass a proxy that refuses ``/api/replication``. For the same reason the paths below
    ``replication`` have one spelling only.
    """
    if raw is not None and b"%" in raw:
        path = raw.decode("latin-1")
    return path if "/replication/" in path else _SLASHES.sub("/", path)


def _described(request: Request, revision: int | None, said: Sequence[tuple[bytes, bytes]]) -> dict[str, object]:
    """What the audit log says of a change, besides its outcome."""
    caller, request_id = request.caller, request.headers.get(REQUEST_ID)
    return {
        "token": None if caller is None or caller.token is None else caller.token.id,
        "address": request.address,
        "request_id": None if request_id is None else request_id.decode("latin-1"),
        "revision": revision,
        "applied": dict(said).get(OUTCOME, b"applied").decode(),
        **request.about(),
    }


def _wrong_method(method: str, endpoint: Endpoint) -> HttpFault:
    head = ("HEAD",) if "GET" in endpoint.handlers else ()
    allowed = ", ".join((*sorted((*endpoint.handlers, *head)), "OPTIONS"))
    return HttpFault(
        HTTPStatus.METHOD_NOT_ALLOWED,
        f"method: must be one of {allowed}, not {method}",
        headers=[(b"allow", allowed.encode())],
    )


def _preflight(scope: Scope) -> Headers:
    """Headers that allow the request a browser asks about (``java-http.md`` 1.3). Its origin was checked before."""
    asked = dict(scope["headers"])
    headers: Headers = [(b"access-control-max-age", b"%d" % PREFLIGHT_AGE_S), (b"content-length", b"0")]
    for question, answer in (
        (b"access-control-request-method", b"access-control-allow-methods"),
        (b"access-control-request-headers", b"access-control-allow-headers"),
    ):
        if question in asked:
            headers.append((answer, asked[question]))
    return headers


def _sending_also(headers: Headers, send: Send) -> Send:
    """``send`` with further headers in the answer."""

    async def sending(message: Message) -> None:
        if message["type"] == "http.response.start":
            message = {**message, "headers": [*message["headers"], *headers]}
        elif message["type"] == ANSWER:
            message = {**message, "head": message["head"] + head_bytes(headers)}
        await send(message)

    return sending


async def _send_stream(send: Send, status: int, headers: Headers, pieces: Iterator[bytes]) -> None:
    await send({"type": "http.response.start", "status": status, "headers": headers})
    # To the end, also if the client is gone: to drop what the last pieces are made of at once could take 0.1 s.
    for piece in pieces:
        await send({"type": "http.response.body", "body": piece, "more_body": True})
        await sleep(0)
    await send({"type": "http.response.body", "body": b""})


async def _respond(send: Send, status: int, headers: Headers, body: bytes) -> None:
    await send({"type": "http.response.start", "status": int(status), "headers": headers})
    await send({"type": "http.response.body", "body": body})
