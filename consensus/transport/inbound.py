"""Inbound connections, which deliver messages from peers. This node sends nothing on them after the handshake."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from typing import cast

from artemis.consensus import messages
from artemis.consensus.tls.connection import explained
from artemis.consensus.transport.frames import FrameReader
from artemis.consensus.transport.handshake import HandshakeRefused, PeerProcess, RefusalReason, refusal
from artemis.consensus.transport.handshake_listener import ListenerHandshake
from artemis.consensus.transport.settings import ConnectionContext, set_socket_options
from artemis.consensus.transport.tls import names_of
from artemis.errors import DataDamaged

HANDSHAKE_BYTES_MAX = 1024
"""Maximum bytes read from a connection before its handshake has succeeded."""
LARGE_FRAME_BYTES = 32 * 1024
LARGE_FRAME_FACTOR = 3
"""Multiplies the timeout ``frame_s`` once ``LARGE_FRAME_BYTES`` of a frame have arrived. In slow start, TCP needs about
ten round trips for the largest messages."""


class InboundConnection(asyncio.BufferedProtocol):
    """One accepted connection: runs the listener's handshake, then decodes frames into messages."""

    def __init__(self, owner: InboundConnections, context: ConnectionContext, address: str) -> None:
        self.peer = ""
        """The peer's id, or "" until the handshake has succeeded."""
        self.address = address
        self._owner = owner
        self._settings = context.settings
        self._counters = context.counters
        self._events = context.events
        self._loop = context.loop
        self._tls = context.tls
        self._transport: asyncio.Transport | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._closed = False
        self._handshake = ListenerHandshake(context.identity, context.nonce(), owner.running)
        self._hello = bytearray(HANDSHAKE_BYTES_MAX)
        self._hello_bytes = 0
        self._reader: FrameReader | None = None
        self._paused = False
        self._swept_frames = 0
        self._swept_at: float | None = None

    @property
    def introduced(self) -> bool:
        """True if the peer has sent a valid hello. This does not authenticate it: a hello can be replayed."""
        return self._handshake.introduced

    @property
    def secret(self) -> bytes | None:
        """The secret that the peer has proved."""
        return self._handshake.secret

    # Called by the event loop.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Set the socket options and start the handshake timeout."""
        transport = cast("asyncio.Transport", transport)  # uvloop's transport has another base class
        self._transport = transport
        if self._closed:
            transport.abort()
            return
        settings = self._settings
        connection: socket.socket = transport.get_extra_info("socket")
        set_socket_options(connection, dead_after_s=settings.stall_s)
        self._begin_step()

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the frame reader's free space, or the small handshake buffer until the peer is authenticated."""
        if self._reader is not None:
            return self._reader.room()
        # The handshake fails before this buffer is full.
        return memoryview(self._hello)[self._hello_bytes :]

    def buffer_updated(self, nbytes: int) -> None:
        """Feed received bytes to the handshake or the frame reader."""
        if self._closed:
            return
        self._counters.bytes_in += nbytes
        if self._reader is None:
            self._continue_handshake(nbytes)
        else:
            self._reader.received(nbytes)
            self._deliver_slice()

    def connection_lost(self, exc: Exception | None) -> None:
        """Release the connection and unregister it."""
        self.close()
        self._transport = None  # with TLS this is a reference cycle, which only a full collection would free
        self._owner.gone(self)

    # The handshake.

    def _begin_step(self) -> None:
        """Restart the timeout. TLS, the hello and the proof each get their own, since each can take a round trip."""
        self._cancel_timer()
        self._timer = self._loop.call_later(self._settings.handshake_s, self._on_handshake_timeout)

    def _continue_handshake(self, count: int) -> None:
        assert self._transport is not None
        data = bytes(self._hello[self._hello_bytes : self._hello_bytes + count])
        self._hello_bytes += count
        try:
            self._check_tls()
            reply = self._handshake.receive(data)
        except HandshakeRefused as refused:
            self._owner.refused(self, refused.reason.name.lower(), str(refused))
            self._close_with_reply(refused.reply)
            return
        if reply:
            self._begin_step()
            self._transport.write(reply)
        if self._handshake.peer is not None:
            self._cancel_timer()
            self.peer = self._handshake.peer
            self._reader = FrameReader(self._handshake.frame_key)
            self._owner.on_authenticated(self)
            self._events.on_credentials(self.peer, self._handshake.credentials)

    def check_certificate(self) -> None:
        """Reject a certificate that names no member, such as a client's, before anything else is read."""
        if not self._closed:
            self._begin_step()
            self._continue_handshake(0)

    def _check_tls(self) -> None:
        if self._tls is not None and self._transport is not None and not self._handshake.introduced:
            self._handshake.names = names_of(self._transport)
            if self._handshake.names is None and self._tls.mode == "require":
                raise refusal(RefusalReason.PLAIN)

    def _close_with_reply(self, reply: bytes) -> None:
        """Close after sending a misconfigured peer the reason, so that both nodes log it."""
        assert self._transport is not None
        self._closed = True
        if reply:
            self._transport.write(reply)
            self._transport.close()
        else:
            self.close()

    def _on_handshake_timeout(self) -> None:
        if not self._closed:
            self._owner.refused(self, "handshake_time", f"handshake not finished within {self._settings.handshake_s} s")
        self.close()

    # Frames.

    def _deliver_slice(self) -> None:
        """Deliver up to ``frames_per_turn`` complete frames. The rest follow in the next event-loop iteration."""
        reader = self._reader
        assert reader is not None
        counters, on_message, peer = self._counters, self._events.on_message, self.peer
        for _ in range(self._settings.frames_per_turn):
            if self._closed:
                return
            try:
                payload = reader.next()
                message = None if payload is None else messages.decode(payload)
            except DataDamaged as damage:
                self._refuse("frame", str(damage))
                break
            if message is None:
                self._resume()
                break
            counters.frames_in += 1
            on_message(peer, message)
        else:
            self._pause()
        self._events.on_read_finished()

    def _pause(self) -> None:
        """Stop reading until the next slice, so that TCP applies backpressure to the sender."""
        if self._closed or self._transport is None:
            return
        if not self._paused:
            self._paused = True
            self._transport.pause_reading()
        self._loop.call_soon(self._deliver_slice)

    def _resume(self) -> None:
        if self._paused and self._transport is not None:
            self._paused = False
            self._transport.resume_reading()

    def sweep(self, now: float) -> None:
        """Close the connection if a frame has been incomplete for too long. Call periodically."""
        reader = self._reader
        if reader is None or self._closed:
            return
        timeout_s = self._settings.frame_s
        if reader.buffered_bytes >= LARGE_FRAME_BYTES:
            timeout_s *= LARGE_FRAME_FACTOR
        waiting = reader.buffered_bytes > 0
        if not waiting or reader.frames != self._swept_frames or self._swept_at is None:
            self._swept_frames = reader.frames
            self._swept_at = now if waiting else None
        elif now - self._swept_at >= timeout_s:
            self._refuse("frame_time", f"a frame was incomplete for {timeout_s} s")

    # Closing.

    def _refuse(self, reason: str, text: str) -> None:
        self._owner.refused(self, reason, text)
        self.close()

    def close(self) -> None:
        """Close the connection and discard undelivered frames."""
        self._closed = True
        self._cancel_timer()
        if self._transport is not None:
            self._transport.abort()

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


