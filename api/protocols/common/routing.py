"""Helpers that declare routes: below ``/api`` in the dialects of Artemis, or at the paths of another program.

Everything below ``/api`` is served behind several prefixes: ``/artemis``, each configured context (the servlet context
of a Java server 1.x), and the empty prefix, which the Rust server used. A *dialect* is the JSON format of one client
family. A request's field names (camelCase or snake_case) select the dialect. If the names fit both spellings, the
path's prefix and suffix select the dialect, because each client family uses its own paths.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import KW_ONLY, dataclass
from functools import partial
from http import HTTPStatus
from typing import Any, NoReturn

from starlette.routing import Mount

from artemis.api.config.settings import HttpSettings
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import Refusal
from artemis.api.http.routing import ApiRoute, Handler, UnauthenticatedHandler, always
from artemis.api.protocols.common.responses import error_response, status_response
from artemis.api.protocols.dialects import DialectPolicy, ResponseKind
from artemis.api.protocols.dialects.java import JAVA
from artemis.api.protocols.dialects.parsing import DialectRequest, parse_scope, parse_write
from artemis.api.protocols.dialects.snake import RUST, SNAKE
from artemis.api.service.access.rate_limits import LIMITED
from artemis.api.service.operations import Operation

ARTEMIS, ROOT = "/artemis", ""
BARE, JSON = "", ".json"
_STRICT_STATUS, _LENIENT_STATUS = HTTPStatus.UNPROCESSABLE_ENTITY, HTTPStatus.BAD_REQUEST


@dataclass(frozen=True)
class RouteSpec:
    """Binds an operation to a path and a handler. ``api_mounts`` and ``foreign_routes`` make Starlette routes of it."""

    methods: Collection[str]
    path: str
    handler: Handler
    operation: Operation
    _: KW_ONLY
    response: ResponseKind = "plain"
    """Selects the fields that an error response of this route has."""
    root_dialects: DialectPolicy | None = None
    """Overrides ``dialects_at`` for the route with the empty prefix."""
    fast: bool = False
    """Also serve the route on the HTTP server's fast path."""
    may_wait: Callable[[ApiRequest], bool] = always
    """Whether a request may block, as a long poll does. Only then is its authorization monitored while it runs."""


def prefixes(settings: HttpSettings) -> tuple[str, ...]:
    """Every prefix of ``/api``. The empty one is last."""
    return (ARTEMIS, *settings.contexts, ROOT)


def dialects_at(prefix: str, suffix: str, settings: HttpSettings) -> DialectPolicy:
    """The dialects of a path (``java-client-and-push.md`` 1 and 11).

    Java clients end every path in ``.json``. Clients of the Rust server that write camelCase never do.
    """
    if prefix != ROOT:
        return DialectPolicy(JAVA, JAVA)
    camel = JAVA if suffix else RUST
    return DialectPolicy(SNAKE if settings.snake_default else camel, camel)


def api_mounts(
    deps: Dependencies,
    directory: str,
    specs: Collection[RouteSpec],
    suffixes: Iterable[str] = (BARE, JSON),
    only_prefixes: Iterable[str] | None = None,
    *,
    is_own: bool = False,
) -> Iterator[Mount]:
    """Mount ``specs`` at ``/api`` + ``directory``, once for each prefix, with one route for each suffix.

    ``is_own``: no other server has these routes, so a failure is an HTTP error by default (``statuses.py``).
    """
    # The routes of a spec share its error handlers.
    respond = partial(error_response, deps, is_own=is_own)
    handlers = [
        (spec, partial(respond, spec.operation, spec.response), partial(_refuse_rate_limited, deps, spec))
        for spec in specs
    ]
    for prefix in only_prefixes or prefixes(deps.settings):
        defaults = {suffix: dialects_at(prefix, suffix, deps.settings) for suffix in suffixes}
        routes = []
        for spec, on_refusal, on_rate_limit in handlers:
            for suffix, default in defaults.items():
                dialects = (spec.root_dialects if prefix == ROOT else None) or default
                route = _route(
                    spec,
                    suffix,
                    on_refusal=on_refusal,
                    new_request=partial(DialectRequest, dialects),
                    validation_status=_STRICT_STATUS if dialects.default.strict else _LENIENT_STATUS,
                    on_rate_limit=on_rate_limit,
                )
                routes.append(route)
        yield Mount(f"{prefix}/api{directory}", routes=routes)


def foreign_routes(
    deps: Dependencies, specs: Iterable[RouteSpec], on_unauthenticated: UnauthenticatedHandler | None = None
) -> Iterator[ApiRoute]:
    """Routes that emulate another product's API, such as Consul's. Its clients may add a trailing slash, need not
    accept JSON, and expect errors as HTTP status codes."""
    on_refusal = partial(status_response, deps)
    for spec in specs:
        suffixes = [""] if spec.path.endswith(":path}") else ["", "/"]
        for suffix in suffixes:
            route = _route(spec, suffix, on_refusal=on_refusal, on_unauthenticated=on_unauthenticated, json_only=False)
            route.include_in_schema = not suffix
            yield route


def _route(spec: RouteSpec, suffix: str, **options: Any) -> ApiRoute:
    path = spec.path + suffix
    options |= {"fast": spec.fast, "may_wait": spec.may_wait}
    return ApiRoute(path, spec.handler, methods=spec.methods, operation=spec.operation, **options)


async def _refuse_rate_limited(deps: Dependencies, spec: RouteSpec, request: DialectRequest) -> NoReturn:
    """Refuse a request over its rate limit. The body is parsed first, because its spelling selects the dialect."""
    if spec.response in ("register", "heartbeat", "unregister"):
        await parse_write(request, deps.settings)
    elif spec.response != "plain":  # plain routes have only one spelling
        await parse_scope(request, deps.settings)
    raise Refusal("rate-limited", LIMITED)
