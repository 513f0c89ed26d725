"""uvicorn's HTTP protocol, faster and with more limits. A single request and its answer are in ``http_cycle.py``.

*Refusals.* On a refused connection (``admission.py``) requests do not reach the application, and the answer says that
nothing was applied. Probes are still answered. Otherwise a platform would restart a busy node
and send its clients to other busy nodes.

*Few requests at a time.* One packet may contain fourteen thousand requests. Parsing them together would take 0.2 s and
40 MB. So a client's next bytes are parsed when its last request is answered.

*Limited heads.* uvicorn limits neither the head of a request nor the data after the last chunk. Its parser copies a
header again for each part that arrives: a header of 100 MB would block the event loop for seconds.

*Known heads.* The parser is left out for a request that came whole and has a head that was parsed before.

*No task.* Look-ups, heartbeats and registrations (``NodeApplication.brief_paths``) run without a task of asyncio. With
a known head they begin at once, and a stale look-up is answered in the call that read it.

*Ignored upgrades.* The parser ends a request whose client offers another protocol at its head, and uvicorn would serve
it without its body. Java's ``HttpClient`` and ``curl --http2`` offer HTTP/2 with every request. Only a WebSocket
handshake at the path of a WebSocket is accepted. Other requests are parsed again without the offer.

*Half-closed connections.* A client may close its sending side after its last request, and gets its answers.

*One timer.* uvicorn sets a timer after each answer and cancels it with the next request, which is a twentieth of the
work of a look-up. Here an answer only notes the end of the idle time, and a single timer checks it.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple, cast

import httptools
from uvicorn._types import ASGI3Application, HTTPScope
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol, RequestResponseCycle

from artemis.api.server.arrivals import CERTIFICATE, ELAPSED
from artemis.api.server.config import NodeApplication, ServerConfig
from artemis.api.server.connection_limiter import ALWAYS_SERVED, refuse
from artemis.api.server.header_cache import HEAD_END
from artemis.api.server.http_cycle import WHOLE_RESPONSE, Flow, RequestCycle, WholeRequest
from artemis.consensus.links.tls import names_of

HEAD_BYTES_MAX: Final = 32 * 1024
"""Limit for the URL and all headers of a request. Web servers usually allow 8 to 64 KiB."""

PART_BYTES_MIN: Final = 256
"""Parsed together, even if it contains several requests: at most fourteen."""
SMALL_BYTES: Final = 1024
"""Parsed at once, also for a greedy client: it may be a probe. Its handler waits, and then the next bytes."""
PARTS_PER_ITERATION: Final = 64
"""Parts parsed in one turn of the event loop. A part ends with a head, or after ``HEAD_BYTES_MAX``."""
CHUNKS_PER_ITERATION: Final = 5_000
"""Parts of a body after which the turn ends: each takes a microsecond, and may have a single byte."""
KEPT_BYTES_MAX: Final = 64 * 1024
"""With more bytes waiting for an answer, nothing is read from their client."""

_HEAD_TOO_LARGE: Final = b"the URL and headers must have at most %d bytes together" % HEAD_BYTES_MAX
_REFUSED_HEAD: Final = (
    b"HTTP/1.1 431 Request Header Fields Too Large\r\ncontent-type: text/plain; charset=utf-8\r\ncontent-length: %d\r\n"
    b"connection: close\r\nx-artemis-outcome: not-applied\r\n\r\n%b" % (len(_HEAD_TOO_LARGE), _HEAD_TOO_LARGE)
)


class Kept(NamedTuple):
    """Bytes from ``start`` on that were read but not parsed."""

    data: bytes
    start: int
    elapsed: Callable[[], float]
    """Seconds since the client sent them."""


class HttpProtocol(HttpToolsProtocol):
    """One HTTP connection."""

    config: ServerConfig
    cycle: RequestCycle | None  # type: ignore[assignment]
    """The last request; None before the first one."""
    scope: dict[str, Any]  # type: ignore[assignment]
    """That of the last request. uvicorn's type has no room for more."""
    _chunks = 0
    """Parts of bodies in this turn."""
    _unparsed = 0
    """Bytes since the last start of a request or part of a body. They belong to a head, or little more."""
    _idle_until: float | None = None
    """Time to close, on the clock of the event loop; None unless ``idle``."""
    _is_between = True
    """The parser has read all requests to their ends."""
    _begun = 0.0
    """``RequestAgeTracker.begun`` at the first byte of the request."""
    _waited: Callable[[], float] | None = None
    """Seconds since the bytes were sent that are being parsed; None if they have just come."""
    _at_end = False
    """The client sends nothing more."""
    _reads_on = False
    """``_read_on`` will be called."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self._age_tracker, self._limiter = self.config.age_tracker, self.config.limiter
        self._scheduler, self._header_cache = self.config.scheduler, self.config.header_cache
        self._account = self._scheduler.account(self.client)
        self._accepted_at = self._age_tracker.now()
        self._place: dict[str, Any] = {}
        """What all scopes of the connection have."""
        self._kept: deque[Kept] = deque()
        self._kept_bytes = 0
        self.flow: Flow = Flow(transport, partial(self._limiter.stalled, transport, self.client))
        self._limiter.add(transport, self.client)
        self._brief_paths = self.config.brief_paths if self._limiter.refusal(transport) is None else ()

    def data_received(self, data: bytes) -> None:
        self._unset_keepalive_if_required()
        if self._kept or (len(data) > SMALL_BYTES and self._account.is_throttled):
            self._keep(data, 0)
        else:
            self._account.run(self._parse, data, 0)
        if self._kept:
            self._read_on_later()

    @property
    def is_answering(self) -> bool:
        """A request was read to its end and has no answer yet."""
        cycle = self.cycle
        return bool(self.pipeline) or not (cycle is None or cycle.more_body or cycle.response_complete)

    def _parse(self, data: bytes, start: int) -> None:
        """Parse until a request is complete or the turn is over. Keep the rest."""
        last = self.cycle
        begins = start == 0 and self._is_between
        if begins and last is not None and last.response_complete and self._serve_known(data):
            return
        self._chunks = 0
        for _ in range(PARTS_PER_ITERATION):
            if self.is_answering or self._chunks >= CHUNKS_PER_ITERATION:
                break
            end = data.find(HEAD_END, start + PART_BYTES_MIN, start + HEAD_BYTES_MAX)
            part = data[start : end + len(HEAD_END) if end >= 0 else start + HEAD_BYTES_MAX]
            start += len(part)
            self._unparsed += len(part)
            self._feed(part)
            if self._unparsed > HEAD_BYTES_MAX:
                self._refuse_head()
            if start >= len(data) or self not in self.connections or self.transport.is_closing():
                if begins and self._is_between and self.cycle is not last:
                    self._remember(data)
                return  # all is parsed, or the connection is a WebSocket by now, or closed
        self._keep(data, start, first=True)

    def _serve_known(self, data: bytes) -> bool:
        """Begin the request ``data`` without the parser. False if that has to read it."""
        found = self._header_cache.find(data)
        if found is None:
            return False
        parsed, body = found
        self._unparsed = 0
        self._begun = self._age_tracker.start(self._accepted_at)
        self.scope = {**parsed, **self._place, ELAPSED: self._elapsed()}
        self.cycle = WholeRequest(self, self.flow, cast(HTTPScope, self.scope), body)
        app = cast(ASGI3Application, self.app)
        if parsed["path"] in self._brief_paths and not self._account.is_throttled:
            self._account.step(RequestResponseCycle.run_asgi(self.cycle, app))
        else:
            self._start_asgi_task(self.cycle, app)
        return True

    def _remember(self, data: bytes) -> None:
        """``data`` was parsed. If it is one request like most, the next one with its head needs no parser."""
        cycle = self.cycle
        assert cycle is not None
        # A refused connection cannot become a WebSocket. Its handshakes were parsed without their offer.
        refused = self._limiter.refusal(self.transport) is not None
        if cycle.keep_alive and not cycle.waiting_for_100_continue and not refused:
            self._header_cache.keep(data, cycle.scope, len(cycle.body))

    def _keep(self, data: bytes, start: int, *, first: bool = False) -> None:
        kept = Kept(data, start, self._waited or self._age_tracker.elapsed(self._age_tracker.start(self._accepted_at)))
        (self._kept.appendleft if first else self._kept.append)(kept)
        self._kept_bytes += len(data) - start
        if not self._limiter.set_buffered(self.transport, self.client, self._kept_bytes):
            self.transport.abort()
        elif self._kept_bytes > KEPT_BYTES_MAX:
            self.flow.full = True
            self.flow.pause_reading()

    def _read_on_later(self) -> None:
        """Parse what was kept, unless an answer comes first."""
        if self._kept and not self._reads_on and not self.is_answering:
            self._reads_on = True
            self._account.run_later(self._read_on)

    def _read_on(self) -> None:
        self._reads_on = False
        if self.transport.is_closing():
            return
        data, start, self._waited = self._kept.popleft()
        self._kept_bytes -= len(data) - start
        if self.flow.full and self._kept_bytes <= KEPT_BYTES_MAX:
            self.flow.full = False
            self.flow.resume_reading()
        self._limiter.set_buffered(self.transport, self.client, self._kept_bytes)
        self._parse(data, start)
        self._waited = None
        if self in self.connections:
            self._read_on_later()
            if self._at_end and not self._tell_end():
                self.transport.close()

    def _feed(self, data: bytes) -> None:
        """As uvicorn's ``data_received``, but for upgrades that are ignored."""
        try:
            while data:
                try:
                    self.parser.feed_data(data)
                    return
                except httptools.HttpParserUpgrade as upgrade:
                    if self._should_upgrade():
                        self.handle_websocket_upgrade()
                        return
                    data = self._head_without_offer() + data[upgrade.args[0] :]
                    self.parser = httptools.HttpRequestParser(self)
                    self.parser.set_dangerous_leniencies(lenient_data_after_close=True)  # as uvicorn's
        except httptools.HttpParserError:
            self.send_400_response("Invalid HTTP request received.")

    def _head_without_offer(self) -> bytes:
        """The head of the request, without ``Upgrade``. Raises ``HttpParserError`` for CONNECT."""
        method = self.parser.get_method()
        if method == b"CONNECT":
            raise httptools.HttpParserError("this server is no proxy")
        lines = [b"%b %b HTTP/%b\r\n" % (method, self.url, self.parser.get_http_version().encode())]
        lines += [b"%b: %b\r\n" % (name, value) for name, value in self.headers if name != b"upgrade"]
        return b"".join((*lines, b"\r\n"))

    def _should_upgrade(self) -> bool:
        """Whether the request is a handshake for a WebSocket that exists."""
        if self._limiter.refusal(self.transport) is not None:
            return False
        offers = b",".join(value for name, value in self.headers if name == b"upgrade").lower().split(b",")
        if self.parser.get_method() != b"GET" or b"websocket" not in map(bytes.strip, offers):
            return False
        path = httptools.parse_url(self.url).path.decode("latin-1")
        return not isinstance(self.app, NodeApplication) or self.app.has_socket(path)

    def handle_websocket_upgrade(self) -> None:
        # The handshake may name one protocol only, and the client may have offered several.
        self.headers[:] = [header for header in self.headers if header[0] != b"upgrade"]
        self.headers.append((b"upgrade", b"websocket"))
        super().handle_websocket_upgrade()
        # The parser refers to this object. Both would stay in memory until a full garbage collection.
        del self.parser

    def eof_received(self) -> bool:  # type: ignore[override]
        """Keep the connection open while the client has an answer to get."""
        self._at_end = True
        return self._tell_end()

    def _tell_end(self) -> bool:
        """Tell the last request that nothing follows. False if no answer is due."""
        if self._kept:
            return True
        cycle = self.cycle
        if cycle is None or cycle.response_complete or cycle.more_body:
            return False
        cycle.keep_alive = False
        cycle.half_closed = True
        cycle.message_event.set()
        return True

    def _refuse_head(self) -> None:
        if self.transport.is_closing():
            return
        if self.cycle is None or self.cycle.response_complete:
            self.transport.write(_REFUSED_HEAD)
        # Otherwise an answer is being sent, and nothing may come between its parts.
        self.transport.close()

    def on_message_begin(self) -> None:
        super().on_message_begin()
        self._unparsed = 0
        self._is_between = False
        if not self._place:  # the first request comes after the handshake of TLS
            self._place = {
                "server": self.server,
                "client": self.client,
                "scheme": self.scheme,
                "extensions": {WHOLE_RESPONSE: {}},
            }
            if names := names_of(self.transport):
                self._place[CERTIFICATE] = sorted(names)
        self.scope.update(self._place)
        self._begun = self._age_tracker.start(self._accepted_at)

    def on_headers_complete(self) -> None:
        if self.cycle is None:
            self._limiter.mark_active(self.transport)
        if not self.parser.should_upgrade() or self._should_upgrade():
            super().on_headers_complete()

    def on_body(self, body: bytes) -> None:
        super().on_body(body)
        self._unparsed = 0
        self._chunks += 1

    def on_message_complete(self) -> None:
        if self.parser.should_upgrade():
            return  # a WebSocket, or a head that is parsed again without the offer
        self._is_between = True
        self.scope[ELAPSED] = self._elapsed()
        super().on_message_complete()

    def _elapsed(self) -> Callable[[], float]:
        """Seconds since the request was sent whose last byte has come."""
        elapsed = self._age_tracker.elapsed(self._begun)
        return self._waited if self._waited is not None and self._waited() > elapsed() else elapsed

    @property
    def idle(self) -> bool:
        """Between two requests, with no byte of the next one here."""
        return self._idle_until is not None

    def on_response_complete(self) -> None:
        """As uvicorn's, but for the timer."""
        self.server_state.total_requests += 1
        if self.transport.is_closing():
            return
        if self.flow.read_paused:
            self.flow.resume_reading()
        if self.pipeline:
            self._start_asgi_task(*self.pipeline.pop())
        if self._kept or self.is_answering:
            self._read_on_later()
            return
        self._idle_until = self.loop.time() + self.timeout_keep_alive
        if self.timeout_keep_alive_task is None:
            self._look_after(self.timeout_keep_alive)

    def timeout_keep_alive_handler(self) -> None:
        self.timeout_keep_alive_task = None
        if self._idle_until is None:
            return  # the end of the request that is under way sets the timer again
        left_s = self._idle_until - self.loop.time()
        if left_s > 0:
            self._look_after(left_s)
        else:
            super().timeout_keep_alive_handler()

    def pause_writing(self) -> None:
        super().pause_writing()
        self.transport.set_write_buffer_limits(high=64 * 1024, low=0)  # the answer is in memory until its last byte
        self.flow.stalled(self.flow.answer_bytes)

    def resume_writing(self) -> None:
        super().resume_writing()
        self._limiter.caught_up(self.transport)

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._limiter.remove(self.transport)
        # Requests that never began refer to this object. All would stay in memory until a full garbage collection.
        self.pipeline.clear()
        self.cycle = None
        if self.timeout_keep_alive_task is not None:
            self.timeout_keep_alive_task.cancel()

    def _look_after(self, seconds: float) -> None:
        self.timeout_keep_alive_task = self.loop.call_later(seconds, self.timeout_keep_alive_handler)

    def _unset_keepalive_if_required(self) -> None:
        # Called when bytes arrive. The timer keeps running (see the top of this file).
        self._idle_until = None

    def _start_asgi_task(self, cycle: RequestResponseCycle, app: ASGI3Application) -> None:
        if not isinstance(cycle, RequestCycle):
            cycle.__class__ = RequestCycle
        if cycle.scope["path"] in self._brief_paths:
            # Not yet: the parser may have the body too.
            self.loop.call_soon(self._account.resume, RequestResponseCycle.run_asgi(cycle, app))
            return
        is_probe = cycle.scope["path"] in ALWAYS_SERVED
        cast(RequestCycle, cycle).share = (
            self._scheduler.account(self.client, probes=True) if is_probe else self._account
        )
        refusal = self._limiter.refusal(self.transport)
        if refusal is not None and not is_probe:
            app = cast(ASGI3Application, partial(refuse, refusal))
        super()._start_asgi_task(cycle, app)
