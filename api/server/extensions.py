"""The server's ASGI extensions. They have their own module so that the application need not import uvicorn."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Final, Literal, TypedDict

WHOLE_RESPONSE: Final = "artemis.response"
"""ASGI extension, and the type of its message, ``WholeResponse``."""
CONNECTION: Final = "artemis.connection"
"""Key of ASGI scopes. Its value is the ``ClientConnection``."""
PLANS: Final = "artemis.plans"
"""Key of ASGI scopes. Its value is the ``ConnectionPlans``."""
SOCKET: Final = "artemis.socket"
"""ASGI extension of WebSocket scopes. Its value is the ``SocketProtocol``."""


class WholeResponse(TypedDict):
    """An ASGI message with a complete response."""

    type: Literal["artemis.response"]
    status: int
    head: bytes
    """Header lines, each ended by CRLF, including content-length."""
    body: bytes
    rest: Sequence[bytes]
    """Further pieces of a long body."""


class ClientConnection:
    """The application's handle on a client connection.

    Implements the ``Connection`` protocol of ``service/work.py``.
    """

    is_half_closed = False
    on_gone: Callable[[], None] | None = None
    """Called when the client closes the connection, or its sending side."""
    is_streaming = False
    """A streamed watch is in progress."""
    stream_source: bytes | None = None
    """The cached body from which the response in progress is streamed."""
    move_to: str | None = None
    """The URL of a member with fewer clients. If it is set, the client is asked to continue there."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, transport: asyncio.Transport, reserve: Callable[[int], None]
    ) -> None:
        self.loop = loop
        self._transport = transport
        self.reserve = reserve

    @property
    def is_closed(self) -> bool:
        return self._transport.is_closing()

    @property
    def is_drained(self) -> bool:
        """Whether the connection is open, and the kernel has taken everything that was written to it."""
        return not (self._transport.is_closing() or self._transport.get_write_buffer_size())

    def write(self, data: bytes) -> None:
        """Continue a streamed response from outside the task of its request. Check ``is_drained`` first."""
        self._transport.write(data)

    def close(self) -> None:
        """Close the connection once everything is written."""
        self._transport.close()

    def abort(self) -> None:
        self._transport.abort()
