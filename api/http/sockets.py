"""WebSockets of a node: their number, the way a message is sent, and the end of slow clients.

A handler accepts the socket and returns when it is done. It may read in one task and write in another. A client
that stops reading costs a bounded buffer for a bounded time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from http import HTTPStatus
from traceback import clear_frames
from typing import NamedTuple

from starlette.types import Message, Receive, Scope, Send
from uvicorn.protocols.utils import ClientDisconnected
from websockets.frames import CloseCode

from artemis.access import Right
from artemis.api.http.faults import HttpFault
from artemis.api.server.limits import Budgets, Client
from artemis.api.server.socket_protocol import SOCKET, SocketProtocol

SocketHandler = Callable[["Socket"], Awaitable[None]]

SEND_SECONDS = 10.0
"""Time for which a client may leave its buffer full. Then its socket is cut."""
RIGHTS_SECONDS = 5.0
"""Pause between two looks at the rights of all sockets."""


class SocketEndpoint(NamedTuple):
    """``kind`` names it in the metrics. ``right`` is the one that it needs."""

    kind: str
    right: Right
    handler: SocketHandler


class SocketStalled(ClientDisconnected):
    """The socket was closed because its client did not read."""


def text_frame(*pieces: bytes) -> bytes:
    """The frame of a text message whose UTF-8 is ``pieces``. It is the same for all sockets."""
    size = sum(map(len, pieces))
    if size < 126:
        head = b"\x81" + size.to_bytes(1)
    elif size < 65_536:
        head = b"\x81\x7e" + size.to_bytes(2)
    else:
        head = b"\x81\x7f" + size.to_bytes(8)
    return b"".join((head, *pieces))


class Socket:
    """One WebSocket as its handler has it. Its methods raise ``ClientDisconnected`` when it is closed."""

    def __init__(self, scope: Scope, receive: Receive, send: Send, client: Client) -> None:
        self.scope = scope
        self.client = client
        self.connection: SocketProtocol = scope["extensions"][SOCKET]
        self.accepted = False
        self._receive = receive
        self._send = send

    async def accept(self) -> None:
        """End the handshake. Until then, ``HttpFault`` refuses it."""
        await self.receive()  # websocket.connect
        await self._send({"type": "websocket.accept"})
        self.accepted = True

    async def receive(self) -> Message:
        """The next message, with ``text`` or ``bytes``. Do not keep it: only until the next call is it in a budget."""
        message = await self._receive()
        if message["type"] == "websocket.disconnect":
            raise ClientDisconnected
        return message

    async def send(self, frame: bytes) -> None:
        """Return when a ``text_frame`` is in the socket's buffer."""
        await self.room()
        self.connection.write_frame(frame)

    async def room(self) -> None:
        """Wait until ``send`` would not. Make a long message only after this: one that waits is in no budget."""
        if self.connection.writable.is_set():
            return
        with suppress(TimeoutError):  # as a cause it would refer to the task, which keeps its error
            async with asyncio.timeout(SEND_SECONDS):
                await self.connection.writable.wait()
            return
        self.connection.fail(CloseCode.TRY_AGAIN_LATER, "the client reads too slowly; resume from the last revision")
        raise SocketStalled

    async def close(self, code: int, reason: str = "") -> None:
        """Close it, if it is open. Only a client that reads is given time to answer."""
        connection = self.connection
        if connection.writable.is_set() and not (connection.close_sent or connection.disconnected):
            await self._send({"type": "websocket.close", "code": code, "reason": reason})
        else:
            connection.fail(code, reason)


class Sockets:
    """Serves and counts WebSockets."""

    def __init__(
        self,
        endpoints: Mapping[str, SocketEndpoint],
        budgets: Budgets,
        sockets_max: int,
        admit: Callable[[Scope, Right], None],
    ) -> None:
        """``endpoints`` by path. ``admit`` raises ``HttpFault`` if whoever opened a socket has not the right for it."""
        self.endpoints = endpoints
        self._admit = admit
        self._served: dict[Socket, Right] = {}
        self._looking = False
        self._budgets = budgets
        self.budget = budgets.budget("sockets_max", sockets_max)
        self.open: dict[str, int] = {endpoint.kind: 0 for endpoint in endpoints.values()}
        self.stalled = 0

    def _look_later(self) -> None:
        self._looking = bool(self._served)
        if self._looking:
            asyncio.get_running_loop().call_later(RIGHTS_SECONDS, self._look)

    def _look(self) -> None:
        """End the sockets whose client has lost the right: its token has ended, or the settings have changed."""
        for socket, right in self._served.items():
            try:
                self._admit(socket.scope, right)
            except HttpFault as fault:
                socket.connection.fail(CloseCode.POLICY_VIOLATION, fault.message)
        self._look_later()

    async def serve(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Run the handler of the path. Raises ``HttpFault`` to refuse the handshake."""
        endpoint = self.endpoints.get(scope["path"])
        if endpoint is None:
            raise HttpFault(HTTPStatus.NOT_FOUND, f"{scope['path']}: no WebSocket at this path")
        self._admit(scope, endpoint.right)
        if SOCKET not in scope["extensions"]:
            return  # the client left before its turn
        socket = Socket(scope, receive, send, self._budgets.client_of(scope))
        self.budget.take(socket.client)
        self.open[endpoint.kind] += 1
        self._served[socket] = endpoint.right
        if not self._looking:
            self._look_later()
        try:
            await endpoint.handler(socket)
        except ClientDisconnected as exc:
            self.stalled += isinstance(exc, SocketStalled)
            clear_frames(exc.__traceback__)  # they may refer to the task that raised it: a cycle
        except HttpFault:
            if socket.accepted:
                raise RuntimeError("a handler may refuse a socket only before it accepts it") from None
            raise
        except Exception:
            # Without a code the client would take an internal error for a broken connection.
            socket.connection.fail(CloseCode.INTERNAL_ERROR, "internal error; see the log of the node")
            raise
        finally:
            del self._served[socket]
            self.open[endpoint.kind] -= 1
            self.budget.give(socket.client)
