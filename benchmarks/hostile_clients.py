"""Clients that hurt a node as much as they can, for ``benchmarks hostile --load``."""

from __future__ import annotations

import asyncio
import gzip
import itertools
import socket
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol
from urllib.parse import quote

import orjson
import uvloop

from benchmarks.hostile_amplifiers import HOUR_MS, NAME
from benchmarks.watch_sockets import HANDSHAKE
from jepsen_lite.cluster import HOST
from jepsen_lite.registry import LOOKUP, REGION, REGISTER, instance, instances_body, lookup_body

ADDRESS = "127.0.0.66"
PAUSE_S = 0.05
"""Delay before reconnecting."""
PIPELINED = 20
RECEIVE_BUFFER_BYTES = 4096
WRITES_PER_S = 20
PAD_BYTES = 30_000
"""Padding of each change that is written to fill the buffers of the unread watches."""
LARGE_WRITES = "large writes applied"
AMPLIFIED = f"/v1/health/service/{NAME}"
COSTLY_FILTER = " or ".join(['Node.Meta.k0 matches "(v?){1000}(v?){900}x"'] * 64)

BOMBS = tuple(
    gzip.compress(body, 1)
    for body in (
        b'{"Instances":[%b{}]}' % (b"{}," * 690_000),
        b'{"instances":[%b]}' % b",".join([b'{"a%d":1}' % number for number in range(150_000)]),
        b'{"discoveryConfigs":%b%b}' % (b"[" * 1_000_000, b"]" * 1_000_000),
        b'{"%b":1}' % (b"9" * 2_000_000),
    )
)


class Results(Protocol):
    """A queue that carries results to the measuring process."""

    def put(self, obj: dict[str, int]) -> None: ...


