"""The Starlette application of a node, and the fast path in front of its middleware and router.

Lookups, heartbeats and registrations are nearly all requests, and the middleware and router would up to double their
cost. The stack frames of the middleware and router would also stay in memory for as long as a WebSocket is open. The
fast path finds these routes in a dictionary, or in a short list if their path has parameters, and serves them as the
router would. It takes only requests that no middleware would touch, so switching it off changes nothing but speed and
memory.
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import Awaitable, Callable, Iterable, Sequence
from http import HTTPStatus
from itertools import takewhile
from operator import methodcaller
from typing import NamedTuple, NoReturn

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.middleware.exceptions import ExceptionMiddleware
from starlette.requests import HTTPConnection
from starlette.routing import BaseRoute
from starlette.types import Receive, Scope, Send

from artemis.api.config.settings import HttpSettings
from artemis.api.http.dispatch import Dispatcher
from artemis.api.http.errors import not_found
from artemis.api.http.middleware import NormalizePathMiddleware, OriginMiddleware, ProbePortMiddleware, normalized_path
from artemis.api.http.origins import OriginPolicy
from artemis.api.http.requests import HeaderSummary
from artemis.api.http.routing import ApiRoute, DeclaredRoute, ProtectedRoute, SocketRoute, route_tree, walk
from artemis.api.http.sockets import OpenSockets
from artemis.api.load.limits import LimitReached, ResourceLimits
from artemis.api.load.queue import Kind

_PERCENT = ord("%")
"""An integer, because ``b"%" in data`` is slower: CPython first tries the operand as an integer, which raises and
clears a ``TypeError``.
"""
_KEY_CHARACTERS = len("/v1/kv/")
"""How many leading characters of a path are used to look up fast routes: the length of their shortest prefix."""


class _FastPattern(NamedTuple):
    """A fast route with path parameters."""

    prefix: str
    """The route's full path up to the first parameter."""
    excluded: tuple[str, ...]
    """Prefixes of other routes that extend ``prefix``. Paths under them go to the router, whatever the method."""
    start: int
    """Offset in the request path at which the route's own pattern begins, after the paths of its mounts."""
    route: ApiRoute


def _methods(route: ApiRoute | SocketRoute) -> Iterable[str]:
    if isinstance(route, ApiRoute):
        return route.methods
    return ("GET",)  # the WebSocket handshake


def _fast_patterns(declared: Sequence[tuple[str, DeclaredRoute]]) -> dict[tuple[str, str], list[_FastPattern]]:
    """The fast routes with path parameters, by method and by the start of their path."""
    prefixes = sorted({path.partition("{")[0] for path, _ in declared})
    patterns: dict[tuple[str, str], list[_FastPattern]] = {}
    for path, route in declared:
        if isinstance(route, ApiRoute) and route.fast and "{" in path:
            prefix = path.partition("{")[0]
            # In sorted order, the extensions of a prefix follow it directly.
            excluded = tuple(takewhile(methodcaller("startswith", prefix), prefixes[bisect(prefixes, prefix) :]))
            pattern = _FastPattern(prefix, excluded, len(path) - len(route.path_format), route)
            for method in route.methods:
                patterns.setdefault((method, prefix[:_KEY_CHARACTERS]), []).append(pattern)
    return patterns


