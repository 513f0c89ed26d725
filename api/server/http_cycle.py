"""One HTTP request of a connection, and its answer.

*Answers in one write.* uvicorn checks each header with two regular expressions and writes head and body separately.
That costs two system calls and ten microseconds, although most headers are constants here. A scope of this server has
the extension ``artemis.answer``: an application may send one message of this type with ``status``, ``head`` (header
lines, each ended by CRLF, with content-length), ``body``, and ``rest`` with the further pieces of a long body. Other
messages are handled by uvicorn.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Final, Literal, TypedDict, cast

from uvicorn._types import ASGI3Application, ASGIReceiveEvent, ASGISendEvent, HTTPScope
from uvicorn.protocols.http.flow_control import FlowControl
from uvicorn.protocols.http.httptools_impl import STATUS_LINE, HttpToolsProtocol, RequestResponseCycle

from artemis.api.server.scheduler import ClientAccount

WHOLE_RESPONSE: Final = "artemis.answer"
COPIED_BYTES_MAX: Final = 64 * 1024
"""A longer body is written separately: copying it would take longer than a second write."""


class WholeAnswer(TypedDict):
    """An ASGI message with a complete answer."""

    type: Literal["artemis.answer"]
    status: int
    head: bytes
    body: bytes
    rest: Sequence[bytes]


class Flow(FlowControl):
    """Does not read while ``full``, whoever wants more."""

    full = False
    answer_bytes = 0
    """Length of the last long answer. uvloop keeps all of it until the client has read its end."""

    def __init__(self, transport: asyncio.Transport, stalled: Callable[[int], None]) -> None:
        """``stalled`` counts the bytes that wait for a client which does not read."""
        super().__init__(transport)
        self.stalled = stalled

    def resume_reading(self) -> None:
        if not self.full:
            super().resume_reading()


class RequestCycle(RequestResponseCycle):
    """One request. uvicorn creates the object and its class is changed afterwards, so there is no ``__init__``."""

    flow: Flow
    share: ClientAccount
    half_closed = False
    """The client sends nothing more. It may read the answer, or be gone."""

    async def run_asgi(self, app: ASGI3Application) -> None:
        await self.share.run_coroutine(super().run_asgi(app))

    async def receive(self) -> ASGIReceiveEvent:
        if self.half_closed and not self.more_body and not self.message_event.is_set():
            return {"type": "http.disconnect"}  # the request was read: whoever waits here wants to know
        return await super().receive()

    async def send(self, message: ASGISendEvent | WholeAnswer) -> None:
        if self.flow.write_paused and not self.disconnected:
            if message["type"] == WHOLE_RESPONSE and not self.transport.is_closing():
                self.flow.stalled(self.flow.answer_bytes + len(message["body"]) + sum(map(len, message["rest"])))
            await self.flow.drain()
        if self.transport.is_closing():
            self.disconnected = True  # cut by this node: uvicorn is told in the next turn only, and writing would fail
        if message["type"] != WHOLE_RESPONSE or self.response_started:
            await super().send(cast(ASGISendEvent, message))
            return
        if self.disconnected:
            return
        self.response_started = True
        body, rest = message["body"], message["rest"]
        parts = [STATUS_LINE[message["status"]]]
        for name, value in self.default_headers:
            parts += (name, b": ", value, b"\r\n")
        parts.append(message["head"])
        parts.append(b"\r\n" if self.keep_alive else b"connection: close\r\n\r\n")
        apart = bool(rest) or len(body) > COPIED_BYTES_MAX
        if not apart and self.scope["method"] != "HEAD":
            parts.append(body)
        self.transport.write(b"".join(parts))
        if apart and self.scope["method"] != "HEAD":
            self.flow.answer_bytes = len(body) + sum(map(len, rest))
            self.transport.writelines((body, *rest))
        self.response_complete = True
        self.message_event.set()
        if not self.keep_alive:
            self.transport.close()
        self.on_response()


class WholeRequest(RequestCycle):
    """A request that was read to its end before it begins. What is the same in each belongs to the class: to set all
    of uvicorn's attributes takes as long as a look-up of a service."""

    access_log = False
    disconnected = False
    keep_alive = True
    waiting_for_100_continue = False
    more_body = False
    response_started = False
    response_complete = False
    chunked_encoding: bool | None = None
    expected_content_length = 0
    message_event = asyncio.Event()
    """Nobody waits for this one. ``receive`` replaces it."""

    def __init__(self, connection: HttpToolsProtocol, flow: Flow, scope: HTTPScope, body: bytes) -> None:
        self.scope = scope
        self.transport = connection.transport
        self.flow = flow
        self.logger = connection.logger
        self.default_headers = connection.server_state.default_headers
        self.on_response = connection.on_response_complete
        self._unread: bytes | None = body

    async def receive(self) -> ASGIReceiveEvent:
        if self._unread is not None and not self.disconnected:
            body, self._unread = self._unread, None
            return {"type": "http.request", "body": body, "more_body": False}
        if self.message_event is WholeRequest.message_event:
            self.message_event, self.body = asyncio.Event(), bytearray()
        return await super().receive()
