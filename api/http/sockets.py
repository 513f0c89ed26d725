"""WebSockets: how many a node serves, how messages are sent, and what happens to slow clients.

A handler accepts the socket and returns when it is done. It may read in one task and write in another. A client that
stops reading costs a bounded buffer for a bounded time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from traceback import clear_frames
from typing import TYPE_CHECKING

from starlette.exceptions import HTTPException
from starlette.status import (
    WS_1000_NORMAL_CLOSURE,
    WS_1008_POLICY_VIOLATION,
    WS_1011_INTERNAL_ERROR,
    WS_1013_TRY_AGAIN_LATER,
)
from starlette.types import Message, Receive, Scope, Send
from starlette.websockets import WebSocket, WebSocketDisconnect, WebSocketState

from artemis.api.common.errors import Unauthenticated
from artemis.api.http.auth import authorize, grant_of
from artemis.api.load.limits import LimitReached, ResourceLimits
from artemis.api.load.queue import Client
from artemis.api.server.extensions import SOCKET
from artemis.api.service.access.guard import DENIALS, Grant, Guard
from artemis.api.service.access.principal import Principal
from artemis.api.service.operations import Operation
from artemis.errors import ArtemisError

if TYPE_CHECKING:
    from artemis.api.server.socket_protocol import SocketProtocol

SocketHandler = Callable[["ApiSocket"], Awaitable[None]]

SEND_S = 10.0
"""How long a client may leave its send buffer full before it is disconnected."""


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
    """A Starlette WebSocket with backpressure and pre-encoded frames. Raises ``WebSocketDisconnect`` once closed.

    Handlers send only through the methods of this class, which verify the client's permission for each frame.
    """

    def __init__(self, scope: Scope, receive: Receive, send: Send, client_key: Client, grant: Grant) -> None:
        super().__init__(scope, receive, send)
        self.client_key = client_key
        self.connection: SocketProtocol = scope["extensions"][SOCKET]
        self.grant = grant

    def verify(self) -> Principal | None:
        """Return the client's current principal.

        If the client has lost its permission, close the socket and raise ``WebSocketDisconnect``.
        """
        try:
            return self.grant.verify()
        except DENIALS as denial:
            self.revoke(denial)
        raise WebSocketDisconnect(WS_1008_POLICY_VIOLATION)

    def revoke(self, denial: ArtemisError) -> None:
        """Close the socket because its client has lost its permission."""
        # A close reason has at most 123 bytes, so use the summary, which omits the advice on how to authenticate.
        reason = denial.summary if isinstance(denial, Unauthenticated) else denial.message
        self.connection.fail(WS_1008_POLICY_VIOLATION, reason)

    async def receive_message(self) -> Message:
        """Return the next message, text or binary. Do not keep it: its memory is counted only until the next call."""
        message = await self.receive()
        if message["type"] == "websocket.disconnect":
            raise WebSocketDisconnect(message["code"])
        return message

    async def send_frame(self, frame: bytes) -> None:
        """Write a ``text_frame`` to the send buffer as soon as there is room."""
        await self.wait_writable()
        self.write_frame(frame)

    def write_frame(self, frame: bytes, service_id: str | None = None) -> None:
        """Write a ``text_frame`` to the send buffer now. Call ``wait_writable`` first.

        A frame about ``service_id`` is dropped if the client may not read that service.
        """
        self.verify()
        scope = self.grant.read_scope
        if scope is None or service_id is None or scope.covers(service_id):
            self.connection.write_frame(frame)

    def push_frame(self, frame: bytes) -> bool:
        """Write a ``text_frame`` from outside the handler's task. Returns False if the socket is not open."""
        try:
            self.verify()
        except WebSocketDisconnect:
            return False
        return self.connection.push_frame(frame)

    async def wait_writable(self) -> None:
        """Wait for room in the send buffer.

        Encode long messages only afterwards, because no memory limit counts a message that waits to be written.
        """
        if self.connection.writable.is_set():
            return
        with suppress(TimeoutError):  # if chained to SocketStalled, the error would form a cycle with the task
            async with asyncio.timeout(SEND_S):
                await self.connection.writable.wait()
            return
        self.connection.fail(WS_1013_TRY_AGAIN_LATER, "the client reads too slowly; resume from the last revision")
        raise SocketStalled(WS_1013_TRY_AGAIN_LATER)

    async def close(self, code: int = WS_1000_NORMAL_CLOSURE, reason: str | None = None) -> None:
        """Close the socket if it is open. Only a client that still reads gets time for the closing handshake."""
        connection = self.connection
        if connection.writable.is_set() and not (connection.close_sent or connection.disconnected):
            await super().close(code, reason)
        else:
            connection.fail(code, reason or "")


class OpenSockets:
    """Runs, counts and limits the WebSockets of a node."""

    def __init__(self, resources: ResourceLimits, sockets_max: int, guard: Guard) -> None:
        self._guard = guard
        self._resources = resources
        self.limit = resources.add("sockets_max", sockets_max)
        self.open: dict[str, int] = {}
        """Number of open sockets by operation."""
        self.stalled = 0

    async def serve(
        self, handler: SocketHandler, operation: Operation, scope: Scope, receive: Receive, send: Send
    ) -> None:
        """Run ``handler`` on a new socket. Raises ``HTTPException`` or ``LimitReached`` to reject the handshake."""
        authorize(self._guard, scope, operation)
        if SOCKET not in scope["extensions"]:
            return  # the client disconnected while it was throttled
        grant = grant_of(self._guard, scope, operation)
        socket = ApiSocket(scope, receive, send, self._resources.client_of(scope), grant)
        self.limit.acquire(socket.client_key)
        self.open[operation.name] += 1
        self._guard.monitor(grant, socket.revoke)
        try:
            await handler(socket)
        except WebSocketDisconnect as exc:
            self.stalled += isinstance(exc, SocketStalled)
            clear_frames(exc.__traceback__)  # the frames may refer to the task that raised: a reference cycle
        except Exception as exc:
            if isinstance(exc, HTTPException | LimitReached):
                if socket.application_state is not WebSocketState.CONNECTING:
                    raise RuntimeError("a handler may reject a socket only before it accepts it") from exc
            else:
                # Without a close code the client would take an internal error for a broken connection.
                socket.connection.fail(WS_1011_INTERNAL_ERROR, "internal error; see the log of the node")
            raise
        finally:
            self._guard.release(grant)
            self.open[operation.name] -= 1
            self.limit.release(socket.client_key)
