"""TCP proxies between the nodes, so that links can be delayed, and cut per direction, without root.

::

    n1 ── dials ──► proxy (n1, n2) ── dials ──► n2        one per ordered pair; n1 is told that n2 listens here

``cut("n1", "n2")`` holds every byte from n1 to n2: what n1 sends on the connection it dialed, and its answers on the
connection n2 dialed. ``heal`` lets held bytes through, so old connections deliver late, as TCP does after a partition.

A member that joins later has a single address for all peers, stored in the Raft log. Its links therefore use shared
ports (``ANYONE``), and the proxy asks the kernel which process has dialed.

Weaker than lost packets in two ways: the kernel goes on acknowledging to the sender until buffers are full, and a dial
into a cut succeeds and then stays silent. Messages between the nodes meet the same fate either way.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import re
import socket
import subprocess
import threading
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from jepsen_lite.cluster import HOST, Cluster, free_ports
from jepsen_lite.forwarding import aborting, cancel, carry, race, serve

TAPE_BYTES = 64 * 1024
TAPES_MAX = 64
CHUNK_BYTES = 64 * 1024
ANYONE = "*"
Pair = tuple[str, str]


class Proxies:
    """A listening port for each ordered pair of nodes, served by a thread of its own. Callable from any thread."""

    def __init__(self, ids: Sequence[str], owner: Callable[[int, int], str | None] = lambda *_: None) -> None:
        """``owner`` returns the node that owns a connection, given the source and destination ports."""
        self._owner = owner
        pairs = list(itertools.permutations(ids, 2))
        self.ports = dict(zip(pairs, free_ports(len(pairs)), strict=True))
        """(who dials, who is dialed) -> port."""
        self.tapes: dict[Pair, list[bytearray]] = {pair: [] for pair in pairs}
        """The first bytes the dialer sent on each of its first connections."""
        self._listeners = {pair: _bound(port) for pair, port in self.ports.items()}
        self._targets: dict[str, int] = {}
        self._open = defaultdict[Pair, asyncio.Event](_open_gate)
        self._chunk_pause_s = defaultdict[Pair, float](float)
        self._round_trip_s = defaultdict[Pair, float](float)
        self._servers: set[asyncio.Task[None]] = set()
        self._loop = asyncio.new_event_loop()
        self._stop = asyncio.Event()
        self._thread = threading.Thread(target=self._serve, name="proxies", daemon=True)

    def start(self, targets: Mapping[str, int]) -> None:
        """Forward to these Raft ports, node id -> port, from now on."""
        self._targets = dict(targets)
        for pair in self._listeners:
            self._start_server(pair)
        self._thread.start()

    def port(self, dialer: str, node: str, target: int) -> int:
        """Where ``dialer`` finds ``node``, which listens on ``target``."""
        pair = (dialer, node) if (dialer, node) in self.ports else (ANYONE, node)
        if pair not in self.ports:
            self._targets[node], self.ports[pair] = target, free_ports(1)[0]

            def listen() -> None:
                self._listeners[pair] = _bound(self.ports[pair])
                self._start_server(pair)

            self._on_loop(listen)
        return self.ports[pair]

    def cut(self, sender: str, receiver: str) -> None:
        """Block all bytes from ``sender`` to ``receiver``, in that direction only. Returns once in effect."""
        self._on_loop(lambda: self._open[sender, receiver].clear())

    def isolate(self, node: str) -> None:
        """Cut both directions between ``node`` and every other."""
        for pair in self.ports:
            if node in pair:
                self.cut(*pair)

    def delay(self, node: str, others: Iterable[str], round_trip_s: float) -> None:
        """Give the links between ``node`` and ``others`` this round trip. Unlike ``slow``, it limits no throughput."""
        for other in others:
            self._round_trip_s[node, other] = self._round_trip_s[other, node] = round_trip_s

    def slow(self, node: str, delay_s: float) -> None:
        """Throttle the links of ``node``: wait ``delay_s`` after each chunk of up to ``CHUNK_BYTES``.

        This models a slow or distant node with a small TCP window.
        """
        for pair in self.ports:
            if node in pair:
                self._chunk_pause_s[pair] = delay_s

    def heal(self) -> None:
        """Open every direction again, and let none be slow."""
        self._chunk_pause_s.clear()
        self._round_trip_s.clear()
        self._on_loop(self._open_all)

    def _open_all(self) -> None:
        for gate in self._open.values():
            gate.set()

    def close(self) -> None:
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._stop.set)
            self._thread.join()
        for listener in self._listeners.values():
            listener.close()
        if not self._loop.is_closed():
            self._loop.close()

    def _on_loop(self, change: Callable[[], None]) -> None:
        done = threading.Event()

        def run() -> None:
            change()
            done.set()

        self._loop.call_soon_threadsafe(run)
        if not done.wait(10):
            raise RuntimeError("the proxies do not react")

    def _serve(self) -> None:
        asyncio.set_event_loop(self._loop)
        self._loop.run_until_complete(self._until_stopped())

    async def _until_stopped(self) -> None:
        await self._stop.wait()
        await cancel(self._servers)

    def _start_server(self, pair: Pair) -> None:
        self._servers.add(self._loop.create_task(serve(self._listeners[pair], partial(self._forward, pair))))

    async def _forward(self, pair: Pair, near_reader: asyncio.StreamReader, near: asyncio.StreamWriter) -> None:
        """One connection from its dial to its end."""
        dialer, listener = pair
        if dialer == ANYONE:
            source = near.get_extra_info("socket").getpeername()[1]
            owner = await asyncio.to_thread(self._owner, source, self.ports[pair])
            if owner is None:  # the dialer is gone
                return
            dialer = owner
        first = b""
        if round_trip_s := self._round_trip_s[dialer, listener]:
            # The listener gets the connection with the third packet of TCP's handshake, and the first bytes with it.
            first = await near_reader.read(CHUNK_BYTES)
            await asyncio.sleep(1.5 * round_trip_s)
        await self._open[dialer, listener].wait()
        with aborting(await asyncio.open_connection(HOST, self._targets[listener])) as (far_reader, far):
            far.write(first)
            tape = bytearray(first)
            if pair in self.tapes and len(self.tapes[pair]) < TAPES_MAX:
                self.tapes[pair].append(tape)
            # The nodes close a connection whole, never one half: the end of one direction is the end of both.
            await race(
                self._pump(near_reader, far, (dialer, listener), tape),
                self._pump(far_reader, near, (listener, dialer), None),
            )

    async def _pump(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, pair: Pair, tape: bytearray | None
    ) -> None:
        """Bytes from the first of ``pair`` to the second."""

        async def read() -> bytes:
            data = await reader.read(CHUNK_BYTES)
            if tape is not None:
                tape.extend(data[: TAPE_BYTES - len(tape)])
            if data and self._chunk_pause_s[pair]:
                await asyncio.sleep(self._chunk_pause_s[pair])
            return data

        gate = self._open[pair]
        with contextlib.suppress(OSError):
            await carry(read, writer, gate, lambda: self._round_trip_s[pair] / 2)
        await gate.wait()  # the end of a connection does not pass a cut either


def _open_gate() -> asyncio.Event:
    gate = asyncio.Event()
    gate.set()
    return gate


def _bound(port: int) -> socket.socket:
    listener = socket.socket()
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    listener.bind((HOST, port))
    listener.listen(128)
    return listener


class Links(Protocol):
    """The links between the nodes of a cluster, each direction for itself."""

    def cut(self, sender: str, receiver: str) -> None:
        """Block all traffic from ``sender`` to ``receiver``, in that direction only. Returns once in effect."""

    def isolate(self, node: str) -> None:
        """Cut both directions between ``node`` and every other."""

    def heal(self) -> None:
        """Open every direction again."""


class SeverableCluster(Cluster):
    """A cluster whose ``links`` can be cut."""

    links: Links

    def heal(self) -> None:
        self.links.heal()
        super().heal()


class ProxiedCluster(SeverableCluster):
    """A cluster whose nodes reach each other only through ``proxies``."""

    def __init__(self, directory: Path, *, size: int = 3, **options: Any) -> None:
        # Bind the proxies' ports before the nodes' ports are chosen, so that they cannot collide.
        self.proxies = Proxies([f"n{number}" for number in range(1, size + 1)], self._owner)
        self.links = self.proxies
        super().__init__(directory, size=size, **options)
        self.proxies.start({node: address.raft_port for node, address in self.addresses.items()})

    def raft_ports(self, node: str) -> dict[str, int]:
        direct = super().raft_ports(node)
        return {peer: port if peer == node else self.proxies.port(node, peer, port) for peer, port in direct.items()}

    def close(self) -> None:
        super().close()
        self.proxies.close()

    def _owner(self, source: int, target: int) -> str | None:
        ends = rf":{source:04X} \w+:{target:04X} 01(?: +\S+){{5}} +(\d+)"  # established; its inode (proc_net(5))
        found = re.search(ends, Path("/proc/net/tcp").read_text())
        if found is None:
            return None
        nodes = {f"/proc/{each.pid}/fd": node for node, each in list(self.nodes.items()) if each.state != "dead"}
        # Search in a subprocess. In a busy harness each system call has to reacquire the GIL, and hundreds of calls
        # would exceed the dialer's timeout.
        search = ["find", *nodes, "-lname", rf"socket:\[{found[1]}\]", "-printf", "%h", "-quit"]
        return nodes.get(subprocess.run(search, capture_output=True, text=True, check=False).stdout)
