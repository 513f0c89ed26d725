"""Starlette routes that are each bound to an ``Operation``, and the tree of mounts that routes to them.

``ApiRoute`` is for the JSON APIs, ``SocketRoute`` for WebSockets, and ``ProtectedRoute`` for any other Starlette
endpoint. ``route_tree`` rejects every other kind of route, so none can be served without a decision about access.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from http import HTTPStatus
from typing import Any, NoReturn

from starlette.exceptions import HTTPException
from starlette.routing import BaseRoute, Match, Mount, Route, Router, WebSocketRoute
from starlette.types import ASGIApp, Receive, Scope, Send

from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse, Refusal
from artemis.api.http.sockets import SocketHandler
from artemis.api.load.limits import ResourceLimits
from artemis.api.service.access.rate_limits import LIMITED
from artemis.api.service.operations import Operation
from artemis.errors import ArtemisError

Handler = Callable[[Any], Awaitable[ApiResponse]]
"""Takes the request that its route creates: an ``ApiRequest``, or a subclass of it."""
RefusalHandler = Callable[[Any, Refusal | ArtemisError], ApiResponse]
UnauthenticatedHandler = Callable[[ApiRequest, HTTPException], ApiResponse | HTTPException]

GET, POST, PUT, DELETE = ("GET",), ("POST",), ("PUT",), ("DELETE",)
GET_OR_POST = ("GET", "POST")


class ProtectedRoute(Route):
    """A route to an ordinary Starlette endpoint. Only the permission of its operation applies."""

    def __init__(
        self,
        path: str,
        endpoint: Callable[..., Any],
        *,
        operation: Operation,
        methods: Collection[str] | None = None,
    ) -> None:
        super().__init__(path, endpoint, methods=methods)
        if operation.is_audited or operation.writes or operation.waits or operation.rate_limit is not None:
            raise TypeError(f"{path}: the operation {operation.name} has rules that only an ApiRoute applies")
        self.operation = operation

    async def handle(self, scope: Scope, receive: Receive, send: Send) -> None:
        scope["app"].state.dispatcher.authorize(scope, self.operation)
        await self.handle_authorized(scope, receive, send)

    async def handle_authorized(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve the request without checking its permission."""
        if self.methods and scope["method"] not in self.methods:
            text = f"{scope['method']} {scope['path']}: method not allowed"
            raise HTTPException(HTTPStatus.METHOD_NOT_ALLOWED, text, {"allow": ", ".join(sorted(self.methods))})
        await self.app(scope, receive, send)


async def too_many_requests(_request: ApiRequest) -> NoReturn:
    """Reject a request over its rate limit with HTTP 429."""
    raise HTTPException(HTTPStatus.TOO_MANY_REQUESTS, LIMITED)


def always(_request: ApiRequest) -> bool:
    """The default of ``may_wait``."""
    return True


