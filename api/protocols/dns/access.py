"""Who may ask, and how often."""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from ipaddress import ip_address, ip_network

from artemis.api.http.rate_limits import RateLimit
from artemis.api.server.limits import CLIENTS_KEPT, Budgets, Client

LOOPBACK = ("127.0.0.0/8", "::1/128")
"""Nobody can forge these from another machine, so they always may ask, and as often as they like."""
CLIENT_PERCENT = 1
"""The part of what all clients together may ask for that one may."""


class ClientPolicy:
    """The clients of the server by address. An IPv6 client is a network of 64 bits."""

    def __init__(self, allowed: Iterable[str], limit: int | None, budgets: Budgets) -> None:
        """``allowed``: networks. ``limit``: answers over UDP to one client in ten seconds, None for any number."""
        self._allowed = tuple(map(ip_network, (*LOOPBACK, *allowed)))
        self._limit = None if limit is None else RateLimit(limit, CLIENT_PERCENT)
        self._budgets = budgets
        self.is_allowed = lru_cache(maxsize=CLIENTS_KEPT)(self._is_allowed)

    def _is_allowed(self, host: str) -> bool:
        address = ip_address(host)
        address = getattr(address, "ipv4_mapped", None) or address
        return any(address in network for network in self._allowed)

    def client_at(self, peer: tuple[str, int]) -> Client:
        """None for those without a limit of their own."""
        return self._budgets.client_at(peer)

    def admits(self, now_s: float, peer: tuple[str, int]) -> bool:
        """Count one more answer over UDP, if it is within the limit.

        The address of a datagram can be forged, and its answer is larger. So this bounds what a stranger can direct at
        somebody else.
        """
        client = self._budgets.client_at(peer)
        return client is None or self._limit is None or self._limit.admits(now_s, client)
