"""Resource limits that the clients of a node share, and the share of each that one client may use.

A client is an IPv4 address, or an IPv6 /64 network, because one machine can use every address of its network. Many
clients behind one balancer, proxy or NAT look like one. Such addresses can be exempt, and then have the shared limits
only.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from itertools import islice
from operator import indexOf
from typing import Any, NamedTuple, Protocol

from artemis.api.config.settings import HELD_BYTES_MAX
from artemis.api.load.processes import Processes, Usage
from artemis.api.load.queue import CLIENTS_KEPT, Client, WorkQueue
from artemis.api.load.verdict import Pressure

CLIENT = "artemis.client"
"""ASGI scope key that stores the connection's ``Client``. Without it, a fleet with more than ``CLIENTS_KEPT`` addresses
would miss the address cache on every heartbeat."""


class MoveRequest(NamedTuple):
    """Ask the clients of ``connections`` connections of the node to use the member at ``url`` instead."""

    url: str
    connections: int
    older_than_s: float
    """Newer connections are not asked to move."""


class Mover(Protocol):
    """The server's side of rebalancing: ``server/mover.py``."""

    def move(self, request: MoveRequest | None) -> tuple[int, int]:
        """Ask clients to move to another member. Returns ``ProcessLoad.pending`` and ``ProcessLoad.moved``."""


class ProcessLoad(NamedTuple):
    """The load report of one process of a node."""

    largest_client: dict[str, int]
    """For each limit, by setting name: the node-wide usage of this process's largest client."""
    pending: int
    """Connections that were asked to move and are still open."""
    moved: int
    """Connections that were asked to move, and have closed since the last report."""
    pressure: Pressure


class LimitReached(Exception):
    """A resource limit is exhausted; HTTP clients get 503. ``by_client``: the node still has room for others."""

    def __init__(self, message: str, *, by_client: bool) -> None:
        super().__init__(message)
        self.message = message
        self.by_client = by_client


class ResourceLimit:
    """A counted resource that clients acquire and release: connections, or bytes of memory."""

    def __init__(self, setting: str, capacity: int, client_percent: int = 100, usage: Usage | None = None) -> None:
        """``setting`` is the name of the setting that gives ``capacity``. One client may use ``client_percent``."""
        self.setting = setting
        self.capacity = capacity
        self.client_capacity = percent_of(capacity, client_percent)
        self.reached = {"node": 0, "client": 0}
        """How often the limit of the node, or that of one client, was exceeded."""
        self._usage = usage or Usage()

    @property
    def used(self) -> int:
        return self._usage.total()

    def largest_client(self) -> int:
        """The node-wide usage of the client that has acquired most in this process. Exempt clients do not count."""
        amounts = self._usage.local
        if None in amounts:
            amounts = amounts.copy()
            del amounts[None]
        if not amounts:
            return 0
        # This runs every second over all clients. Finding the maximum by position avoids a dict lookup per client.
        position = indexOf(amounts.values(), max(amounts.values()))
        return self._usage.of(next(islice(amounts, position, None)))

    def acquire(self, client: Client, amount: int = 1) -> None:
        """Acquire ``amount``, or raise ``LimitReached`` and acquire nothing."""
        usage = self._usage
        if client is not None and usage.of(client) + amount > self.client_capacity < self.capacity:
            self.reached["client"] += 1
            part = f"{self.client_capacity} of {self.setting} = {self.capacity}"
            raise LimitReached(f"this client has reached its limit: {part}; see client_percent_max", by_client=True)
        if usage.total() + amount > self.capacity:
            self.reached["node"] += 1
            raise LimitReached(f"this node has reached its limit: {self.setting} = {self.capacity}", by_client=False)
        usage.add(client, amount)

    def release(self, client: Client, amount: int = 1) -> None:
        """Release what ``client`` has acquired."""
        self._usage.add(client, -amount)


def percent_of(capacity: int, percent: int) -> int:
    """``percent`` of ``capacity``, rounded up so that it is 0 only if ``capacity`` is."""
    return -(-capacity * percent // 100)


class ResourceLimits:
    """All resource limits of a node, and the mapping from addresses to clients."""

    def __init__(
        self,
        bytes_max: int = HELD_BYTES_MAX,
        client_percent: int = 100,
        exempt: Iterable[str] = (),
        processes: Processes | None = None,
    ) -> None:
        """``exempt``: addresses and networks that many clients share."""
        self.client_percent = client_percent
        self._processes = processes or Processes()
        self.all: list[ResourceLimit] = []
        self.memory = self.add("held_bytes_max", bytes_max)
        self.queue = WorkQueue()
        self.shed = 0
        """New connections that were turned away under overload (``server/acceptor.py``)."""
        self.pressure = Pressure()
        """The signs of overload since the last ``rebalance_and_measure``, which resets them."""
        self._measured_at = time.monotonic()
        self._measured_cpu_s = time.process_time()
        self._exempt = tuple(map(ip_network, exempt))
        self._client_at = lru_cache(maxsize=CLIENTS_KEPT)(self._find)
        self.mover: Mover | None = None
        self.rebalance_and_measure = self._processes.in_all("capacity", self._rebalance_and_measure)
        """Pass a ``MoveRequest`` to all processes of the node, and collect their ``ProcessLoad``."""

    def add(self, setting: str, capacity: int) -> ResourceLimit:
        """Create a limit and include it in the metrics."""
        limit = ResourceLimit(setting, capacity, self.client_percent, self._processes.usage(setting))
        self.all.append(limit)
        return limit

    def client_of(self, scope: Mapping[str, Any]) -> Client:
        """The client that sent a request or opened a WebSocket."""
        client: Client = scope[CLIENT] if CLIENT in scope else self.client_at(scope.get("client"))
        return client

    def client_at(self, peer: tuple[str, int] | None) -> Client:
        """The client at ``peer``, the address and port of the other end of a connection."""
        return None if peer is None else self._client_at(peer[0])

    def _rebalance_and_measure(self, request: MoveRequest | None) -> ProcessLoad:
        if self.queue.cpu_share.is_scarce:
            request = None  # moving a client costs more than serving it
        pending, moved = (0, 0) if self.mover is None else self.mover.move(request)
        now = time.monotonic()
        cpu_s = time.process_time()
        pressure = self.pressure
        # A heartbeat may stay queued for longer than its lease lasts, so report it as missed while it still waits.
        for client in self.queue.overdue_clients():
            pressure.on_turned_away(client)
        pressure.cores = (cpu_s - self._measured_cpu_s) / (now - self._measured_at)
        self._measured_at = now
        self._measured_cpu_s = cpu_s
        self.pressure = Pressure()
        largest = {limit.setting: limit.largest_client() for limit in self.all}
        return ProcessLoad(largest, pending, moved, pressure)

    def _find(self, host: str) -> Client:
        address = address_of(host)
        return None if address is None or any(address in each for each in self._exempt) else address.packed[:8]


def address_of(host: str) -> IPv4Address | IPv6Address | None:
    """Parse an IP address, unwrapping one that is IPv4-mapped. None if ``host`` is a name."""
    try:
        address = ip_address(host)
    except ValueError:
        return None
    return (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address