class ApiRoute(Route):
    """A route whose requests go through the ``Dispatcher``: permission, rate limit, compression, metrics and audit."""

    endpoint: Handler
    methods: set[str]

    def __init__(
        self,
        path: str,
        endpoint: Handler,
        *,
        methods: Collection[str],
        operation: Operation,
        on_refusal: RefusalHandler,
        new_request: Callable[[Scope, Receive, ResourceLimits], ApiRequest] = ApiRequest,
        validation_status: int = HTTPStatus.BAD_REQUEST,
        on_rate_limit: Handler = too_many_requests,
        on_unauthenticated: UnauthenticatedHandler | None = None,
        json_only: bool = True,
        fast: bool = False,
        may_wait: Callable[[ApiRequest], bool] = always,
    ) -> None:
        """
        ``on_refusal``: makes the response when the endpoint raises ``Refusal`` or a domain error.
        ``validation_status``: the HTTP status of a ``ValidationError``.
        ``on_rate_limit``: runs instead of the endpoint when the rate limit is exceeded.
        ``on_unauthenticated``: replaces HTTP 401, for clients that expect something else.
        ``json_only``: reject clients that do not accept JSON.
        ``fast``: serve it on the fast path too.
        ``may_wait``: for an operation that waits, whether this request asks to wait. Only then is the request
        interrupted if its client loses the permission.
        """
        # The route is its own ASGI application. Starlette would wrap ``endpoint`` in one that ``handle`` never calls.
        super().__init__(path, self, methods=methods, name=operation.name)
        self.endpoint = endpoint
        self.operation = operation
        self.new_request = new_request
        self.validation_status = validation_status
        self.on_refusal = on_refusal
        self.on_rate_limit = on_rate_limit
        self.on_unauthenticated = on_unauthenticated
        self.json_only = json_only
        self.fast = fast
        self.may_wait = may_wait
        self.path_methods = self.methods
        """The methods of all routes with this path. Set by ``route_tree``."""

    def matches(self, scope: Scope) -> tuple[Match, Scope]:
        match, child_scope = super().matches(scope)
        # If no route with this path has the method, report a full match, so that the dispatcher responds with 405.
        # Starlette would try less specific paths, and POST /apps/delta would register an app "delta".
        is_final = match is Match.PARTIAL and scope["method"] not in self.path_methods
        return Match.FULL if is_final else match, child_scope

    async def handle(self, scope: Scope, receive: Receive, send: Send) -> None:
        app = scope["app"]
        await app.state.dispatcher.serve(self, self.new_request(scope, receive, app.resources), send)


class SocketRoute(WebSocketRoute):
    """A WebSocket route. The permission of its operation is checked for as long as the socket is open."""

    def __init__(self, path: str, endpoint: SocketHandler, *, operation: Operation) -> None:
        super().__init__(path, endpoint, name=operation.name)
        if operation.is_audited:
            raise TypeError(f"{path}: the operation {operation.name} is audited, which a WebSocket cannot be")
        self.operation = operation

    async def handle(self, scope: Scope, receive: Receive, send: Send) -> None:
        await scope["app"].state.sockets.serve(self.endpoint, self.operation, scope, receive, send)


DeclaredRoute = ApiRoute | SocketRoute | ProtectedRoute


def route_tree(routes: Iterable[BaseRoute], not_found: ASGIApp) -> list[BaseRoute]:
    """Merge the mounts of all protocols into one tree, with one mount for each path segment.

    Starlette tries the routes of a router one by one, and never leaves a mount that has matched. The tree keeps each
    list short and lets protocols share a prefix. Raises ``TypeError`` for a route that declares no operation.
    """
    leaves: list[DeclaredRoute] = []
    below: defaultdict[str, list[BaseRoute]] = defaultdict(list)
    for route in routes:
        if isinstance(route, DeclaredRoute):
            leaves.append(route)
        elif isinstance(route, Mount) and type(route.app) is Router and route.path:
            segment, slash, rest = route.path[1:].partition("/")
            below[f"/{segment}"] += [Mount(slash + rest, routes=route.routes)] if rest else route.routes
        else:
            raise TypeError(f"{route!r} declares no operation; use ApiRoute, SocketRoute or ProtectedRoute")
    _share_methods([route for route in leaves if isinstance(route, ApiRoute)])
    mounts = [
        Mount(segment, Router(route_tree(inner, not_found), redirect_slashes=False, default=not_found))
        for segment, inner in below.items()
    ]
    fixed = [route for route in leaves if not route.param_convertors]
    return [*fixed, *mounts, *(route for route in leaves if route.param_convertors)]


def _share_methods(routes: list[ApiRoute]) -> None:
    by_path: dict[str, set[str]] = {}
    for route in routes:
        others = by_path.get(route.path)
        by_path[route.path] = others | route.methods if others else route.methods
    for route in routes:
        route.path_methods = by_path[route.path]


def walk(routes: Iterable[BaseRoute], prefix: str = "") -> Iterator[tuple[str, DeclaredRoute]]:
    """Yield every route of a ``route_tree`` with its full path."""
    for route in routes:
        if isinstance(route, Mount):
            yield from walk(route.routes, prefix + route.path)
        elif isinstance(route, DeclaredRoute):
            yield prefix + route.path_format, route
