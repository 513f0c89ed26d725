"""Rate limits per operation (``java-http.md`` 4.3).

A limit counts the requests of one client to one node in the last ten seconds, not their instances. Refused requests do
not count, so a client that asks too often still gets the allowed number through. All clients together have a greater
limit, so that one does not use it up. Look-ups have no limit.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from types import MappingProxyType

from artemis.api.server.limits import Client

WINDOW_S = 10
LIMIT_MAX = 10_000_000

DEFAULT_LIMITS: Mapping[str, int] = MappingProxyType(
    {
        "register": 100_000,
        "heartbeat": 100_000,
        "unregister": 100_000,
        "replication-register": 1_000_000,
        "replication-heartbeat": 1_000_000,
        "replication-unregister": 1_000_000,
        "replication-get-services": 1_000_000,
        "up-registry-nodes": 10_000,
        "up-discovery-nodes": 10_000,
        "get-cluster": 30,
        # The setting that the earlier servers shipped. It is below their default of 30, because it reads all leases.
        "get-leases": 10,
        "get-legacy-leases": 30,
        "get-config": 30,
        "get-deployment": 30,
        "dns": 10_000,
        # Every node applies each change in one turn.
        "manage": 1_000,
        "get-groups": 30,
        "get-route-rules": 30,
        "get-route-rule-groups": 30,
        "get-logs": 30,
        "get-services": 30,
    }
)
"""Requests per ``WINDOW_S`` seconds, by the operation names of the earlier servers. ``dns``: answers over UDP."""


CLIENTS_MAX = 10_000
"""Clients counted for one operation. Further ones have the limit for all only."""
LIMITED = "Request is rate limited."


class RateLimit:
    """The limit of one operation. Counts in ten buckets of one second."""

    __slots__ = ("_buckets", "_limit", "_limit_of_all", "_of", "_second", "_total")

    def __init__(self, limit: int, client_percent: int = 100) -> None:
        """``limit`` is for one client. It is ``client_percent`` of the limit for all."""
        self._limit = limit
        self._limit_of_all = limit * 100 // client_percent
        self._buckets: list[Counter[Client]] = [Counter() for _ in range(WINDOW_S)]
        self._of: Counter[Client] = Counter()
        """Sums of the buckets."""
        self._total = 0
        self._second = 0

    def admits(self, now_s: float, client: Client = b"") -> bool:
        """Count one more request if it is within the limits. ``now_s``: seconds of a monotonic clock."""
        second = int(now_s)
        if second != self._second:
            self._advance(second)
        if self._total >= self._limit_of_all or (client is not None and self._of[client] >= self._limit):
            return False
        if len(self._of) >= CLIENTS_MAX and client not in self._of:
            client = None
        self._total += 1
        self._of[client] += 1
        self._buckets[second % WINDOW_S][client] += 1
        return True

    def _advance(self, second: int) -> None:
        for passed in range(max(self._second + 1, second - WINDOW_S + 1), second + 1):
            bucket = self._buckets[passed % WINDOW_S]
            for client, count in bucket.items():
                self._total -= count
                self._of[client] -= count
                if not self._of[client]:
                    del self._of[client]
            bucket.clear()
        self._second = second


class RateLimits:
    """The rate limits of one node by operation. Heartbeats over WebSocket count too."""

    def __init__(self, limits: Mapping[str, int], *, enabled: bool, client_percent: int = 100) -> None:
        """``limits`` replace the defaults of the operations they name."""
        chosen = {**DEFAULT_LIMITS, **limits} if enabled else {}
        self._by_operation = {operation: RateLimit(limit, client_percent) for operation, limit in chosen.items()}

    def of(self, operation: str | None) -> RateLimit | None:
        """The limit of ``operation``; None if it has none."""
        return None if operation is None else self._by_operation.get(operation)
