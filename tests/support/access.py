"""An in-process node with access control, called from remote client addresses."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from hashlib import sha256
from types import SimpleNamespace
from typing import Any

import httpx
from starlette.types import Message, Receive, Scope, Send

from artemis.access.tokens import Permission, PutToken, Token
from artemis.api.config.settings import AccessSettings, HttpSettings
from artemis.api.node.app import create_app
from artemis.api.server.extensions import SOCKET
from artemis.api.server.request_age import CERTIFICATE
from artemis.api.service.access.audit import AuditLog
from artemis.api.service.access.auth import Authorizer
from artemis.api.service.access.authenticator import DAY_MS
from tests.support.http import NOW_MS, call_app
from tests.support.loopback import LoopbackCluster

STRANGER = "192.0.2.7"


LAN = "10.1.2.3"


WRITES = [f"/artemis/api/registry/{name}.json" for name in ("register", "heartbeat", "unregister")]


REGISTER = WRITES[0]


SERVICES = "/artemis/api/discovery/services.json"


class Site:
    """A node whose clients have other addresses than the node itself."""

    def __init__(
        self,
        mode: Any = "enforce",
        own: Token | None = None,
        audit: AuditLog | None = None,
        http: HttpSettings | None = None,
        cluster: LoopbackCluster | None = None,
        **settings: Any,
    ) -> None:
        self.cluster = cluster or LoopbackCluster("n1")
        self.node = self.cluster["n1"]
        self.now_ms = NOW_MS
        self.url = "http://node.test"
        self.certificate: list[str] = []
        """Names in the certificate of the client."""
        access = AccessSettings(mode=mode, **settings)
        authorizer = Authorizer(self.node, access, lambda: self.now_ms, own=own, audit=audit)
        self.app = create_app(self.node, http or HttpSettings(), now_ms=lambda: self.now_ms, authorizer=authorizer)

    def token(self, right: Permission, *services: str, token_id: str | None = None, days: int | None = None) -> str:
        secret = f"secret-of-{token_id or right}"
        ends_at_ms = None if days is None else self.now_ms + days * DAY_MS
        token = Token(token_id or right, sha256(secret.encode()).digest(), right, services, ends_at_ms)
        asyncio.run(self.node.propose(PutToken(token), timeout_ms=1_000))
        return secret

    def ask(
        self, path: str, body: object = None, *, method: str = "POST", address: str = STRANGER, **headers: str
    ) -> httpx.Response:
        async def served(scope: Scope, receive: Receive, send: Send) -> None:
            await self.app({**scope, CERTIFICATE: self.certificate}, receive, send)

        return asyncio.run(call_app(served, method, self.url + path, address=address, json=body, headers=headers))

    def shake_hands(self, path: str, headers: Mapping[str, str]) -> int:
        """The status of a WebSocket handshake: 101 if it is accepted."""
        said: list[Message] = []

        async def receive() -> Message:
            return {"type": "websocket.connect"} if not said else {"type": "websocket.disconnect", "code": 1000}

        async def send(message: Message) -> None:
            said.append(message)

        raw = [(name.encode(), value.encode()) for name, value in headers.items()]
        scope = {"type": "websocket", "path": path, "headers": raw, "query_string": b"", "client": (STRANGER, 5)}
        connection = SimpleNamespace(begin=asyncio.ensure_future)
        asyncio.run(self.app({**scope, "extensions": {SOCKET: connection}}, receive, send))
        status: int = said[0].get("status", 101)
        return status


def bearer(secret: str) -> dict[str, str]:
    return {"authorization": f"Bearer {secret}"}