class Hostile:
    """Hostile behaviours on one connection. ``done`` counts the actions of all connections."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, done: Counter[str]) -> None:
        self._reader = reader
        self._writer = writer
        self._done = done

    async def silent(self) -> None:
        """Say nothing until the node cuts the connection."""
        self._done["silent connections"] += 1
        await self._reader.read()

    async def half_sent(self) -> None:
        """Send half of a large body."""
        self._writer.write(_head(REGISTER, 2_000_000) + b" " * 1_000_000)
        await self._writer.drain()
        self._done["half-sent bodies"] += 1
        await self._reader.read()

    async def bombs(self) -> None:
        """Send gzip bombs: bodies that are small on the wire and large once decoded."""
        for bomb in itertools.cycle(BOMBS):
            self._writer.write(_head(REGISTER, len(bomb), "content-encoding: gzip\r\n") + bomb)
            await self._answer()
            self._done["bombs"] += 1

    async def flood(self) -> None:
        """Look up, without a pause."""
        body = lookup_body([f"honest-{number}" for number in range(30)])
        while True:
            self._writer.write((_head(LOOKUP, len(body)) + body) * PIPELINED)
            for _ in range(PIPELINED):
                await self._answer()
            self._done["look-ups"] += PIPELINED

    async def deaf(self) -> None:
        """Watch everything, and read nothing."""
        self._writer.write(HANDSHAKE.replace("&services={services}", "").encode())
        await self._reader.readuntil(b"\r\n\r\n")
        self._done["watches that are not read"] += 1
        self._writer.transport.pause_reading()  # type: ignore[attr-defined]
        while not self._writer.transport.is_closing():
            await asyncio.sleep(1.0)
            self._writer.write(b"\x8a\x80\0\0\0\0")  # fails when the node has cut the connection

    async def write(self) -> None:
        """Make the changes that the watches do not read."""
        for number in itertools.count():
            body = instances_body([instance("filler", f"f{number % 10}", {"pad": f"{number}" + "x" * PAD_BYTES})])
            self._writer.write(_head(REGISTER, len(body)) + body)
            await self._answer()
            self._done["changes"] += 1
            await asyncio.sleep(1 / WRITES_PER_S)

    async def amplified(self) -> None:
        """Read a response that is far larger than the registry."""
        self._writer.write(_get(AMPLIFIED))
        while await self._reader.read(1 << 20):
            self._done["reads of an amplified response"] += 1

    async def amplified_unread(self) -> None:
        """Request a very large response, and never read it."""
        self._writer.transport.pause_reading()  # type: ignore[attr-defined]
        self._writer.write(_get(AMPLIFIED))
        self._done["responses that are not read"] += 1
        await asyncio.sleep(10.0)

    async def costly_filter(self) -> None:
        """Start a filter that would take minutes, and leave."""
        self._writer.write(_get(f"{AMPLIFIED}?filter={quote(COSTLY_FILTER)}"))
        self._done["costly filters"] += 1
        await asyncio.sleep(1.0)

    async def large_writes(self) -> None:
        """Register 5,000 instances with three checks each, and change all checks each time."""
        bodies = [_checked_instances(ttl_ms) for ttl_ms in (HOUR_MS, HOUR_MS + 1)]
        for body in itertools.cycle(bodies):
            self._writer.write(_head("/api/registry/register", len(body), "x-artemis-timeout-ms: 30000\r\n") + body)
            head = await self._answer()
            self._done["large writes failed" if b"x-artemis-outcome" in head else LARGE_WRITES] += 1

    async def _answer(self) -> bytes:
        """Read a response, and return its head. Raises ``EOFError`` if the node closes instead."""
        head = (await self._reader.readuntil(b"\r\n\r\n")).lower()
        length = head.partition(b"content-length: ")[2].partition(b"\r\n")[0]
        await self._reader.readexactly(int(length))
        self._done[f"answers {head[9:12].decode()}"] += 1
        return head


Behaviour = Callable[[Hostile], Awaitable[None]]
CLIENTS: tuple[tuple[int, Behaviour], ...] = (
    (500, Hostile.silent),
    (100, Hostile.half_sent),
    (4, Hostile.bombs),
    (16, Hostile.flood),
    (50, Hostile.deaf),
    (1, Hostile.write),
    (2, Hostile.amplified),
    (10, Hostile.amplified_unread),
    (2, Hostile.costly_filter),
)


def attack(port: int, seconds: float, results: Results) -> None:
    """Run all hostile clients for ``seconds``, and report how often they did what."""
    _run([(port, ADDRESS, client) for count, client in CLIENTS for _ in range(count)], seconds, results)


def write_heavily(ports: Sequence[int], seconds: float, results: Results) -> None:
    """Run four clients with large writes for ``seconds``, each with its own address, at the nodes in turn."""
    clients = [(ports[number % len(ports)], f"127.0.1.{number + 1}", Hostile.large_writes) for number in range(4)]
    _run(clients, seconds, results)


def _run(clients: Sequence[tuple[int, str, Behaviour]], seconds: float, results: Results) -> None:
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        results.put(runner.run(_attack(clients, seconds)))


async def _attack(clients: Sequence[tuple[int, str, Behaviour]], seconds: float) -> dict[str, int]:
    done: Counter[str] = Counter()
    tasks = [asyncio.create_task(_again(port, address, client, done)) for port, address, client in clients]
    await asyncio.wait(tasks, timeout=seconds, return_when=asyncio.FIRST_EXCEPTION)
    for task in tasks:
        task.cancel()
    for result in await asyncio.gather(*tasks, return_exceptions=True):
        if isinstance(result, Exception):
            raise result
    return dict(done)


async def _again(port: int, address: str, client: Behaviour, done: Counter[str]) -> None:
    """Connect, be hostile, and connect again when the node has cut the connection."""
    loop = asyncio.get_running_loop()
    while True:
        plain = socket.socket()
        plain.setblocking(False)
        plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
        plain.bind((address, 0))
        try:
            await loop.sock_connect(plain, (HOST, port))
            reader, writer = await asyncio.open_connection(sock=plain)
            try:
                await client(Hostile(reader, writer, done))
            finally:
                writer.transport.abort()
        except (OSError, EOFError):
            done["connections refused or cut"] += 1
        finally:
            plain.close()
        await asyncio.sleep(PAUSE_S)


def _checked_instances(ttl_ms: int) -> bytes:
    checks = [{"type": "ttl", "name": name, "ttl_ms": ttl_ms} for name in "abc"]
    common = {"region_id": REGION, "service_id": "checked", "checks": checks}
    return orjson.dumps({"instances": [common | {"instance_id": f"i{number}"} for number in range(5_000)]})


def _get(target: str) -> bytes:
    return f"GET {target} HTTP/1.1\r\nhost: {HOST}\r\nconnection: close\r\n\r\n".encode()


def _head(path: str, length: int, more: str = "") -> bytes:
    lines = (f"POST {path} HTTP/1.1", f"host: {HOST}", "content-type: application/json", f"content-length: {length}")
    return ("\r\n".join((*lines, more)) + "\r\n").encode()
