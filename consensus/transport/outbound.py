"""Outbound connections, each of which carries this node's messages to one peer. ``dialer`` opens them."""

from __future__ import annotations

import asyncio
import socket
import ssl
from typing import Protocol, cast

from artemis.consensus.credentials import UNKNOWN, Credentials
from artemis.consensus.tls.connection import explained
from artemis.consensus.transport.frames import FRAME_BYTES_MAX, FrameWriter
from artemis.consensus.transport.handshake import HandshakeRefused
from artemis.consensus.transport.handshake_dialer import DialerHandshake
from artemis.consensus.transport.settings import ConnectionContext, set_socket_options
from artemis.consensus.transport.tls import names_of

_REPLY_BYTES_MAX = 1024


class Dialer(Protocol):
    """What a connection needs from its ``PeerDialer``."""

    peer: str

    @property
    def secret(self) -> bytes | None: ...

    def claim(self, connection: OutboundConnection) -> bool: ...

    def on_up(self, ip: str) -> None: ...

    def on_down(self) -> None: ...

    def on_removed(self) -> None: ...

    def on_foreign(self, ip: str) -> None: ...


class OutboundConnection(asyncio.BufferedProtocol):
    """One dialed connection: runs the dialer's handshake, then batches messages into frames."""

    def __init__(self, dialer: Dialer, context: ConnectionContext, ip: str) -> None:
        self.ip = ip
        self.secret = dialer.secret
        self.up = False
        """True from the handshake until the close. While it is up, messages arrive in order or the connection
        closes."""
        self.up_since: float | None = None
        self.failure = ("closed", "the peer closed the connection")
        """Why the connection ended, as (label, text)."""
        self.gone = asyncio.Event()
        self._dialer = dialer
        self._settings = context.settings
        self._counters = context.counters
        self._loop = context.loop
        self._handshake = DialerHandshake(context.identity, dialer.peer, context.nonce(), self.secret)
        self._reply = bytearray(_REPLY_BYTES_MAX)
        self._transport: asyncio.Transport | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._ended = False
        self._writer: FrameWriter | None = None
        self._parts: list[bytes] = []
        self._parts_bytes = 0
        self._written_bytes = 0
        self._drained_bytes = 0
        self._drained_at: float | None = None

    @property
    def process(self) -> bytes | None:
        """The id of the listening process, while the connection is up."""
        return self._handshake.process if self.up else None

    @property
    def credentials(self) -> Credentials:
        """The credentials that the listener presented, while the connection is up."""
        return self._handshake.credentials if self.up else UNKNOWN

    # Called by the event loop.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Set the socket options, start the handshake timeout and send the hello."""
        transport = cast("asyncio.Transport", transport)  # uvloop's transport has another base class
        self._transport = transport
        if self._ended:
            transport.abort()
            return
        if transport.get_extra_info("sockname") == transport.get_extra_info("peername"):
            # Nothing listens there, and the kernel connected the socket to itself.
            self.abort("connect", "connection refused")
            return
        connection: socket.socket = transport.get_extra_info("socket")
        set_socket_options(connection, dead_after_s=self._settings.stall_s)
        self._expect_reply(self._settings.attempt_s)
        transport.write(self._handshake.hello())

    def get_buffer(self, sizehint: int) -> bytearray:
        """Return the buffer for handshake replies. The listener sends nothing else."""
        return self._reply

    def buffer_updated(self, nbytes: int) -> None:
        """Feed received bytes to the handshake."""
        if self._ended or self._transport is None or self._timer is None:
            return
        self._handshake.names = names_of(self._transport)
        try:
            reply = self._handshake.receive(bytes(self._reply[:nbytes]))
        except HandshakeRefused as refused:
            if self._handshake.removed:
                self._dialer.on_removed()
            elif self._handshake.foreign:
                self._dialer.on_foreign(self.ip)
            said = "the peer refused: " if refused.by_peer else ""
            self.abort(refused.reason.name.lower(), f"{said}{refused}")
            return
        if reply:
            if not self._dialer.claim(self):
                self.abort("closed", "another attempt got a response first")
                return
            self._expect_reply(self._settings.handshake_s)
            self._transport.write(reply)
        if self._handshake.done:
            self._timer.cancel()
            self._writer = FrameWriter(self._handshake.frame_key)
            self.up = True
            self.up_since = self._loop.time()
            self._dialer.on_up(self.ip)

    def eof_received(self) -> None:
        """Abort the connection, because the peer has closed it."""
        # By default asyncio would keep writing to a closed peer, and drop later messages unnoticed.
        self.abort(*self.failure)

    def connection_lost(self, exc: Exception | None) -> None:
        """Record why the connection ended, and notify the dialer."""
        self.abort(*(("closed", str(exc)) if exc else self.failure))
        if self.up_since is not None:
            self._dialer.on_down()
        self.gone.set()

    # Sending.

    def send(self, payload: bytes) -> None:
        """Queue a message for the end of this event-loop iteration. Closes the connection if it cannot be sent."""
        if self._writer is None or not self.up:
            return
        size = len(payload)
        if size > FRAME_BYTES_MAX:
            self.abort("message_size", f"a message of {size} bytes; a frame takes at most {FRAME_BYTES_MAX}")
            return
        parts = self._parts
        if not parts:
            self._loop.call_soon(self.flush)
        parts.append(self._writer.head(payload))
        parts.append(payload)
        self._parts_bytes += size + self._writer.overhead_bytes
        if self._parts_bytes > self._settings.queued_bytes_max:
            self._overflow()

    def flush(self) -> None:
        """Write the queued messages."""
        if not self._parts or self._transport is None or not self.up:
            return
        data = b"".join(self._parts)
        counters = self._counters
        counters.frames_out += len(self._parts) // 2
        counters.bytes_out += len(data)
        counters.writes += 1
        self._parts.clear()
        self._parts_bytes = 0
        self._written_bytes += len(data)
        self._transport.write(data)
        if self._transport.get_write_buffer_size() > self._settings.queued_bytes_max:
            self._overflow()

    def _overflow(self) -> None:
        self.abort("queue_full", f"more than {self._settings.queued_bytes_max} bytes are unsent")

    def sweep(self, now: float) -> None:
        """Close the connection if bytes are waiting and the peer is not reading. Call periodically."""
        if self._transport is None or not self.up:
            return
        unsent = self._transport.get_write_buffer_size()
        drained = self._written_bytes - unsent
        if unsent == 0 or drained != self._drained_bytes or self._drained_at is None:
            self._drained_bytes = drained
            self._drained_at = now if unsent else None
        elif now - self._drained_at >= self._settings.stall_s:
            self.abort("stalled", f"the peer has read nothing for {self._settings.stall_s} s")

    # Closing.

    def abort(self, reason: str, text: str) -> None:
        """Close the connection and drop queued messages. Messages may be lost only when a connection ends."""
        if self._ended:
            return
        self._ended = True
        self.up = False
        self.failure = (reason, text)
        self._parts.clear()
        if self._timer is not None:
            self._timer.cancel()
        if self._transport is not None:
            self._transport.abort()

    def fail_with(self, error: ssl.SSLError) -> None:
        """Record the TLS error that is ending the connection."""
        self.failure = ("tls", explained(error))

    def _expect_reply(self, timeout_s: float) -> None:
        """Close the connection unless the next step of the handshake completes in time."""
        if self._timer is not None:
            self._timer.cancel()
        text = f"handshake not finished within {timeout_s} s"
        self._timer = self._loop.call_later(timeout_s, self.abort, "handshake_time", text)
