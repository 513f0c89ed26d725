"""Clients of a watch, light enough for thousands in one process, and the time in which a change reaches them all."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import cast

from benchmarks.wrk import BenchmarkError
from jepsen_lite.cluster import HOST

HANDSHAKE = (
    "GET /api/watch?since=now&services={services} HTTP/1.1\r\nhost: bench\r\n"
    "upgrade: websocket\r\nconnection: upgrade\r\n"
    "sec-websocket-version: 13\r\nsec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
)
PONG = b"\x8a\x80\0\0\0\0"
STALLED_BUFFER_BYTES = 4096
TIMEOUT_S = 30.0
CONNECTING_AT_ONCE = 50


class Listener(asyncio.Protocol):
    """One watch connection. ``told`` is called with the number of changes received so far."""

    def __init__(self, told: Told, *, stalled: bool = False) -> None:
        self.stalled = stalled
        """Whether the client stops reading after it has subscribed."""
        self.ready: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Completes once the subscription is active."""
        self.closed = False
        self.changes = 0
        self._told = told
        self._data = b""
        self._transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed = True
        if not self.ready.done():
            self.ready.set_exception(BenchmarkError("a connection was closed before it was subscribed"))

    def hear(self, changes: int) -> None:
        self.changes += changes
        self._told(self, self.changes)

    def abort(self) -> None:
        self._transport.abort()


Told = Callable[[Listener, int], None]


class Watcher(Listener):
    """A WebSocket that reads frames; or, ``stalled``, reads nothing after the handshake."""

    def __init__(self, services: str, told: Told, *, stalled: bool = False) -> None:
        super().__init__(told, stalled=stalled)
        self._services = services
        self._shaken = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._transport.write(HANDSHAKE.format(services=self._services).encode())

    def data_received(self, data: bytes) -> None:
        data = self._data + data if self._data else data
        if not self._shaken:
            head, end, data = data.partition(b"\r\n\r\n")
            if not end:
                self._data = head
                return
            if not head.startswith(b"HTTP/1.1 101"):
                self.ready.set_exception(BenchmarkError(f"a socket was refused: {head[:200]!r} {data[:200]!r}"))
                self._transport.abort()
                return
            self._shaken = True
        while len(data) >= 2:
            size, begin = data[1] & 0x7F, 2
            if size == 126:
                size, begin = int.from_bytes(data[2:4], "big"), 4
            elif size == 127:
                size, begin = int.from_bytes(data[2:10], "big"), 10
            if len(data) < begin + size:
                break
            self._frame(data[0] & 0x0F, data[begin : begin + size])
            data = data[begin + size :]
        self._data = data

    def _frame(self, opcode: int, payload: bytes) -> None:
        if opcode == 9:
            self._transport.write(PONG[:1] + bytes((0x80 | len(payload),)) + b"\0\0\0\0" + payload)
        elif opcode == 1 and payload.startswith(b'{"type":"changes"'):
            self.hear(payload.count(b'"change_type"'))
        elif opcode == 1 and payload.startswith(b'{"type":"subscribed"'):
            self.ready.set_result(None)
            if self.stalled:
                self._transport.pause_reading()


class Audience:
    """Listeners that all wait for the same changes."""

    def __init__(self, size: int) -> None:
        self.size = size
        self.sent = 0
        self._began = 0.0
        self._arrivals_s: list[float] = []
        self._all_arrived = asyncio.Event()

    def told(self, listener: Listener, changes: int) -> None:
        if changes == self.sent:
            self._arrivals_s.append(time.perf_counter() - self._began)
            if len(self._arrivals_s) == self.size:
                self._all_arrived.set()

    async def reach(self, change: Awaitable[object]) -> list[float]:
        """Make a change, wait until all listeners have received it, and return their sorted latencies in seconds."""
        self._arrivals_s, self._all_arrived = [], asyncio.Event()
        self.sent += 1
        self._began = time.perf_counter()
        await change
        try:
            await asyncio.wait_for(self._all_arrived.wait(), TIMEOUT_S)
        except TimeoutError as exc:
            missing = self.size - len(self._arrivals_s)
            raise BenchmarkError(f"{missing} listeners were not told of a change within {TIMEOUT_S:g} s") from exc
        return self._arrivals_s


async def join(port: int, listener: Listener) -> None:
    """Connect and subscribe. Raises ``BenchmarkError`` and ``OSError``."""
    loop = asyncio.get_running_loop()
    plain = socket.socket()
    plain.setblocking(False)
    if listener.stalled:
        plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, STALLED_BUFFER_BYTES)
    await loop.sock_connect(plain, (HOST, port))
    await loop.create_connection(lambda: listener, sock=plain)
    await asyncio.wait_for(listener.ready, TIMEOUT_S)


async def join_all(port: int, listeners: Sequence[Listener]) -> None:
    """Connect and subscribe all listeners, in batches of ``CONNECTING_AT_ONCE``."""
    for first in range(0, len(listeners), CONNECTING_AT_ONCE):
        await asyncio.gather(*(join(port, one) for one in listeners[first : first + CONNECTING_AT_ONCE]))
