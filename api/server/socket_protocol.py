"""uvicorn's WebSocket protocol, prepared for thousands of sockets.

*Shared frames.* Frames of a server are not masked. So a message to five thousand sockets is encoded once.

*An end for clients that do not read.* A transport that is told to close first waits until its buffer is written, which
may be never. Here it is cut after ``CLOSE_SECONDS``.

*Counted memory.* What a client has not read, and the messages it has not finished, count towards ``held_bytes_max``.

*Limited pongs.* A client that sends pings and reads nothing would fill the buffer with pongs. While a client does not
read, its messages are not read either.

*Small parts.* One read may contain a hundred thousand frames of six bytes: seconds of work, in which no other client
and no member is heard. So only ``BYTES_PER_ITERATION`` are parsed in each turn of the event loop, and the handler gets one
message.

The scope has the extension ``artemis.socket``, which ``api/http/sockets.py`` uses.
"""

from __future__ import annotations

import asyncio
import itertools
import socket
from collections.abc import Coroutine
from typing import Any, Final, TypeVar, cast

from starlette.websockets import WebSocketDisconnect
from uvicorn._types import ASGIReceiveEvent, ASGISendEvent
from uvicorn.protocols.websockets.websockets_sansio_impl import WebSocketsSansIOProtocol
from websockets.frames import CloseCode, Frame
from websockets.http11 import Request

from artemis.api.server.arrivals import CERTIFICATE, ELAPSED
from artemis.api.server.config import ServerConfig
from artemis.consensus.links.tls import names_of

SOCKET: Final = "artemis.socket"

MESSAGE_BYTES_MAX = 1024 * 1024
"""Limit for a message of a client."""
PING_SECONDS = 30.0
PONG_SECONDS = 30.0
CLOSE_SECONDS = 2.0
"""Time for a client to read the rest and answer a close frame. Then the connection is cut."""
WRITE_BUFFER_BYTES = 64 * 1024
"""Unsent bytes of a socket beyond which senders wait."""
KERNEL_BUFFER_BYTES = 128 * 1024
"""The kernel's send buffer. By default it grows to megabytes for each stalled client."""
RECEIVE_BUFFER_BYTES = 64 * 1024
"""The kernel's receive buffer. It also limits a single read."""
BYTES_PER_ITERATION = 4 * 1024
"""Bytes of one socket parsed in one turn: at most 680 frames, some milliseconds."""
REASON_BYTES_MAX = 123
"""What a close frame has room for."""

ROUND_TRIP = b"artemis"
"""Payload of the pings of ``round_trip``. Keep-alive pings of uvicorn have four random bytes."""

COUNTED_BYTES_MIN = 8 * 1024
"""Shorter messages cost less than the socket itself."""

_GOLDEN = 0.618033988749895
_phases = itertools.count()
T = TypeVar("T")


