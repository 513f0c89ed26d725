"""Limits that the clients of a node share, and the part of each that one client may use.

A client is an IPv4 address, or an IPv6 network of 64 bits: a machine there can use every address of its network. Many
clients behind one balancer, proxy or NAT look like one. Such addresses can be exempt, and then have the shared limits
only.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import Any

Client = bytes | None
"""The part of the address that names a client; None for one that is exempt or has no address."""

BYTES_MAX = 256 * 1024 * 1024
CLIENTS_KEPT = 4096
"""Addresses whose client is remembered: half a megabyte."""


class LimitReached(Exception):
    """A resource limit is exhausted; HTTP clients get 503. ``by_client``: the node still has room for others."""

    def __init__(self, message: str, *, by_client: bool) -> None:
        super().__init__(message)
        self.message = message
        self.by_client = by_client


class Budget:
    """Something that clients take and give back: connections, or bytes of memory."""

    def __init__(self, setting: str, most: int, client_percent: int = 100) -> None:
        """``setting`` is the name of the limit ``most``, of which one client may use ``client_percent``."""
        self.setting = setting
        self.most = most
        self.client_most = part_of(most, client_percent)
        self.used = 0
        self.reached = {"node": 0, "client": 0}
        """How often somebody wanted more: than the node may give, or than one client may have."""
        self._of: dict[Client, int] = {}

    def take(self, client: Client, amount: int = 1) -> None:
        """Raises ``LimitReached``. Then nothing was taken."""
        of_client = self._of.get(client, 0) + amount
        if client is not None and of_client > self.client_most < self.most:
            self.reached["client"] += 1
            part = f"{self.client_most} of {self.setting} = {self.most}"
            raise LimitReached(f"this client has reached its limit: {part}; see client_percent_max", by_client=True)
        if self.used + amount > self.most:
            self.reached["node"] += 1
            raise LimitReached(f"this node has reached its limit: {self.setting} = {self.most}", by_client=False)
        self.used += amount
        self._of[client] = of_client

    def give(self, client: Client, amount: int = 1) -> None:
        """Give back what was taken."""
        self.used -= amount
        left = self._of.get(client, 0) - amount
        if left:
            self._of[client] = left
        else:
            self._of.pop(client, None)


def part_of(most: int, percent: int) -> int:
    """Rounded up, so that it is 0 only if ``most`` is."""
    return -(-most * percent // 100)


class Budgets:
    """All budgets of a node, and the way to tell clients apart."""

    def __init__(self, bytes_max: int = BYTES_MAX, client_percent: int = 100, exempt: Iterable[str] = ()) -> None:
        """``exempt``: addresses and networks that many clients share."""
        self.client_percent = client_percent
        self.all: list[Budget] = []
        self.memory = self.budget("held_bytes_max", bytes_max)
        self.waits = 0
        """How often a step of a heavy client was throttled (``server/scheduler.py``)."""
        self._exempt = tuple(map(ip_network, exempt))
        self._client_at = lru_cache(maxsize=CLIENTS_KEPT)(self._find)

    def budget(self, setting: str, most: int) -> Budget:
        """A new budget. The metrics show it."""
        budget = Budget(setting, most, self.client_percent)
        self.all.append(budget)
        return budget

    def client_of(self, scope: Mapping[str, Any]) -> Client:
        """The client that sent a request or opened a WebSocket."""
        return self.client_at(scope.get("client"))

    def client_at(self, peer: tuple[str, int] | None) -> Client:
        """``peer``: address and port of the other end of a connection."""
        return None if peer is None else self._client_at(peer[0])

    def _find(self, host: str) -> Client:
        address = address_of(host)
        return None if address is None or any(address in each for each in self._exempt) else address.packed[:8]


def address_of(host: str) -> IPv4Address | IPv6Address | None:
    """The address of a peer, also if IPv6 has wrapped it. None for a name."""
    try:
        address = ip_address(host)
    except ValueError:
        return None
    return (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address
