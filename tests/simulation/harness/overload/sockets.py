"""A member's side of its client connections: the kernel's sockets, the loop's transports, and a stand-in for OpenSSL.

Clients always send as soon as they connect, and read at once. So there are no silent connections and no send buffers.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from tests.simulation.harness.overload.cpu import Cpu
from tests.simulation.harness.world import Callback

if TYPE_CHECKING:
    from tests.simulation.harness.overload.loop import MeteredLoop

ROUND_TRIP_S = 0.0003
"""Round-trip time between a client and a member. The whole delay is applied to the response."""
TLS_HELLO = b"\x16hello"


class Listener:
    """A listening socket with the kernel's backlog."""

    def __init__(self, loop: MeteredLoop) -> None:
        self.is_listening = False
        self.sockets: dict[ServerSocket, None] = {}
        """All open connections, accepted or not."""
        self._loop = loop
        self._backlog = deque[ServerSocket]()
        self._backlog_max = 0
        self._reader: Callback | None = None

    def connect(self, address: str, to_client: Callable[[bytes], None]) -> ServerSocket | None:
        """Return the member's end of a new connection, or None if the backlog is full and the attempt is ignored."""
        if not self.is_listening:
            raise ConnectionRefusedError
        if len(self._backlog) > self._backlog_max:
            return None
        connection = ServerSocket(self._loop, address, to_client)
        self.sockets[connection] = None
        self._backlog.append(connection)
        self._notify()
        return connection

    def set_reader(self, reader: Callback | None) -> None:
        self._reader = reader
        self._notify()

    def _notify(self) -> None:
        if self._backlog and self._reader is not None:
            self._loop.on_readable(self._read)

    def _read(self) -> None:
        if self._backlog and self._reader is not None:
            self._reader()
            self._notify()

    # socket.socket

    def listen(self, backlog: int) -> None:
        self.is_listening = True
        self._backlog_max = backlog

    def accept(self) -> tuple[ServerSocket, tuple[str, int]]:
        if not self._backlog:
            raise BlockingIOError
        self._loop.cpu.spend_on_client(self._loop.cpu.costs.accept)
        connection = self._backlog.popleft()
        return connection, connection.peer

    def fileno(self) -> int:
        return 3 if self.is_listening else -1

    def close(self) -> None:
        self.is_listening = False

    def setblocking(self, flag: bool) -> None:
        """Do nothing: it never blocks."""

    def setsockopt(self, *option: int) -> None:
        """Do nothing: no option is simulated."""


class ServerSocket:
    """The member's end of a connection. In both directions, empty data is the end of the stream."""

    def __init__(self, loop: MeteredLoop, address: str, to_client: Callable[[bytes], None]) -> None:
        self.peer = (address, 40_000)
        self.unread = b""
        self.has_ended = False
        self.on_input: Callback = lambda: None
        self._loop = loop
        self._cpu = loop.cpu
        self._to_client = to_client

    def from_client(self, data: bytes) -> None:
        self.unread += data
        self.has_ended = not data
        self.on_input()

    def disconnect(self) -> None:
        """Close the connection at no cost, as the kernel does when the process dies."""
        self._loop.listener.sockets.pop(self, None)
        self._loop.world.after(ROUND_TRIP_S, partial(self._to_client, b""))

    # socket.socket

    def recv(self, size: int, flags: int = 0) -> bytes:
        is_peek = flags & socket.MSG_PEEK
        self._cpu.spend_on_client(self._cpu.costs.peek if is_peek else self._cpu.costs.read)
        if not self.unread and not self.has_ended:
            raise BlockingIOError
        data = self.unread[:size]
        if not is_peek:
            self.unread = self.unread[size:]
        return data

    def send(self, data: bytes, flags: int = 0) -> int:
        self._cpu.spend_on_client(self._cpu.costs.write + len(data) * self._cpu.costs.written_byte)
        self._loop.world.after(ROUND_TRIP_S, partial(self._to_client, data))
        return len(data)

    def close(self) -> None:
        self._cpu.spend_on_client(self._cpu.costs.accept)
        self.disconnect()

    def __enter__(self) -> ServerSocket:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


class Transport(asyncio.Transport):
    """Connects a ``ServerSocket`` with its protocol."""

    def __init__(self, loop: MeteredLoop, connection: ServerSocket, protocol: asyncio.Protocol) -> None:
        super().__init__({"peername": connection.peer, "sockname": ("192.0.2.1", 8080)})
        self._loop = loop
        self._cpu = loop.cpu
        self._socket = connection
        self._protocol = protocol
        self._is_closing = False
        self._is_paused = False
        self._has_read = False
        self._has_read_eof = False

    def start(self) -> None:
        self._cpu.spend_on_client(self._cpu.costs.open / 2)
        self._protocol.connection_made(self)
        self._socket.on_input = self._notify
        self._notify()

    def _is_readable(self) -> bool:
        return self.is_reading() and bool(self._socket.unread or self._socket.has_ended)

    def _notify(self) -> None:
        if self._is_readable():
            self._loop.on_readable(self._read)

    def _read(self) -> None:
        if not self._is_readable():
            return
        data = self._socket.recv(256 * 1024)
        if not data:
            self._has_read_eof = True
            if not self._protocol.eof_received():
                self.close()
            return
        if not self._has_read:
            self._has_read = True
            self._cpu.spend_on_client(self._cpu.costs.first_request)
        self._protocol.data_received(data)
        self._notify()

    def _finish_closing(self) -> None:
        self._cpu.spend_on_client(self._cpu.costs.close)
        self._protocol.connection_lost(None)
        self._socket.close()

    # asyncio.Transport

    def write(self, data: Any) -> None:
        if data and not self._is_closing:
            self._socket.send(bytes(data))

    def close(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            self._loop.call_soon(self._finish_closing)

    abort = close

    def is_closing(self) -> bool:
        return self._is_closing

    def is_reading(self) -> bool:
        return not (self._is_paused or self._is_closing or self._has_read_eof)

    def pause_reading(self) -> None:
        self._is_paused = True

    def resume_reading(self) -> None:
        self._is_paused = False
        self._notify()

    def get_protocol(self) -> asyncio.Protocol:
        return self._protocol

    def set_write_buffer_limits(self, high=None, low=None):
        """Has no effect: the simulated network takes every write at once."""

    def get_write_buffer_size(self) -> int:
        return 0


class NullCipher:
    """An ``ssl.SSLObject`` that has the costs and the extra round trip of TLS, but encrypts nothing."""

    def __init__(self, cpu: Cpu, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, *, server_side: bool) -> None:
        self._cpu = cpu
        self._incoming = incoming
        self._outgoing = outgoing

    def do_handshake(self) -> None:
        self._cpu.spend_on_client(self._cpu.costs.tls_handshake)
        self._outgoing.write(self._incoming.read(len(TLS_HELLO)))

    def read(self, size: int) -> bytes:
        self._cpu.spend_on_client(self._cpu.costs.tls_record)
        return self._incoming.read(size)

    def write(self, data: bytes) -> int:
        self._cpu.spend_on_client(self._cpu.costs.tls_record)
        return self._outgoing.write(data)

    def pending(self) -> int:
        return 0

    def getpeercert(self) -> None:
        """Clients have no certificates."""

    def unwrap(self) -> None:
        """Send no close_notify."""
