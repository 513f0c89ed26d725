"""uvicorn's WebSocket protocol, adapted to thousands of sockets and untrusted clients.

*Shared frames.* A server does not mask its frames, so a message to 5,000 sockets is encoded once.

*Bounded closing.* A transport that is told to close first waits until its buffer is written, which may be never. Here
it is aborted after ``CLOSE_S``.

*Bounded memory.* Unread output and unfinished messages of a client count towards ``held_bytes_max``.

*Bounded pongs.* A client that sends pings and reads nothing would fill the buffer with pongs. So reading from a client
pauses while it does not read.

*Bounded parsing.* One read may contain 100,000 frames of six bytes: seconds of work, during which no other client and
no member is heard. So a step parses ``BYTES_PER_STEP``, and the handler gets one message per event-loop iteration.

The scope has the ASGI extension ``SOCKET``, through which ``api/http/sockets.py`` reaches the protocol object.
"""

from __future__ import annotations

import asyncio
import itertools
import socket
from collections.abc import Coroutine
from typing import Any, TypeVar, cast

from starlette.websockets import WebSocketDisconnect
from uvicorn._types import ASGIReceiveEvent, ASGISendEvent
from uvicorn.protocols.websockets.websockets_sansio_impl import WebSocketsSansIOProtocol
from websockets.frames import CloseCode, Frame
from websockets.http11 import Request

from artemis.api.load.grid import on_grid
from artemis.api.server.config import ServerConfig
from artemis.api.server.extensions import SOCKET
from artemis.api.server.request_age import CERTIFICATE, ELAPSED
from artemis.api.service.discovery.feed import GRID_S
from artemis.consensus.transport.tls import names_of

MESSAGE_BYTES_MAX = 1024 * 1024
"""Limit for a message of a client."""
PING_S = 30.0
PONG_S = 30.0
CLOSE_S = 2.0
"""Time for a client to read the rest and respond to a close frame before it is disconnected."""
WRITE_BUFFER_BYTES = 64 * 1024
"""Unsent bytes of a socket beyond which senders wait."""
KERNEL_BUFFER_BYTES = 128 * 1024
"""The kernel's send buffer. By default it grows to megabytes for each stalled client."""
RECEIVE_BUFFER_BYTES = 64 * 1024
"""The kernel's receive buffer. It also limits a single read."""
BYTES_PER_STEP = 4 * 1024
"""Bytes of one socket parsed in one step: at most 680 frames, a few milliseconds."""
REASON_BYTES_MAX = 123
"""The longest reason that fits into a close frame."""

ROUND_TRIP = b"artemis"
"""Payload of the pings of ``round_trip``. Keep-alive pings of uvicorn have four random bytes."""

COUNTED_BYTES_MIN = 8 * 1024
"""Incoming data below this size is not charged to the memory limit: it takes less memory than the socket itself."""

_GOLDEN = 0.618033988749895
_phases = itertools.count()
T = TypeVar("T")


