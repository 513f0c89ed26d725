"""The console's client for the node's own API. It calls the application in process, with the viewer's credentials.

A page can therefore show and do only what its viewer could with ``artemis`` or ``curl``.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from http import HTTPStatus
from typing import Any, NamedTuple, cast
from urllib.parse import urlencode

import orjson
from starlette.exceptions import HTTPException
from starlette.types import ASGIApp, Message, Scope

from artemis.api.http.auth import authorize
from artemis.api.http.requests import HTTP_ERRORS
from artemis.api.http.responses import Headers
from artemis.api.server.extensions import CONNECTION, PLANS
from artemis.api.service.access.guard import Guard
from artemis.api.service.operations import LIST_TOKENS
from artemis.api.service.work import pause
from artemis.common.overrides import with_advice
from artemis.errors import ReasonCode

Row = dict[str, Any]
"""A snake_case response body, or an object inside one. Fields without a value are absent."""

ROWS_MAX = 1_000
STALE = (b"x-artemis-consistency", b"stale")
JSON = (b"content-type", b"application/json")


class ConsoleError(Exception):
    """A request failed. ``status`` is the HTTP status of the error page."""

    def __init__(self, status: int, message: str, reason_code: ReasonCode | None = None) -> None:
        super().__init__(message)
        self.status = status
        self.reason_code = reason_code
        self.message = with_advice(message, reason_code, "console")


class ApiResult(NamedTuple):
    """A response body and the revision of the state that it reflects."""

    content: Row
    revision: int


class ApiClient:
    """Calls the API on behalf of one console request. Every method raises ``ConsoleError`` on failure."""

    def __init__(
        self, app: ASGIApp, guard: Guard, scope: Scope, credentials: Headers, now_ms: int, min_revision: str = ""
    ) -> None:
        """``credentials``: the viewer's token headers. Reads wait until the node has applied ``min_revision``."""
        self.now_ms = now_ms
        self._app = app
        self._guard = guard
        self._scope = scope
        self._headers = [(name, value) for name, value in scope["headers"] if name == b"host"]
        self._headers += [*credentials, (HTTP_ERRORS, b"true")]
        self._min_revision = min_revision
        self._consistency = [STALE]
        self.may_have_written = False

    def admin_token_id(self) -> str | None:
        """Return the id of the viewer's token, if it has the ``admin`` permission."""
        try:
            principal = authorize(self._guard, {**self._scope, "headers": self._headers}, LIST_TOKENS)
        except HTTPException:
            return None
        return None if principal is None or principal.token is None else principal.token.id

    def require_current(self) -> None:
        """Make later reads and dry runs linearizable, because a change is about to be based on them."""
        self._consistency = []

    async def read(self, path: str, /, **query: int | Sequence[str] | None) -> Row:
        """GET ``/api/<path>``, by default with stale consistency, so that pages also work without a quorum."""
        params = {name: value for name, value in query.items() if value not in (None, "")}
        headers = list(self._consistency)
        if self._min_revision.isdecimal():
            headers.append((b"x-artemis-min-revision", self._min_revision.encode()))
        return (await self._request("GET", path, headers, urlencode(params, doseq=True).encode())).content

    async def read_imports(self) -> list[Row]:
        """The links through which this region imports services."""
        return list((await self.read("regions"))["imports"])

    async def read_traffic(self, service: str) -> Row:
        """GET every page of the pull-outs and route rules that concern a service."""
        page = await self.read("traffic", service=service)
        out, rules = [*page["out"]], [*page["rules"]]
        while "cursor" in page:
            page = await self.read("traffic", service=service, cursor=page["cursor"])
            out += page["out"]
            rules += page["rules"]
        return {**page, "out": out, "rules": rules}

    async def dry_run(self, path: str, body: Mapping[str, object]) -> Row:
        """Return what ``write`` would do with the same arguments. An author or a reason may still be empty."""
        placeholders = {name: "?" for name in ("by", "reason") if not body.get(name)}
        payload = orjson.dumps({**body, **placeholders, "dry_run": True})
        return (await self._request("POST", path, [*self._consistency, JSON], body=payload)).content

    async def write(self, path: str, body: Mapping[str, object]) -> ApiResult:
        """POST to ``/api/<path>``. Later reads see its result."""
        self.may_have_written = True
        result = await self._request("POST", path, [JSON], body=orjson.dumps(body))
        self._min_revision = str(result.revision)
        return result

    async def _request(
        self, method: str, path: str, headers: list[tuple[bytes, bytes]], query: bytes = b"", body: bytes = b""
    ) -> ApiResult:
        status, response_headers, parts = 0, dict[bytes, bytes](), list[bytes]()

        async def receive() -> Message:
            return {"type": "http.request", "body": body}

        async def send(message: Message) -> None:
            nonlocal status, response_headers
            if message["type"] == "http.response.start":
                status, response_headers = message["status"], dict(message["headers"])
            else:
                parts.append(message.get("body", b""))

        path = f"/api/{path}"
        scope: dict[str, object] = {
            **self._scope,
            "method": method,
            "path": path,
            "raw_path": path.encode(),
            "query_string": query,
            "headers": [*self._headers, *headers],
            "extensions": {},
            CONNECTION: None,  # do not tie the call to one connection: other browsers may share the page
            PLANS: None,  # the connection's request is the page, whose repeats must not get this call's response
        }
        await self._app(scope, receive, send)
        await pause()  # let other tasks run, since building the response may have blocked the event loop
        if response_headers.get(b"x-artemis-outcome") == b"not-applied":
            self.may_have_written = False
        content: Row = orjson.loads(b"".join(parts))
        reason_code = cast("ReasonCode | None", response_headers.get(b"x-artemis-reason", b"").decode() or None)
        if status != HTTPStatus.OK:
            raise ConsoleError(status, content.get("message") or f"{path}: HTTP {status}", reason_code)
        return ApiResult(content, int(response_headers.get(b"x-artemis-revision", b"0")))
