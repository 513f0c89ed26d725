"""A TLS layer between a TCP transport and its protocol.

The TLS of asyncio and uvloop hides a connection from its protocol until the handshake is done, buffers bytes that no
limit accounts for, and cannot respond to a client that has half-closed. With this layer a protocol sees the same events
as without TLS, so all client limits apply.
"""

from __future__ import annotations

import asyncio
import re
import ssl
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, Final, cast

RECORD_BYTES: Final = 16 * 1024
"""Maximum payload of a TLS record. Data is fed in such pieces because OpenSSL's buffers never shrink."""
CHUNK_BYTES: Final = 512 * 1024
"""Bytes of a large response that are encrypted per event-loop iteration."""
AT_ONCE_BYTES_MAX: Final = 64 * 1024
"""A response of up to this size is encrypted at once."""
CIPHERTEXT_BYTES_MAX: Final = 64 * 1024 + RECORD_BYTES
"""The encrypted bytes of a large response that wait for a slow client: the TCP buffer's limit, and one more record."""

Defer = Callable[[Callable[[], None]], Callable[[], None]]
"""Schedules a callback for a later event-loop iteration, and returns a function that cancels it."""

_CLOSED_PROTOCOL: Final = asyncio.Protocol()
_HTTP_REQUEST: Final = re.compile(rb"[A-Z]{3,7} /")


def explained(error: ssl.SSLError) -> str:
    """Return a readable reason for a TLS error, such as "certificate has expired"."""
    return getattr(error, "verify_message", "") or (error.reason or str(error)).replace("_", " ").lower()


def _call_soon(step: Callable[[], None]) -> None:
    asyncio.get_running_loop().call_soon(step)


