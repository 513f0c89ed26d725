"""The API of this node, as the pages ask it: in process, with the rights of whoever looks at them.

So a page shows and does only what its reader could ask for with ``artemis`` or ``curl``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from http import HTTPStatus
from typing import Any, NamedTuple
from urllib.parse import urlencode

import orjson
from starlette.types import ASGIApp, Message, Scope

Row = dict[str, Any]
"""An answer in snake_case, or an object in one. Fields without a value are missing."""

ROWS_MAX = 1_000
OUTCOME = (("error_code", "errorCode"), ("error_message", "message"))
"""Names of code and text in an answer, in both spellings."""
STALE = (b"x-artemis-consistency", b"stale")
JSON = (b"content-type", b"application/json")


class Refused(Exception):
    """The API did not do it. ``status`` is the HTTP status of the page that says so."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.message = message


class Reply(NamedTuple):
    """An answer and the revision of the state that it shows."""

    content: Row
    revision: int


class Api:
    """The API for one request to the console. Each method raises ``Refused``."""

    def __init__(self, app: ASGIApp, scope: Scope, secret: str | None, now_ms: int, seen: str = "") -> None:
        """``secret``: that of the token, if there is one. ``seen``: a revision that all answers must include."""
        self.now_ms = now_ms
        self._app = app
        self._scope = scope
        self._headers = [(name, value) for name, value in scope["headers"] if name == b"host"]
        if secret is not None:
            self._headers.append((b"authorization", b"Bearer " + secret.encode()))
        self._seen = seen

    async def read(self, path: str, /, **query: str | int | None) -> Row:
        """What this node knows. ``path``: what follows ``/api/``. Without a majority it may be old."""
        given = {name: value for name, value in query.items() if value not in (None, "")}
        headers = [STALE]
        if self._seen.isdecimal():
            headers.append((b"x-artemis-min-revision", self._seen.encode()))
        return (await self._ask("GET", path, headers, urlencode(given).encode())).content

    async def would(self, path: str, body: Mapping[str, object]) -> Row:
        """What an order would do."""
        asked = orjson.dumps({**body, "reason": "?", "by": "?", "dry_run": True})
        return (await self._ask("POST", path, [STALE, JSON], body=asked)).content

    async def write(self, path: str, body: Mapping[str, object]) -> Reply:
        """Change something."""
        return await self._ask("POST", path, [JSON], body=orjson.dumps(body))

    async def _ask(
        self, method: str, path: str, headers: list[tuple[bytes, bytes]], query: bytes = b"", body: bytes = b""
    ) -> Reply:
        status, said, parts = 0, dict[bytes, bytes](), list[bytes]()

        async def receive() -> Message:
            return {"type": "http.request", "body": body}

        async def send(message: Message) -> None:
            nonlocal status, said
            if message["type"] == "http.response.start":
                status, said = message["status"], dict(message["headers"])
            else:
                parts.append(message.get("body", b""))

        path = f"/api/{path}"
        scope = {
            **self._scope,
            "method": method,
            "path": path,
            "raw_path": path.encode(),
            "query_string": query,
            "headers": [*self._headers, *headers],
            "extensions": {},
        }
        await self._app(scope, receive, send)
        await asyncio.sleep(0)  # making the answer may have filled this turn
        answer = orjson.loads(b"".join(parts))
        content: Row = answer if isinstance(answer, dict) else {"found": answer}
        if status != HTTPStatus.OK:
            raise Refused(status, content.get("message") or f"{path}: HTTP {status}")
        outcome = content.get("response_status") or content.get("responseStatus") or {}
        if outcome.get("status") == "fail":
            code, text = (outcome.get(name) or outcome.get(other) for name, other in OUTCOME)
            unavailable = code == "service-unavailable"
            raise Refused(HTTPStatus.SERVICE_UNAVAILABLE if unavailable else HTTPStatus.BAD_REQUEST, f"{code}: {text}")
        return Reply(content, int(said.get(b"x-artemis-revision", b"0")))
