"""A wide-area network between two clusters: TCP forwarders that delay every byte, and that can be cut.

Unlike ``proxy.Proxies.slow``, the delay does not limit the throughput. A cut holds the bytes of both directions, and
delivers them late when it heals, as TCP does after a partition.
"""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Iterable
from functools import partial
from typing import NamedTuple, Self

from jepsen_lite.cluster import HOST
from jepsen_lite.forwarding import aborting, carry, race, serve
from jepsen_lite.proxy import CHUNK_BYTES


class Route(NamedTuple):
    """Connections to ``listener`` lead to ``port`` on loopback."""

    name: str
    """Routes with one name are cut together."""
    listener: socket.socket
    port: int


class Wan:
    """Serves its routes in a thread while it is entered. Callable from any thread."""

    def __init__(self, routes: Iterable[Route], round_trip_s: float) -> None:
        self._routes = list(routes)
        self._round_trip_s = round_trip_s
        self._open = {route.name: asyncio.Event() for route in self._routes}
        self._loop = asyncio.new_event_loop()
        self._stop = asyncio.Event()
        self._thread = threading.Thread(target=self._loop.run_until_complete, args=(self._serve(),), daemon=True)

    def __enter__(self) -> Self:
        self.heal()
        self._thread.start()
        return self

    def __exit__(self, *_exc: object) -> None:
        self._loop.call_soon_threadsafe(self._stop.set)
        self._thread.join()
        self._loop.close()
        for route in self._routes:
            route.listener.close()

    def cut(self, *names: str) -> None:
        """Cut the routes with these names, or all."""
        for name in names or self._open:
            self._loop.call_soon_threadsafe(self._open[name].clear)

    def heal(self) -> None:
        for gate in self._open.values():
            self._loop.call_soon_threadsafe(gate.set)

    async def _serve(self) -> None:
        await race(self._stop.wait(), *(serve(each.listener, partial(self._forward, each)) for each in self._routes))

    async def _forward(self, route: Route, near_reader: asyncio.StreamReader, near: asyncio.StreamWriter) -> None:
        near.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        gate = self._open[route.name]
        await asyncio.sleep(self._round_trip_s)  # the handshake of TCP
        await gate.wait()
        with aborting(await asyncio.open_connection(HOST, route.port)) as (far_reader, far):
            await race(self._carry(near_reader, far, gate), self._carry(far_reader, near, gate))

    async def _carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, gate: asyncio.Event) -> None:
        await carry(partial(reader.read, CHUNK_BYTES), writer, gate, lambda: self._round_trip_s / 2)
