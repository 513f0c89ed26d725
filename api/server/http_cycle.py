"""One HTTP request on a connection, and its response.

uvicorn validates each header with two regular expressions and writes head and body separately: two system calls and
ten microseconds, although most of our headers are constants. So scopes have the ASGI extension ``WHOLE_RESPONSE``, with
which an application may send a complete, already encoded response in one message. uvicorn handles all other messages.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Coroutine, Sequence
from typing import Any, Final, cast

from uvicorn._types import (
    ASGI3Application,
    ASGIReceiveCallable,
    ASGIReceiveEvent,
    ASGISendCallable,
    ASGISendEvent,
    Scope,
)
from uvicorn.protocols.http.flow_control import FlowControl
from uvicorn.protocols.http.httptools_impl import STATUS_LINE, RequestResponseCycle

from artemis.api.server.extensions import CONNECTION, WHOLE_RESPONSE, WholeResponse
from artemis.api.server.response_memory import BodyId

MOVE_TO: Final = b"x-artemis-move-to"
"""Response header with the URL of a member that has fewer clients (``mover.py``)."""
COPIED_BYTES_MAX: Final = 64 * 1024
"""A longer body is written separately: copying it would take longer than a second write."""


def status_line(status: int) -> bytes:
    """The first line of an HTTP/1.1 response, with its CRLF."""
    return STATUS_LINE[status]


def _memory_of(pieces: Sequence[bytes]) -> tuple[int, list[BodyId]]:
    """The total size of the small pieces, and the large ones, which other connections may be sending too."""
    small_bytes = sum([len(piece) for piece in pieces if len(piece) <= COPIED_BYTES_MAX])
    return small_bytes, [BodyId.of(piece) for piece in pieces if len(piece) > COPIED_BYTES_MAX]


class BoundedFlowControl(FlowControl):
    """Flow control that keeps reading paused while the input buffer is ``full``."""

    full = False
    _unsent: tuple[int, Sequence[BodyId]] = 0, ()
    """The memory of the last long response: the bytes of its small pieces, and its large pieces. uvloop keeps all of it
    until the client has read its end."""
    drains = 0
    """How many times the write buffer has drained after writing was paused."""

    ciphertext_bytes = 0
    """With TLS, the memory for the encrypted part of a large piece. It is not shared with other connections."""

    def __init__(self, transport: asyncio.Transport, stalled: Callable[[int, Collection[BodyId]], None]) -> None:
        """``stalled`` charges the responses that a slow client has not read to the memory limit."""
        super().__init__(transport)
        self._stalled = stalled

    def set_response(self, pieces: Sequence[bytes]) -> None:
        """Record the pieces that the transport is about to send without copying them."""
        self._unsent = _memory_of(pieces) if pieces else (0, ())

    def report_unread(self, waiting: Sequence[bytes] = ()) -> None:
        """Charge the last long response, and the pieces of one that is ``waiting`` behind it, to the memory limit."""
        small_bytes, large = self._unsent
        more_bytes, more_large = _memory_of(waiting)
        own_bytes = small_bytes + more_bytes + (self.ciphertext_bytes if large else 0)
        self._stalled(own_bytes, [*large, *more_large])

    def report_unread_stream(self, source: bytes) -> None:
        """Charge the buffered chunks of a streamed response, and the shared body that they are made from."""
        self._stalled(self._transport.get_write_buffer_size(), [BodyId.of(source)])

    def resume_reading(self) -> None:
        if not self.full:
            super().resume_reading()


class RequestCycle(RequestResponseCycle):
    """uvicorn's state of one request, extended for ``WHOLE_RESPONSE`` and half-closed connections."""

    flow: BoundedFlowControl
    scope: Any
    """Untyped because we add keys to uvicorn's ``HTTPScope``."""
    whole_body: bytes | None = None
    """The body of a request that arrived in one piece, until the application reads it."""
    half_closed = False
    """The client has closed its sending side. It may still read the response, or be gone."""
    _reported_disconnect = False
    _ends_by_closing = False

    def run_asgi(self, app: ASGI3Application) -> Coroutine[Any, Any, None]:
        async def run(scope: Scope, receive: ASGIReceiveCallable, send: ASGISendCallable) -> None:
            await app(scope, receive, send)
            # An application that was told of a disconnect may drop its response. uvicorn would log that as an error,
            # because it takes a half-closed connection for an open one.
            if self._reported_disconnect and not self.response_complete:
                self.disconnected = True
                self.transport.close()

        return super().run_asgi(run)

    async def receive(self) -> ASGIReceiveEvent:
        if self.whole_body is not None and not self.disconnected:
            body, self.whole_body = self.whole_body, None
            if self.half_closed:
                self.message_event.clear()
            return {"type": "http.request", "body": body, "more_body": False}
        if self.half_closed and not self.more_body and not self.message_event.is_set():
            self._reported_disconnect = True
            return {"type": "http.disconnect"}  # the body was read, so the caller is waiting for a disconnect
        return await super().receive()

    async def send(self, message: ASGISendEvent | WholeResponse) -> None:
        if self.flow.write_paused and not self.disconnected:
            if message["type"] == WHOLE_RESPONSE and not self.transport.is_closing():
                self.flow.report_unread((message["body"], *message["rest"]))
            await self.flow.drain()
        if self.transport.is_closing():
            self.disconnected = True  # aborted by this node: uvicorn learns that one iteration later
        if (url := self.scope[CONNECTION].move_to) is not None and not self.response_started:
            self.keep_alive = False
            self.default_headers = [*self.default_headers, (MOVE_TO, url.encode())]
        if message["type"] != WHOLE_RESPONSE or self.response_started:
            self.flow.set_response(())
            if self.scope["http_version"] == "1.0":
                self._avoid_chunks(cast(dict[str, Any], message))
            await super().send(cast(ASGISendEvent, message))
            return
        if self.disconnected:
            return
        self.response_started = True
        body, rest = (b"", ()) if self.scope["method"] == "HEAD" else (message["body"], message["rest"])
        parts = [STATUS_LINE[message["status"]]]
        for name, value in self.default_headers:
            parts += (name, b": ", value, b"\r\n")
        parts += (message["head"], b"\r\n" if self.keep_alive else b"connection: close\r\n\r\n")
        if rest or len(body) > COPIED_BYTES_MAX:
            self.transport.write(b"".join(parts))
            self.flow.set_response((body, *rest))
            self.transport.writelines((body, *rest))
        else:
            parts.append(body)
            self.transport.write(b"".join(parts))
        self.response_complete = True
        self.message_event.set()
        if not self.keep_alive:
            self.transport.close()
        self.on_response()

    def _avoid_chunks(self, message: dict[str, Any]) -> None:
        """Make uvicorn end a body of unknown length by closing the connection: HTTP/1.0 has no chunked encoding."""
        if message["type"] == "http.response.start":
            self._ends_by_closing = all(name.lower() != b"content-length" for name, _ in message.get("headers", ()))
        if self._ends_by_closing:
            self.chunked_encoding = False
            self.expected_content_length = len(message.get("body", b""))
