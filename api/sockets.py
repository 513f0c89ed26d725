"""WebSockets of a node: their number, the way a message is sent, and the end of slow clients.

A handler accepts the socket and returns when it is done. It may read in one task and write in another. It writes
through an ``Outlet``: a client that stops reading must cost a bounded buffer for a bounded time, and is cut after
``SEND_SECONDS``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from http import HTTPStatus
from typing import Any, NamedTuple, Protocol, cast

from starlette.types import Receive, Scope, Send
from starlette.websockets import WebSocket, WebSocketDisconnect, WebSocketState
from websockets.frames import CloseCode

from artemis.access import Right
from artemis.api.budget import Budgets
from artemis.api.faults import HttpFault
from artemis.api.server.socket_protocol import SOCKET

SocketHandler = Callable[[WebSocket], Awaitable[None]]

SEND_SECONDS = 10.0
"""Time for which a client may leave its buffer full. Then its socket is cut."""


RIGHTS_SECONDS = 5.0
"""Pause between two looks at the rights of all sockets."""

REASON_CHARACTERS_MAX = 100
"""The reason of a close has at most 123 bytes."""


class SocketEndpoint(NamedTuple):
    """``kind`` names it in the metrics. ``right`` is the one that it needs."""

    kind: str
    right: Right
    handler: SocketHandler


class SocketClosed(Exception):
    """The socket is closed, so the handler should return."""


class SocketStalled(SocketClosed):
    """The socket was closed because its client did not read."""


class SocketMessage(NamedTuple):
    """A text message and its frame, encoded once for all sockets."""

    text: bytes
    frame: bytes


def text_message(text: bytes) -> SocketMessage:
    """``text`` is UTF-8."""
    size = len(text)
    if size < 126:
        head = b"\x81" + size.to_bytes(1)
    elif size < 65_536:
        head = b"\x81\x7e" + size.to_bytes(2)
    else:
        head = b"\x81\x7f" + size.to_bytes(8)
    return SocketMessage(text, head + text)


class _Raw(Protocol):
    """The methods that ``server.socket_protocol`` offers below ASGI."""

    def begin(self, part: Coroutine[Any, Any, None]) -> asyncio.Task[None]: ...
    @property
    def is_writable(self) -> bool: ...
    async def wait_writable(self) -> None: ...
    def write_frame(self, frame: bytes) -> None: ...
    async def round_trip(self) -> None: ...
    def fail(self, code: int, reason: str) -> None: ...


class Outlet:
    """Sends the messages of one accepted socket."""

    __slots__ = ("_raw", "_websocket")

    def __init__(self, websocket: WebSocket) -> None:
        self._websocket = websocket
        self._raw = cast(_Raw | None, websocket.scope.get("extensions", {}).get(SOCKET))

    def begin(self, part: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a part of the handler in a task of its own. It shares the time of the client's other work."""
        return asyncio.ensure_future(part) if self._raw is None else self._raw.begin(part)

    async def send(self, message: SocketMessage) -> None:
        """Return when the message is in the socket's buffer. Raises ``SocketClosed``, also for a client that does not
        read: its socket is closed with 1013 after ``SEND_SECONDS``."""
        raw = self._raw
        try:
            if raw is None:  # another server than ours, as in tests
                await self._websocket.send_text(message.text.decode())
                return
            if not raw.is_writable:
                await self.room()
            raw.write_frame(message.frame)
        except (OSError, WebSocketDisconnect) as exc:
            raise SocketClosed("the client is gone") from exc

    async def room(self) -> None:
        """Wait until ``send`` would not, and raise as it does. Make a long message only after this: one that waits is
        in no budget."""
        if self._raw is None or self._raw.is_writable:
            return
        try:
            async with asyncio.timeout(SEND_SECONDS):
                await self._raw.wait_writable()
        except TimeoutError as exc:
            self.fail(CloseCode.TRY_AGAIN_LATER, "the client reads too slowly; resume from the last revision")
            raise SocketStalled("the client does not read") from exc
        except OSError as exc:
            raise SocketClosed("the client is gone") from exc

    async def round_trip(self) -> None:
        """Return when the client has answered a ping, and so has received all earlier messages.

        Raises ``SocketClosed``. A client that never answers loses its socket to the keep-alive. One caller at a time.
        """
        if self._raw is not None:
            try:
                await self._raw.round_trip()
            except OSError as exc:
                raise SocketClosed("the client is gone") from exc

    def fail(self, code: int, reason: str) -> None:
        """Close without waiting for the client to read earlier messages."""
        if self._raw is not None:
            self._raw.fail(code, reason)


class Sockets:
    """Serves and counts WebSockets."""

    def __init__(
        self,
        endpoints: Mapping[str, SocketEndpoint],
        budgets: Budgets,
        sockets_max: int,
        admit: Callable[[Scope, Right], None] = lambda _scope, _right: None,
    ) -> None:
        """``endpoints`` by path. ``admit`` raises ``HttpFault`` if whoever opened a socket has not the right for it."""
        self.endpoints = endpoints
        self._admit = admit
        self._served: dict[WebSocket, Right] = {}
        self._looking = False
        self._budgets = budgets
        self.budget = budgets.budget("sockets_max", sockets_max)
        self.open: dict[str, int] = {endpoint.kind: 0 for endpoint in endpoints.values()}
        self.stalled = 0

    def at(self, path: str) -> bool:
        """True if a WebSocket is served at ``path``."""
        return path in self.endpoints

    def _look_later(self) -> None:
        self._looking = bool(self._served)
        if self._looking:
            asyncio.get_running_loop().call_later(RIGHTS_SECONDS, self._look)

    def _look(self) -> None:
        """End the sockets whose client has lost the right: its token has ended, or the settings have changed."""
        for websocket, right in self._served.items():
            try:
                self._admit(websocket.scope, right)
            except HttpFault as fault:
                Outlet(websocket).fail(CloseCode.POLICY_VIOLATION, fault.message[:REASON_CHARACTERS_MAX])
        self._look_later()

    async def serve(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Run the handler of the path. Raises ``HttpFault`` to refuse the handshake."""
        endpoint = self.endpoints.get(scope["path"])
        if endpoint is None:
            raise HttpFault(HTTPStatus.NOT_FOUND, f"{scope['path']}: no WebSocket at this path")
        self._admit(scope, endpoint.right)
        client = self._budgets.client_of(scope)
        self.budget.take(client)
        websocket = WebSocket(scope, receive, send)
        self.open[endpoint.kind] += 1
        self._served[websocket] = endpoint.right
        if not self._looking:
            self._look_later()
        try:
            await endpoint.handler(websocket)
        except WebSocketDisconnect:
            return
        except SocketStalled:
            self.stalled += 1
        except SocketClosed:
            return
        except HttpFault:
            if websocket.application_state is not WebSocketState.CONNECTING:
                raise RuntimeError("a handler may refuse a socket only before it accepts it") from None
            raise
        except Exception:
            # Without a code the client would take an internal error for a broken connection.
            Outlet(websocket).fail(CloseCode.INTERNAL_ERROR, "internal error; see the log of the node")
            raise
        finally:
            del self._served[websocket]
            self.open[endpoint.kind] -= 1
            self.budget.give(client)