class InboundConnections:
    """Tracks this node's inbound connections: at most one per peer, and a bounded number of unauthenticated ones."""

    def __init__(
        self,
        context: ConnectionContext,
        on_peer: Callable[[InboundConnection], None],
        running: Callable[[str], PeerProcess | None],
    ) -> None:
        """``on_peer`` is called with each authenticated connection. ``running`` is passed to ``ListenerHandshake``."""
        self.running = running
        self.by_peer: dict[str, InboundConnection] = {}
        self._context = context
        self._on_peer = on_peer
        self._open: set[InboundConnection] = set()
        self._unauthenticated: dict[InboundConnection, None] = {}
        """Connections that are still in the handshake, oldest first."""
        self._gone = asyncio.Event()

    def new_connection(self, address: str) -> InboundConnection:
        """Create the protocol for an accepted connection from ``address``."""
        if len(self._unauthenticated) >= self._context.settings.unauthenticated_max:
            self._evict_oldest_handshake()
        connection = InboundConnection(self, self._context, address)
        self._open.add(connection)
        self._unauthenticated[connection] = None
        return connection

    def _evict_oldest_handshake(self) -> None:
        """Close the oldest unauthenticated connection, preferring one that has not sent a hello.

        Refusing the new connection instead would let idle, unauthenticated peers fill every slot and lock members out.
        """
        waiting = self._unauthenticated
        oldest = next((one for one in waiting if not one.introduced), None) or next(iter(waiting))
        self.refused(oldest, "too_many", f"{len(waiting)} connections are still in their handshake")
        oldest.close()
        waiting.pop(oldest, None)

    def on_authenticated(self, connection: InboundConnection) -> None:
        """Register ``connection`` for its peer, replacing any older one."""
        peer = connection.peer
        self._context.counters.accepted += 1
        self._unauthenticated.pop(connection, None)
        older = self.by_peer.get(peer)
        if older is not None:
            # The old connection's remaining messages are older than those of the new connection. Delivering them would
            # break the order.
            self.refused(older, "replaced", f"{peer} opened a newer connection from {connection.address}")
            older.close()
        self.by_peer[peer] = connection
        self._on_peer(connection)

    def secured(self, connection: asyncio.BaseProtocol) -> asyncio.BaseProtocol:
        """Return ``connection``, wrapped in TLS if this node uses it."""
        assert isinstance(connection, InboundConnection)
        tls = self._context.tls
        if tls is None:
            return connection
        return tls.accepted(
            connection, lambda error: self.refused(connection, "tls", explained(error)), connection.check_certificate
        )

    def refused(self, connection: InboundConnection, reason: str, text: str) -> None:
        """Count and log the reason for closing ``connection``."""
        peer = connection.peer
        self._context.counters.refused[reason] += 1
        self._context.log.warn(
            (peer, reason), f"closed connection from {peer or 'unproven'} {connection.address}: {text}"
        )

    def gone(self, connection: asyncio.BaseProtocol) -> None:
        """Unregister a connection that has ended or failed to start."""
        assert isinstance(connection, InboundConnection)
        self._unauthenticated.pop(connection, None)
        if self.by_peer.get(connection.peer) is connection:
            del self.by_peer[connection.peer]
        self._open.discard(connection)
        self._gone.set()

    def drop(self, peer: str) -> None:
        """Close the connection from ``peer``. When it reconnects, the handshake tells it why it is rejected."""
        connection = self.by_peer.get(peer)
        if connection is not None:
            self.refused(connection, "removed", f"{peer} is not a member of this cluster")
            connection.close()

    def sweep(self, now: float) -> None:
        """Close stalled connections."""
        for connection in tuple(self.by_peer.values()):
            connection.sweep(now)

    def close(self) -> None:
        """Close all connections."""
        for connection in tuple(self._open):
            connection.close()

    async def wait_closed(self) -> None:
        """Wait until all connections have ended."""
        while self._open:
            self._gone.clear()
            await self._gone.wait()
