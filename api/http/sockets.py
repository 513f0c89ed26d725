"""WebSockets: how many a node serves, how messages are sent, and what happens to slow clients.

A handler accepts the socket and returns when it is done. It may read in one task and write in another. A client that
stops reading costs a bounded buffer for a bounded time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from traceback import clear_frames

from starlette.exceptions import HTTPException
from starlette.types import Message, Receive, Scope, Send
from starlette.websockets import WebSocket, WebSocketDisconnect, WebSocketState
from websockets.frames import CloseCode

from artemis.api.server.socket_protocol import SOCKET, SocketProtocol
from artemis.api.service.limits import Client, LimitReached, ResourceLimits
from artemis.auth.tokens import Permission

SocketHandler = Callable[["ApiSocket"], Awaitable[None]]

SEND_SECONDS = 10.0
"""How long a client may leave its send buffer full before it is disconnected."""
RIGHTS_SECONDS = 5.0
"""Interval at which the permissions of all open sockets are checked again."""


class SocketStalled(WebSocketDisconnect):
    """The socket was closed because its client stopped reading."""


def text_frame(*pieces: bytes) -> bytes:
    """Encode a text frame whose payload is ``pieces``. Servers do not mask, so all sockets can share the result."""
    size = sum(map(len, pieces))
    if size < 126:
        head = b"\x81" + size.to_bytes(1)
    elif size < 65_536:
        head = b"\x81\x7e" + size.to_bytes(2)
    else:
        head = b"\x81\x7f" + size.to_bytes(8)
    return b"".join((head, *pieces))


class ApiSocket(WebSocket):
    """A Starlette WebSocket with backpressure and pre-encoded frames. Raises ``WebSocketDisconnect`` once closed."""

    def __init__(self, scope: Scope, receive: Receive, send: Send, client_key: Client) -> None:
        super().__init__(scope, receive, send)
        self.client_key = client_key
        self.connection: SocketProtocol = scope["extensions"][SOCKET]

    async def receive_message(self) -> Message:
        """Return the next message, text or binary. Do not keep it: its memory is counted only until the next call."""
        message = await self.receive()
        if message["type"] == "websocket.disconnect":
            raise WebSocketDisconnect(message["code"])
        return message

    async def send_frame(self, frame: bytes) -> None:
        """Write a ``text_frame`` to the send buffer as soon as there is room."""
        await self.wait_writable()
        self.connection.write_frame(frame)

    async def wait_writable(self) -> None:
        """Wait for room in the send buffer. Encode long messages only afterwards: waiting ones are not counted."""
        if self.connection.writable.is_set():
            return
        with suppress(TimeoutError):  # as the cause of SocketStalled it would form a reference cycle with the task
            async with asyncio.timeout(SEND_SECONDS):
                await self.connection.writable.wait()
            return
        self.connection.fail(CloseCode.TRY_AGAIN_LATER, "the client reads too slowly; resume from the last revision")
        raise SocketStalled(CloseCode.TRY_AGAIN_LATER)

    async def close(self, code: int = CloseCode.NORMAL_CLOSURE, reason: str | None = None) -> None:
        """Close the socket if it is open. Only a client that still reads gets time for the closing handshake."""
        connection = self.connection
        if connection.writable.is_set() and not (connection.close_sent or connection.disconnected):
            await super().close(code, reason)
        else:
            connection.fail(code, reason or "")


class OpenSockets:
    """Runs, counts and limits the WebSockets of a node."""

    def __init__(
        self, resources: ResourceLimits, sockets_max: int, authorize: Callable[[Scope, Permission], None]
    ) -> None:
        """``authorize`` raises ``HTTPException`` if the client of a socket lacks the permission."""
        self._authorize = authorize
        self._permissions: dict[ApiSocket, Permission] = {}
        self._check_scheduled = False
        self._resources = resources
        self.limit = resources.add("sockets_max", sockets_max)
        self.open: dict[str, int] = {}
        """Number of open sockets by operation."""
        self.stalled = 0

    async def serve(
        self, handler: SocketHandler, operation: str, permission: Permission, scope: Scope, receive: Receive, send: Send
    ) -> None:
        """Run ``handler`` on a new socket. Raises ``HTTPException`` or ``LimitReached`` to reject the handshake."""
        self._authorize(scope, permission)
        if SOCKET not in scope["extensions"]:
            return  # the client disconnected while it was throttled
        socket = ApiSocket(scope, receive, send, self._resources.client_of(scope))
        self.limit.acquire(socket.client_key)
        self.open[operation] += 1
        self._permissions[socket] = permission
        if not self._check_scheduled:
            self._schedule_check()
        try:
            await handler(socket)
        except WebSocketDisconnect as exc:
            self.stalled += isinstance(exc, SocketStalled)
            clear_frames(exc.__traceback__)  # they may refer to the task that raised it: a reference cycle
        except Exception as exc:
            if isinstance(exc, HTTPException | LimitReached):
                if socket.application_state is not WebSocketState.CONNECTING:
                    raise RuntimeError("a handler may reject a socket only before it accepts it") from exc
            else:
                # Without a close code the client would take an internal error for a broken connection.
                socket.connection.fail(CloseCode.INTERNAL_ERROR, "internal error; see the log of the node")
            raise
        finally:
            del self._permissions[socket]
            self.open[operation] -= 1
            self.limit.release(socket.client_key)

    def _schedule_check(self) -> None:
        self._check_scheduled = bool(self._permissions)
        if self._check_scheduled:
            asyncio.get_running_loop().call_later(RIGHTS_SECONDS, self._check_permissions)

    def _check_permissions(self) -> None:
        """Close the sockets whose client has lost its permission: the token expired, or the settings changed."""
        for socket, permission in self._permissions.items():
            try:
                self._authorize(socket.scope, permission)
            except HTTPException as error:
                reason = error.detail.partition(". ")[0]  # a close frame has no room for advice
                socket.connection.fail(CloseCode.POLICY_VIOLATION, reason)
        self._schedule_check()