class SocketProtocol(WebSocketsSansIOProtocol):
    """One WebSocket."""

    config: ServerConfig

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.close_timeout = CLOSE_SECONDS
        self._abort_timer: asyncio.TimerHandle | None = None
        self._rest = b""
        """Bytes read but not parsed. While there are any, reading is paused."""
        self._reads_on = False
        """``_parse_some`` will be called."""
        self._pong: asyncio.Future[None] | None = None
        """Done when the client answers the ping of ``round_trip``."""
        self._age_tracker = self.config.age_tracker
        self._limiter = self.config.limiter
        self._message_bytes = 0
        """Size of the last message, while the handler may still use it."""
        self._counted_bytes = 0
        self._frame_bytes = 0
        """Size of the last frame that was sent. uvloop keeps all of it until the client has read its end."""
        self._accepted_at = self._age_tracker.now()
        self._begun = 0.0
        """``RequestAgeTracker.begun`` at the last byte that came when no message was waiting."""
        self.stretch = 0.75 + 0.5 * (next(_phases) * _GOLDEN % 1.0)
        """A factor for intervals, 0.75 to 1.25. Sockets that opened together must not all be due in one turn."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._account = self.config.scheduler.account(self.client)
        self.transport.set_write_buffer_limits(high=WRITE_BUFFER_BYTES, low=0)
        plain = transport.get_extra_info("socket")
        if plain is not None:
            plain.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, KERNEL_BUFFER_BYTES)
            plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)

    def data_received(self, data: bytes) -> None:
        if not self._rest and self.queue.empty():
            self._begun = self._age_tracker.start(self._accepted_at)
        if (
            not self._rest
            and len(data) <= BYTES_PER_ITERATION
            and not self._account.is_throttled
            and not self._is_unanswered
        ):
            self._account.run(self._parse, data)
        elif not self.transport.is_closing():
            self._rest += data
            self._read_on()

    def _read_on(self) -> None:
        """Parse bytes that were read already. Read more when there are none and nobody has to catch up."""
        if self.transport.is_closing():
            self._rest = b""
        elif self._rest:
            self.transport.pause_reading()
            if not self._reads_on and self._may_read:
                self._reads_on = True
                self._account.run_later(self._parse_some)
        elif self._may_read:
            self.transport.resume_reading()
        else:
            self.transport.pause_reading()

    @property
    def _may_read(self) -> bool:
        """The handler has taken every message, and the client what was written."""
        return not self.read_paused and self.writable.is_set() and not self._is_unanswered

    @property
    def _is_unanswered(self) -> bool:
        """The handshake has no answer yet. Frames wait for it: until then the parser can neither answer nor close."""
        return self.handshake_initiated and not self.handshake_complete

    def _parse_some(self) -> None:
        self._reads_on = False
        if self._may_read:
            part, self._rest = self._rest[:BYTES_PER_ITERATION], self._rest[BYTES_PER_ITERATION:]
            self._parse(part)
            self._read_on()

    def _parse(self, data: bytes) -> None:
        super().data_received(data)
        self._count()

    def _count(self) -> None:
        """Count the memory for messages. Close if there is none left."""
        size = len(self._rest) + len(self.conn.reader.buffer) + sum(map(len, self.frames)) + self._message_bytes
        if size < COUNTED_BYTES_MIN:
            size = 0
        if size != self._counted_bytes and not self.disconnected:
            self._counted_bytes = size
            if not self._limiter.set_buffered(self.transport, self.client, size):
                self.fail(CloseCode.TRY_AGAIN_LATER, "no memory for such a long message; see held_bytes_max")

    async def receive(self) -> ASGIReceiveEvent:
        if not self.queue.empty():
            await asyncio.sleep(0)  # before the message is taken: whoever is cancelled here leaves it to the next
        if self.queue.empty() and self._message_bytes:
            self._message_bytes = 0
            self._count()
        message = await super().receive()
        cast(dict[str, object], message)[ELAPSED] = self._age_tracker.elapsed(self._begun)
        if self._rest or not self.writable.is_set():
            self._read_on()  # uvicorn has just resumed reading
        return message

    def handle_events(self) -> None:
        events = self.conn.events
        super().handle_events()
        if events and isinstance(last := events[-1], Frame):
            last.data = b""  # the parser keeps this frame until the next one is complete

    def handle_cont(self, event: Frame) -> None:
        """Join fragments in one buffer. A list takes 40 bytes for each, even if empty, without a limit."""
        begun: object = self.frames[0]
        assert isinstance(begun, bytes | bytearray)
        whole = begun if isinstance(begun, bytearray) else bytearray(begun)
        whole += event.data
        if event.fin:
            self.frames = [bytes(whole)]
            self.send_receive_event_to_app()
        else:
            self.frames = [whole]  # type: ignore[list-item]

    def send_receive_event_to_app(self) -> None:
        if self.curr_msg_data_type == "text" and not self.close_sent and not _is_utf8(self.frames[0]):
            # uvicorn would log a traceback for each.
            self.frames = []
            self.conn.fail(CloseCode.INVALID_DATA)
            self.handle_parser_exception()
        else:
            self._message_bytes = len(self.frames[0])
            super().send_receive_event_to_app()

    def handle_parser_exception(self) -> None:
        if self.conn.close_sent is None:  # a bad frame that was parsed together with the handshake
            self.transport.abort()
        else:
            super().handle_parser_exception()

    def connection_lost(self, exc: Exception | None) -> None:
        self._rest = b""
        if self._pong is not None and not self._pong.done():
            self._pong.set_exception(WebSocketDisconnect(CloseCode.ABNORMAL_CLOSURE))
        if self._abort_timer is not None:
            self._abort_timer.cancel()
            self._abort_timer = None
        super().connection_lost(exc)
        self._limiter.remove(self.transport)
        self.conn.parser_exc = self.conn.handshake_exc = None  # their tracebacks refer to the parser
        if hasattr(self, "scope"):  # not before the handshake has had its turn
            # The scope refers to this object. Both would stay in memory until a full garbage collection.
            self.scope["extensions"].pop(SOCKET, None)

    def handle_connect(self, event: Request) -> None:
        super().handle_connect(event)
        if not self.handshake_complete:  # else it was refused: there is no scope
            self.scope["extensions"][SOCKET] = self  # type: ignore[assignment]
            cast(dict[str, object], self.scope)[CERTIFICATE] = sorted(names_of(self.transport) or ())

    def pause_writing(self) -> None:
        super().pause_writing()
        self._limiter.stalled(self.transport, self.client, self._frame_bytes)
        if not self.transport.is_closing():
            self.transport.pause_reading()

    def resume_writing(self) -> None:
        super().resume_writing()
        self._limiter.caught_up(self.transport)
        self._read_on()

    def schedule_ping(self) -> None:
        assert self.ping_interval is not None
        delay = max(0.0, self.ping_interval * self.stretch - self.last_ping_rtt)
        self.ping_timer = self.loop.call_later(delay, self.send_keepalive_ping)

    def handle_pong(self, event: Frame) -> None:
        if self._pong is None or bytes(event.data) != ROUND_TRIP:
            super().handle_pong(event)
        elif not self._pong.done():
            self._pong.set_result(None)

    def keepalive_timeout(self) -> None:
        super().keepalive_timeout()
        self._abort_later()

    def shutdown(self) -> None:
        super().shutdown()
        self._abort_later()

    async def run_asgi(self) -> None:
        try:
            await self._account.run_coroutine(super().run_asgi())
        finally:
            self._abort_later()

    async def send(self, message: ASGISendEvent) -> None:
        await super().send(message)
        if self._rest or message["type"] == "websocket.accept":
            self._read_on()  # a close has made uvicorn read again, or reading was paused for the handshake
        if message["type"] == "websocket.http.response.body" and self.close_sent:
            # Refused. uvicorn would log an error for each.
            self.handshake_complete = True

    def _abort_later(self) -> None:
        if self._abort_timer is None and not self.disconnected:
            # Later than the timer that uvicorn starts when it closes by itself.
            self._abort_timer = self.loop.call_later(CLOSE_SECONDS + 0.5, self.transport.abort)

    # For ``api.sockets``

    def begin(self, part: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a part of the handler in a task of its own. It shares the time of the client's other work."""
        return asyncio.ensure_future(self._account.run_coroutine(part))

    def write_frame(self, frame: bytes) -> None:
        """Send a whole frame. Raises ``WebSocketDisconnect`` if the socket is not open."""
        if self.disconnected or self.close_sent or not self.handshake_complete or self.transport.is_closing():
            raise WebSocketDisconnect(CloseCode.ABNORMAL_CLOSURE)
        self._frame_bytes = len(frame)
        self.transport.write(frame)

    async def round_trip(self) -> None:
        """Return when the client has answered a ping, and so has received all earlier messages.

        Raises ``WebSocketDisconnect``. Who never answers loses its socket to the keep-alive. One caller at a time.
        """
        self.write_frame(b"\x89" + len(ROUND_TRIP).to_bytes(1) + ROUND_TRIP)
        self._pong = self.loop.create_future()
        try:
            await self._pong
        finally:
            self._pong = None

    def fail(self, code: int, reason: str) -> None:
        """Close with ``code``, which the client receives if it reads again soon. Then the connection is cut."""
        reason = reason.encode()[:REASON_BYTES_MAX].decode(errors="ignore")
        self.stop_keepalive()
        if not (self.disconnected or self.close_sent or self.transport.is_closing()):
            self.queue.put_nowait({"type": "websocket.disconnect", "code": code, "reason": reason})
            self.conn.send_close(code, reason)
            self.transport.write(b"".join(self.conn.data_to_send()))
            self.close_sent = True
            self.transport.close()
        self._abort_later()


def _is_utf8(data: bytes) -> bool:
    if data.isascii():
        return True
    try:
        data.decode()
    except UnicodeDecodeError:
        return False
    return True
