"""The clients' side of HTTP. Every failure of a request is an ``OSError``. Clients use no CPU time."""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

import httptools
import orjson

from tests.simulation.harness.overload.member import Server
from tests.simulation.harness.overload.sockets import TLS_HELLO, ServerSocket
from tests.simulation.harness.process import NodeClock, Process
from tests.simulation.harness.virtual_loop import VirtualLoop
from tests.simulation.harness.world import World

SYN_RETRY_S = 1.0


class Refused(OSError):
    """The member has responded with an error."""


def encode_request(method: str, path: str, body: object = None, headers: Mapping[str, object] | None = None) -> bytes:
    content = b"" if body is None else orjson.dumps(body)
    lines = [f"{method} {path} HTTP/1.1", "host: localhost", "accept: application/json"]
    lines += [f"{name}: {value}" for name, value in (headers or {}).items()]
    if method != "GET":
        lines += ["content-type: application/json", f"content-length: {len(content)}"]
    return "\r\n".join([*lines, "", ""]).encode() + content


@dataclass
class Response:
    status: int = 0
    headers: dict[str, str] = field(default_factory=dict)
    chunks: deque[bytes] = field(default_factory=deque)
    is_complete: bool = False

    @property
    def body(self) -> bytes:
        return b"".join(self.chunks)

    def raise_if_refused(self) -> None:
        """Raise ``Refused`` for an error response. A 404 does not count, because it only reports an expired lease."""
        if self.status not in (200, 204, 404) or (self.status == 200 and b'"status":"fail"' in self.body):
            raise Refused(self.status, self.body)


class ClientSide:
    """What all clients of a run share."""

    def __init__(self, world: World, servers: Mapping[str, Server], *, tls: bool) -> None:
        self.world = world
        self.servers = servers
        self.tls = tls
        self.counts = Counter[str]()
        self.broken: set[str] = set()
        """The members that are dead or cannot write. Heartbeats that go to them do not count as delivered."""
        process = Process(world, "clients", NodeClock(world, world.now, 1.0), world.stream("clients"), 0, lambda: None)
        self.loop = VirtualLoop(process, world.violate)


class Connection:
    """An HTTP connection from ``address`` to ``member``, which its first request opens. A timeout closes it."""

    def __init__(self, side: ClientSide, address: str, member: str) -> None:
        self.is_closed = False
        self._side = side
        self._address = address
        self._listener = side.servers[member].loop.listener
        self._socket: ServerSocket | None = None
        self._is_in_handshake = side.tls
        self._parser = httptools.HttpResponseParser(self)
        self._response = Response()
        self._waiter: asyncio.Future[None] | None = None

    async def request(self, data: bytes, timeout_s: float, connect_s: float = 1.0, *, stream: bool = False) -> Response:
        """With ``stream``, return as soon as the response has its first chunk."""
        if self._socket is None:
            await self._connect(connect_s)
        deadline = self._side.world.now + timeout_s
        if self._is_in_handshake:
            self._socket.from_client(TLS_HELLO)
            await self._wait_until(lambda: not self._is_in_handshake, timeout_s)
        response = self._response = Response()
        self._socket.from_client(data)
        left_s = deadline - self._side.world.now
        await self._wait_until(lambda: response.is_complete or (stream and response.chunks), left_s)
        if response.is_complete and response.headers.get("connection") == "close":
            self.close()
        return response

    async def next_line(self, timeout_s: float) -> bytes:
        """Return the next line of a streamed response."""
        line = b""
        while not line.endswith(b"\n"):
            await self._wait_until(lambda: self._response.chunks or self._response.is_complete, timeout_s)
            if not self._response.chunks:
                raise ConnectionResetError
            line += self._response.chunks.popleft()
        return line

    def close(self) -> None:
        if not self.is_closed and self._socket is not None:
            self._socket.from_client(b"")
        self.is_closed = True
        self._wake()

    async def _connect(self, timeout_s: float) -> None:
        self._side.counts["connects"] += 1
        while timeout_s > 0:
            self._socket = self._listener.connect(self._address, self._receive)
            if self._socket is not None:
                return
            await asyncio.sleep(min(timeout_s, SYN_RETRY_S))
            timeout_s -= SYN_RETRY_S
        raise TimeoutError

    async def _wait_until(self, condition: Callable[[], object], timeout_s: float) -> None:
        timer = self._side.world.after(timeout_s, self.close)
        while not condition():
            if self.is_closed:
                raise ConnectionAbortedError
            self._waiter = self._side.loop.create_future()
            await self._waiter
        timer.cancel()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    def _receive(self, data: bytes) -> None:
        if self.is_closed:
            return
        if not data:
            self.is_closed = True
        elif self._is_in_handshake:
            self._is_in_handshake = False
        else:
            self._parser.feed_data(data)
        self._wake()

    # callbacks of the parser

    def on_header(self, name: bytes, value: bytes) -> None:
        self._response.headers[name.decode().lower()] = value.decode()

    def on_headers_complete(self) -> None:
        self._response.status = self._parser.get_status_code()

    def on_body(self, body: bytes) -> None:
        self._response.chunks.append(body)

    def on_message_complete(self) -> None:
        self._response.is_complete = True
