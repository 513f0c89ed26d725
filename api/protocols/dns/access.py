"""Access control and rate limiting for DNS clients."""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from ipaddress import ip_address, ip_network

from artemis.api.load.limits import ResourceLimits
from artemis.api.load.queue import CLIENTS_KEPT, Client
from artemis.api.service.access.rate_limits import RateLimit

LOOPBACK = ("127.0.0.0/8", "::1/128")
"""These source addresses cannot be spoofed from another machine, so they are always allowed and never limited."""
CLIENT_PERCENT = 1
"""One client's limit as a percentage of the limit for all clients together."""


class ClientPolicy:
    """Decides which addresses may query, and how often. An IPv6 /64 counts as one client."""

    def __init__(self, allowed: Iterable[str], limit: int | None, resources: ResourceLimits) -> None:
        """``allowed`` lists networks. ``limit`` is the UDP responses per client in ten seconds, or None for no
        limit."""
        self._allowed = tuple(map(ip_network, (*LOOPBACK, *allowed)))
        self._limit = None if limit is None else RateLimit(limit, CLIENT_PERCENT)
        self._resources = resources
        self.is_allowed = lru_cache(maxsize=CLIENTS_KEPT)(self._is_allowed)

    def _is_allowed(self, host: str) -> bool:
        address = ip_address(host)
        address = getattr(address, "ipv4_mapped", None) or address
        return any(address in network for network in self._allowed)

    def client_at(self, peer: tuple[str, int]) -> Client:
        """Return the client to charge for ``peer``, or None if it is exempt from limits."""
        return self._resources.client_at(peer)

    def admits(self, now_s: float, peer: tuple[str, int]) -> bool:
        """Count one UDP response and return whether it is within the rate limit.

        A datagram's source can be spoofed and a response is larger than its query, so this limits amplification
        attacks.
        """
        client = self._resources.client_at(peer)
        return client is None or self._limit is None or self._limit.admits(now_s, client)
