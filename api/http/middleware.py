"""ASGI middleware that runs before routing: path normalization, the origin policy and the probe port."""

from __future__ import annotations

import re
from collections.abc import Mapping
from http import HTTPStatus

from starlette.exceptions import HTTPException
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from artemis.api.http.origins import OriginPolicy
from artemis.api.http.responses import Headers, header_lines
from artemis.api.http.routing import ProtectedRoute
from artemis.api.server.extensions import WHOLE_RESPONSE

PREFLIGHT_MAX_AGE_S = 3600

_SLASHES = re.compile("//+")


def normalized_path(path: str, raw: bytes | None = None) -> str:
    """The path that routes are matched against. ``raw``: the path as it was sent.

    Repeated slashes count as one, as in the Java server. Percent escapes stay encoded, because ``/api%2Freplication``
    would pass a proxy that blocks ``/api/replication``. For the same reason, repeated slashes in replication paths are
    not merged.
    """
    if raw is not None and b"%" in raw:
        path = raw.decode("latin-1")
    return path if "/replication/" in path else _SLASHES.sub("/", path)


class NormalizePathMiddleware:
    """Replaces the path with its ``normalized_path``."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        # Pass a copy: Starlette's router modifies the scope, and the server and the console read the original later.
        path = normalized_path(scope["path"], scope.get("raw_path"))
        await self._app({**scope, "path": path, "root_path": "", "path_params": {}}, receive, send)


class OriginMiddleware:
    """Enforces the ``OriginPolicy``, adds CORS headers, and responds to preflight requests.

    Starlette's ``CORSMiddleware`` is not enough: it still serves requests from foreign origins (only without CORS
    headers), ignores WebSockets, and cannot reload its settings.
    """

    def __init__(self, app: ASGIApp, policy: OriginPolicy) -> None:
        self._app = app
        self._policy = policy

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        cors_headers = self._policy.check(scope["headers"])
        if cors_headers:
            send = _with_headers(cors_headers, send)
        app = _preflight_response(scope) if scope.get("method") == "OPTIONS" else self._app
        await app(scope, receive, send)


def _preflight_response(scope: Scope) -> Response:
    """Allow whatever the browser asks for (``java-http.md`` 1.3): its origin has passed the policy."""
    requested = dict(scope["headers"])
    response = Response(headers={"access-control-max-age": str(PREFLIGHT_MAX_AGE_S)})
    for question, answer in (
        (b"access-control-request-method", b"access-control-allow-methods"),
        (b"access-control-request-headers", b"access-control-allow-headers"),
    ):
        if question in requested:
            response.raw_headers.append((answer, requested[question]))
    return response


def _with_headers(headers: Headers, send: Send) -> Send:
    """Wrap ``send`` so that it adds ``headers`` to an HTTP response."""

    async def send_with_headers(message: Message) -> None:
        if message["type"] == "http.response.start":
            message = {**message, "headers": [*message["headers"], *headers]}
        elif message["type"] == WHOLE_RESPONSE:
            message = {**message, "head": message["head"] + header_lines(headers)}
        await send(message)

    return send_with_headers


class ProbePortMiddleware:
    """On the port of ``probe_listen``, serves only the health and metrics endpoints, and requires no permission."""

    def __init__(self, app: ASGIApp, port: int, probes: Mapping[str, ProtectedRoute], policy: OriginPolicy) -> None:
        self._app = app
        self._port = port
        self._probes = probes
        self._policy = policy

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["server"][1] != self._port:
            await self._app(scope, receive, send)
            return
        self._policy.check(scope["headers"])
        if scope["type"] != "http" or scope["path"] not in self._probes:
            text = f"{scope['path']}: not found; this port has {', '.join(sorted(self._probes))} only"
            raise HTTPException(HTTPStatus.NOT_FOUND, text)
        await self._probes[scope["path"]].handle_authorized(scope, receive, send)