class Application(Starlette):
    """Serves the routes of all protocols. Raises ``TypeError`` if one of them declares no operation."""

    def __init__(
        self,
        routes: Iterable[BaseRoute],
        probes: Sequence[ProtectedRoute],
        settings: HttpSettings,
        *,
        dispatcher: Dispatcher,
        sockets: OpenSockets,
        origins: OriginPolicy,
        resources: ResourceLimits,
    ) -> None:
        self._probe_port = None if settings.probe_listen is None else settings.probe_listen.port
        handlers = {HTTPException: dispatcher.handle_error, LimitReached: dispatcher.handle_error}
        # Starlette applies exception handlers inside all middleware. An extra ``ExceptionMiddleware`` therefore handles
        # the errors that our middleware raises. Arguments go by keyword for older versions of Starlette, with which
        # ``artemis.client.testing`` has to work.
        middleware = [Middleware(NormalizePathMiddleware), Middleware(ExceptionMiddleware, handlers=handlers)]
        if self._probe_port is not None:
            by_path = {route.path: route for route in probes}
            middleware.append(Middleware(ProbePortMiddleware, port=self._probe_port, probes=by_path, policy=origins))
        middleware.append(Middleware(OriginMiddleware, policy=origins))
        tree = route_tree((*probes, *routes), self._not_found)
        super().__init__(routes=tree, middleware=middleware, exception_handlers=handlers)
        self.router.redirect_slashes = False
        self.router.default = self._not_found
        self._dispatcher = self.state.dispatcher = dispatcher
        self._sockets = self.state.sockets = sockets
        self.resources = resources
        self.on_reload: list[Callable[[HttpSettings], None]] = [origins.use]
        self.on_drain: list[Callable[[], None]] = []
        self.before_request: Callable[[], Awaitable[None] | None] | None = None
        """Hook that may return an awaitable to delay a request.

        A worker process uses it to let its replica catch up.
        """
        self.pending_jwt: Callable[[Scope], Awaitable[object] | None] = lambda _scope: None
        """Hook that returns an awaitable if a request's JWT cannot be verified yet, e.g. until keys are fetched."""

        declared = list(walk(tree))
        self.api_routes = {path: route for path, route in declared if isinstance(route, ApiRoute) and "{" not in path}
        """The API routes without path parameters, by their full path."""
        self._fast_routes = {
            path: route for path, route in self.api_routes.items() if route.fast and settings.fast_path
        }
        self._fast_patterns = _fast_patterns(declared) if settings.fast_path else {}
        self._socket_routes = {path: route for path, route in declared if isinstance(route, SocketRoute)}
        self._fast_sockets = self._socket_routes if settings.fast_path else {}
        self._kinds: dict[tuple[str, str], Kind] = {}
        """The scheduling class of each route without path parameters, by method and path."""
        self._renewing_routes: dict[str, list[tuple[str, ApiRoute | SocketRoute]]] = {}
        """Heartbeat and registration routes with path parameters, by method, each with its mount prefix."""
        for path, route in declared:
            if isinstance(route, ProtectedRoute):
                continue
            kind = route.operation.kind
            for method in _methods(route):
                if "{" not in path:
                    self._kinds[method, path] = kind
                elif kind != "request":
                    self._renewing_routes.setdefault(method, []).append((path.removesuffix(route.path_format), route))
        sockets.open |= {route.operation.name: 0 for route in self._socket_routes.values()}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            await self.router(scope, receive, send)  # our middleware handles only requests and WebSockets
            return
        if self.before_request is not None and (waiting := self.before_request()) is not None:
            await waiting
        if (verifying := self.pending_jwt(scope)) is not None:
            await verifying
            if self.before_request is not None and (waiting := self.before_request()) is not None:
                await waiting  # catch up again: another process has committed the new signing keys
        route = self._fast_routes.get(scope["path"]) or self._fast_route_with_parameters(scope)
        if route is not None and scope.get("method") in route.methods:
            request = route.new_request(scope, receive, self.resources)
            if not request.summary.is_from_browser and self._needs_no_middleware(scope):
                await self._dispatcher.serve(route, request, send)
                return
        socket = self._fast_sockets.get(scope["path"]) if scope["type"] == "websocket" else None
        if socket is None or HeaderSummary(scope["headers"]).is_from_browser or not self._needs_no_middleware(scope):
            await super().__call__(scope, receive, send)
            return
        try:
            await self._sockets.serve(socket.endpoint, socket.operation, scope, receive, send)
        except (HTTPException, LimitReached) as exc:
            rejection = await self._dispatcher.handle_error(HTTPConnection(scope), exc)
            await rejection(scope, receive, send)

    def _fast_route_with_parameters(self, scope: Scope) -> ApiRoute | None:
        """Find a fast route with path parameters, and put them into the scope."""
        path = scope["path"]
        patterns = self._fast_patterns.get((scope.get("method", ""), path[:_KEY_CHARACTERS]), ())
        for prefix, excluded, start, route in patterns:
            if not path.startswith(prefix) or path.startswith(excluded) or "//" in path:
                continue
            if match := route.path_regex.match(path[start:]):
                scope["path_params"] = match.groupdict()
                return route
        return None

    def _needs_no_middleware(self, scope: Scope) -> bool:
        """Whether a request that is not from a browser may skip the middleware."""
        if _PERCENT in scope.get("raw_path", b""):
            return False
        return self._probe_port is None or scope["server"][1] != self._probe_port

    async def _not_found(self, scope: Scope, _receive: Receive, _send: Send) -> NoReturn:
        path = scope["path"]
        if scope["type"] == "websocket":
            raise HTTPException(HTTPStatus.NOT_FOUND, f"{path}: no WebSocket at this path")
        if path in self._socket_routes:
            headers = {"upgrade": "websocket", "connection": "upgrade"}
            raise HTTPException(
                HTTPStatus.UPGRADE_REQUIRED, f"{path}: is a WebSocket; send Upgrade: websocket", headers
            )
        raise not_found(path)

    def has_socket(self, path: str) -> bool:
        """Whether a WebSocket is served at ``path``, which is given as it was sent."""
        return normalized_path(path) in self._socket_routes

    def kind_of(self, method: str, path: str) -> Kind:
        """The work queue's scheduling class for a request, or for the WebSocket that the request opens."""
        if (kind := self._kinds.get((method, path))) is not None:
            return kind
        if (normalized := normalized_path(path)) != path:
            return self.kind_of(method, normalized)
        for prefix, route in self._renewing_routes.get(method, ()):
            if path.startswith(prefix) and route.path_regex.match(path[len(prefix) :]):
                return route.operation.kind
        return "request"

    def use(self, settings: HttpSettings) -> None:
        """Apply reloaded settings. Only those that decide who may use the API take effect without a restart."""
        for apply in self.on_reload:
            apply(settings)

    def drain(self) -> None:
        """Complete long polls and end streams now, because the server is about to close."""
        for drain in self.on_drain:
            drain()