class SocketProtocol(WebSocketsSansIOProtocol):
    """One WebSocket."""

    config: ServerConfig
    is_resumable = False
    """Set by a handler whose client can continue at another node without missing anything."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.close_timeout = CLOSE_S
        self._abort_timer: asyncio.TimerHandle | None = None
        self._unparsed = b""
        """Bytes read but not parsed. While there are any, reading is paused."""
        self._parse_scheduled = False
        self._pong: asyncio.Future[None] | None = None
        """Done when the client responds to the ping of ``round_trip``."""
        self._age_tracker = self.config.age_tracker
        self._limiter = self.config.limiter
        self._message_bytes = 0
        """Size of the last message, while the handler may still use it."""
        self._charged_bytes = 0
        self._frame_bytes = 0
        """Size of the last frame that was sent. uvloop keeps all of it until the client has read its end."""
        self._opened_at = self._age_tracker.now()
        self._age_token = 0.0
        """The result of ``RequestAgeTracker.start`` when data last arrived while no message was waiting."""
        self.stretch = 0.75 + 0.5 * (next(_phases) * _GOLDEN % 1.0)
        """Jitter for intervals, 0.75 to 1.25, so that sockets opened together are not all due in one iteration."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._accounts = self.config.accounts_at(self.client)
        self._account = self._accounts["request"]
        self.transport.set_write_buffer_limits(high=WRITE_BUFFER_BYTES, low=0)
        plain = transport.get_extra_info("socket")
        if plain is not None:
            plain.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, KERNEL_BUFFER_BYTES)
            plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)

    def data_received(self, data: bytes) -> None:
        if not self.handshake_initiated and not self._unparsed:
            self._account = self._accounts[self.config.kind_of_unparsed(data)]
        if not self._unparsed and self.queue.empty():
            self._age_token = self._age_tracker.start(self._opened_at)
        if (
            not self._unparsed
            and len(data) <= BYTES_PER_STEP
            and not self._account.must_wait
            and not self._is_handshake_pending
        ):
            self._account.run(self._parse, data)
        elif not self.transport.is_closing():
            self._unparsed += data
            self._continue_reading()

    def _continue_reading(self) -> None:
        """Parse buffered bytes, or resume reading if there are none. Both wait until ``_may_read``."""
        if self.transport.is_closing():
            self._unparsed = b""
        elif self._unparsed:
            self.transport.pause_reading()
            if not self._parse_scheduled and self._may_read:
                self._parse_scheduled = True
                self._account.start_later(self._parse_some)
        elif self._may_read:
            self.transport.resume_reading()
        else:
            self.transport.pause_reading()

    @property
    def _may_read(self) -> bool:
        """Whether no message awaits the handler, writing is not paused, and no handshake response is pending."""
        return not self.read_paused and self.writable.is_set() and not self._is_handshake_pending

    @property
    def _is_handshake_pending(self) -> bool:
        """Whether the handshake response has yet to be sent.

        Until then, incoming frames stay buffered, because the parser could neither reply to them nor close.
        """
        if self.initial_response is not None:
            return True  # a rejection: uvicorn sets handshake_complete before the response is written
        return self.handshake_initiated and not self.handshake_complete

    def _parse_some(self) -> None:
        self._parse_scheduled = False
        if self._may_read:
            part, self._unparsed = self._unparsed[:BYTES_PER_STEP], self._unparsed[BYTES_PER_STEP:]
            self._parse(part)
            self._continue_reading()

    def _parse(self, data: bytes) -> None:
        super().data_received(data)
        self._charge_memory()

    def _charge_memory(self) -> None:
        """Charge the memory of incoming messages to the client. Close the socket if it is over the limit."""
        size = len(self._unparsed) + len(self.conn.reader.buffer) + sum(map(len, self.frames)) + self._message_bytes
        if size < COUNTED_BYTES_MIN:
            size = 0
        if size != self._charged_bytes and not self.disconnected:
            self._charged_bytes = size
            if not self._limiter.set_buffered(self.transport, self.client, size):
                self.fail(CloseCode.TRY_AGAIN_LATER, "no memory for such a long message; see held_bytes_max")

    async def receive(self) -> ASGIReceiveEvent:
        if not self.queue.empty():
            # Yield to other sockets before dequeuing the message, so that a cancellation here cannot lose it.
            await asyncio.sleep(0)
        if self.queue.empty() and self._message_bytes:
            self._message_bytes = 0
            self._charge_memory()
        message = await super().receive()
        cast(dict[str, object], message)[ELAPSED] = self._age_tracker.elapsed(self._age_token)
        if self._unparsed or not self.writable.is_set():
            # uvicorn's ``receive`` has just resumed reading. Pause it again, and schedule any buffered bytes.
            self._continue_reading()
        return message

    def handle_events(self) -> None:
        events = self.conn.events
        super().handle_events()
        if events and isinstance(last := events[-1], Frame):
            # Free the payload, because the parser keeps this frame until the next one is complete.
            last.data = b""

    def handle_cont(self, event: Frame) -> None:
        """Join fragments in one buffer.

        uvicorn's list would grow without limit, by 40 bytes even for an empty fragment.
        """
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
            # Reject invalid UTF-8 here, because uvicorn would log a traceback for each such message.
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
        self._unparsed = b""
        self._account.queue.discard(self._account, self._parse_some)
        if self._pong is not None and not self._pong.done():
            self._pong.set_exception(WebSocketDisconnect(CloseCode.ABNORMAL_CLOSURE))
        if self._abort_timer is not None:
            self._abort_timer.cancel()
            self._abort_timer = None
        super().connection_lost(exc)
        self._limiter.remove(self.transport)
        # Break reference cycles: the tracebacks of these exceptions refer to the parser.
        self.conn.parser_exc = self.conn.handshake_exc = None
        if hasattr(self, "scope"):  # absent while the handshake is throttled
            # The scope refers to this object. Both would stay in memory until a full garbage collection.
            self.scope["extensions"].pop(SOCKET, None)

    def handle_connect(self, event: Request) -> None:
        super().handle_connect(event)
        if not self.handshake_complete:  # otherwise it was rejected and has no scope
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
        self._continue_reading()

    def schedule_ping(self) -> None:
        assert self.ping_interval is not None
        delay = max(0.0, self.ping_interval * self.stretch - self.last_ping_rtt)
        self.ping_timer = self.loop.call_at(on_grid(self.loop.time() + delay, GRID_S), self.send_keepalive_ping)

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
        if message["type"] == "websocket.accept":
            # Free the handshake headers, which would take 2 kB for as long as the socket is open.
            self.request.headers.clear()
            self.response.headers.clear()
        if self._unparsed or message["type"] == "websocket.accept":
            # Decide again whether to read: uvicorn resumes reading when it sends a close, even with unparsed bytes, and
            # an accept ends the pause during the handshake.
            self._continue_reading()

    def _abort_later(self) -> None:
        if self._abort_timer is None and not self.disconnected:
            # The extra 0.5 s lets uvicorn's own close timeout fire first.
            self._abort_timer = self.loop.call_later(CLOSE_S + 0.5, self.transport.abort)

    def ask_to_move(self, url: str | None) -> bool:
        """Close a resumable socket, so that its client continues at another node (``mover.Movable``)."""
        if url is None or not self.is_resumable:
            return False
        self.fail(CloseCode.TRY_AGAIN_LATER, f"rebalancing; resume from the last revision at {url}")
        return True

    # The interface of the ``SOCKET`` extension

    def begin(self, part: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a part of the handler in a task of its own. Its time is charged to the client."""
        return asyncio.ensure_future(self._account.run_coroutine(part))

    def write_frame(self, frame: bytes) -> None:
        """Send a whole frame. Raises ``WebSocketDisconnect`` if the socket is not open."""
        if self.disconnected or self.close_sent or not self.handshake_complete or self.transport.is_closing():
            raise WebSocketDisconnect(CloseCode.ABNORMAL_CLOSURE)
        self._frame_bytes = len(frame)
        self.transport.write(frame)

    @property
    def is_ready(self) -> bool:
        """Whether a frame may be sent at once: the client reads, and is not throttled."""
        return self.writable.is_set() and not self._account.must_wait

    def push_frame(self, frame: bytes) -> bool:
        """Send a whole frame from outside the handler's task, if ``is_ready``. False if the socket is not open."""
        try:
            self._account.run(self.write_frame, frame)
        except WebSocketDisconnect:
            return False
        return True

    async def round_trip(self) -> None:
        """Return when the client has responded to a ping, and so has received all earlier messages.

        Raises ``WebSocketDisconnect``. The keep-alive closes a client that never responds. One caller at a time.
        """
        self.write_frame(b"\x89" + len(ROUND_TRIP).to_bytes(1) + ROUND_TRIP)
        self._pong = self.loop.create_future()
        try:
            await self._pong
        finally:
            self._pong = None

    def fail(self, code: int, reason: str) -> None:
        """Close with ``code``, which the client receives if it reads again soon. Then abort the connection."""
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