class TlsConnection(asyncio.Protocol, asyncio.Transport):
    """Acts as the protocol of a TCP transport, and as the transport of ``protocol``.

    Data written during the handshake is sent after it. ``failed`` receives the error if TLS ends the connection. If
    ``later`` is given, it schedules the handshake, which lets the server throttle that CPU-heavy step.
    ``on_plain_http`` receives the IP address of a peer that begins with an HTTP request instead of a handshake, and
    returns the response, which is sent unencrypted.
    """

    def __init__(
        self,
        context: ssl.SSLContext,
        protocol: asyncio.BaseProtocol,
        failed: Callable[[ssl.SSLError], None],
        *,
        later: Defer | None = None,
        server_side: bool = True,
        on_plain_http: Callable[[str], bytes] | None = None,
    ) -> None:
        super().__init__()
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=server_side)
        self._context = context
        self._server_side = server_side
        self._protocol = cast(asyncio.Protocol, protocol)
        self._on_error = failed
        self._on_plain_http = on_plain_http
        self._defer = later
        """None once the handshake has started."""
        self._cancel_deferred: Callable[[], None] | None = None
        self._client_hello = b""
        self._pending_writes: list[bytes] = []
        self._unsent: deque[memoryview] = deque()
        """The unencrypted rest of a large response, and later writes. The protocol is paused until this queue is
        empty."""
        self.schedule_chunk: Callable[[Callable[[], None]], None] = _call_soon
        """Schedules the encryption of a large response's next chunk. A protocol may replace it to throttle that."""
        self._tcp_paused = False
        self._close_when_sent = False
        self._handshake_done = False
        self._eof = False
        """Whether to ignore further input, because the peer or this side has closed."""

    # asyncio.Protocol, called by the TCP transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._tcp = cast(asyncio.Transport, transport)  # uvloop's transport has another base class
        self._protocol.connection_made(self)
        if not self._server_side:
            self._try_handshake()
            self._flush()

    def data_received(self, data: bytes) -> None:
        if self._defer is not None:
            # Only the ClientHello is deferred: a request may arrive with the end of the handshake and must not wait.
            # Reading continues, to notice a client that disconnects in the meantime.
            if not self._client_hello:
                self._cancel_deferred = self._defer(self._start_handshake)
            self._client_hello += data
            if len(self._client_hello) > RECORD_BYTES:
                self._tcp.pause_reading()
        elif not self._eof:
            self._receive(data)

    def _start_handshake(self) -> None:
        data, self._client_hello, self._defer, self._cancel_deferred = self._client_hello, b"", None, None
        if not self._tcp.is_closing():
            self._tcp.resume_reading()
            self._receive(data)

    def _receive(self, data: bytes) -> None:
        parts: list[bytes] = []
        ended = False
        try:
            for start in range(0, len(data), RECORD_BYTES):
                self._incoming.write(data if len(data) <= RECORD_BYTES else data[start : start + RECORD_BYTES])
                if self._handshake_done or self._try_handshake():
                    ended = ended or self._read(parts)
        except ssl.SSLError as exc:
            if self._on_plain_http is not None and not self._handshake_done and _HTTP_REQUEST.match(data):
                peer = self._tcp.get_extra_info("peername")  # None if it has already reset the connection
                self._tcp.write(self._on_plain_http(peer[0] if peer else "an unknown address"))
            else:
                self._flush()  # the alert, which tells the other end why
            self._on_error(exc)
            self._tcp.close()
            return
        self._flush()
        if parts:
            self._deliver(parts[0] if len(parts) == 1 else b"".join(parts))
        if ended:
            self._on_eof()

    def _try_handshake(self) -> bool:
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return False
        self._handshake_done = True
        for data in self._pending_writes:
            self.write(data)
        self._pending_writes.clear()
        return True

    def _read(self, parts: list[bytes]) -> bool:
        """Append the decrypted data to ``parts``. Returns True if the peer has sent close_notify."""
        with suppress(ssl.SSLWantReadError):  # an incomplete record
            while self._incoming.pending or self._tls.pending():
                part = self._tls.read(RECORD_BYTES)
                if not part:
                    return True
                parts.append(part)
        return False

    def _deliver(self, data: bytes) -> None:
        """Pass ``data`` to the protocol. Stops early for a closed buffered protocol, which frees no more space."""
        protocol: object = self._protocol
        if not isinstance(protocol, asyncio.BufferedProtocol):
            self._protocol.data_received(data)
            return
        while data and not self.is_closing():
            room = memoryview(protocol.get_buffer(len(data)))
            part = data[: len(room)]
            room[: len(part)] = part
            protocol.buffer_updated(len(part))
            data = data[len(part) :]

    def eof_received(self) -> bool:
        if self._defer is not None:
            self._tcp.close()
        elif not self._eof:
            self._on_eof()
        return True

    def _on_eof(self) -> None:
        self._eof = True
        if not self._protocol.eof_received():
            self.close()

    def connection_lost(self, exc: Exception | None) -> None:
        # Break the reference cycle with the protocol, which would otherwise last until a full garbage collection.
        protocol = self._protocol
        self._protocol, self._defer = _CLOSED_PROTOCOL, None
        self._unsent.clear()
        if self._cancel_deferred is not None:
            self._cancel_deferred()
            self._cancel_deferred = None
        protocol.connection_lost(exc)

    def pause_writing(self) -> None:
        self._tcp_paused = True
        if not self._unsent:
            self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._tcp_paused = False
        if self._unsent:
            self.schedule_chunk(self._send_more)
        else:
            self._protocol.resume_writing()

    # asyncio.Transport, called by the wrapped protocol

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if not self._handshake_done:
            self._pending_writes.append(bytes(data))
        elif self._unsent:
            self._unsent.append(memoryview(bytes(data)))
        else:
            self._send(data)

    def writelines(self, list_of_data: Iterable[bytes | bytearray | memoryview]) -> None:
        """Encrypt a large response as the client reads it. All at once, 40 MB would take 0.2 s and three copies."""
        pieces = list(list_of_data)
        if (
            not (self._server_side and self._handshake_done)
            or self.is_closing()
            or sum(map(len, pieces)) <= AT_ONCE_BYTES_MAX
        ):
            self.write(b"".join(pieces))
            return
        is_paused = self._tcp_paused or bool(self._unsent)
        self._unsent.extend(memoryview(bytes(piece)) for piece in pieces)
        if not is_paused:
            self.schedule_chunk(self._send_more)
            self._protocol.pause_writing()

    def _send_more(self) -> None:
        """Send a chunk of ``_unsent``. It ends with the record that fills the TCP buffer, which takes memory."""
        if not self._unsent:
            return
        for _ in range(CHUNK_BYTES // RECORD_BYTES):
            if self._tcp_paused or self._tcp.is_closing():
                return
            self._send_record()
            if not self._unsent:
                break
        if self._unsent:
            self.schedule_chunk(self._send_more)
        elif self._close_when_sent:
            self.close()
        elif not self._tcp_paused:
            self._protocol.resume_writing()

    def _send_record(self) -> None:
        part = bytearray()
        while len(self._unsent) > 1 and len(part) + len(self._unsent[0]) <= RECORD_BYTES:
            part += self._unsent.popleft()
        room, last = RECORD_BYTES - len(part), self._unsent[0]
        # Send before removing ``last`` from ``_unsent``, so that ``pause_writing`` does not pause the protocol again.
        self._send(part + last[:room] if part else last[:room])
        self._unsent.popleft()
        if len(last) > room:
            self._unsent.appendleft(last[room:])

    def _send(self, data: bytes | bytearray | memoryview) -> None:
        if self._tcp.is_closing():
            return
        written = self._tls.write(data[:RECORD_BYTES])
        if written == len(data):
            self._tcp.write(self._outgoing.read())
            return
        records = [self._outgoing.read()]
        view = memoryview(data)
        while written < len(data):
            written += self._tls.write(view[written : written + RECORD_BYTES])
            records.append(self._outgoing.read())
        self._tcp.write(b"".join(records))

    def _flush(self) -> None:
        if self._outgoing.pending:
            self._tcp.write(self._outgoing.read())

    def close(self) -> None:
        if self._unsent:
            self._close_when_sent = self._eof = True
        elif not self._tcp.is_closing():
            with suppress(ssl.SSLError):  # send close_notify without waiting for the peer's
                self._tls.unwrap()
            self._flush()
            self._tcp.close()

    def abort(self) -> None:
        self._tcp.abort()

    def is_closing(self) -> bool:
        return self._close_when_sent or self._tcp.is_closing()

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = cast(asyncio.Protocol, protocol)

    def get_protocol(self) -> asyncio.BaseProtocol:
        return self._protocol

    def is_reading(self) -> bool:
        return self._tcp.is_reading()

    def pause_reading(self) -> None:
        self._tcp.pause_reading()

    def resume_reading(self) -> None:
        self._tcp.resume_reading()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._tcp.set_write_buffer_limits(high, low)

    def get_write_buffer_size(self) -> int:
        return self._tcp.get_write_buffer_size() + sum(map(len, self._unsent))

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        if name == "sslcontext":
            return self._context
        return self._tls if name == "ssl_object" else self._tcp.get_extra_info(name, default)
