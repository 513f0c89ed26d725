"""Rate limits per operation (``java-http.md`` 4.3).

A limit counts the requests of one client to one node in the last ten seconds, not their instances. Refused requests do
not count, so a client over its limit still gets the allowed number through. All clients together have a higher
limit, so that no single one exhausts it. Lookups have no limit.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from artemis.api.config.rate_limits import DEFAULT_LIMITS, WINDOW_S
from artemis.api.service.limits import Client

CLIENTS_MAX = 10_000
"""Clients tracked for one operation. Further ones are subject only to the shared limit."""
LIMITED = "Request is rate limited."


class RateLimit:
    """The limit of one operation. A sliding window of ten one-second buckets."""

    __slots__ = ("_buckets", "_by_client", "_limit", "_second", "_shared_limit", "_total")

    def __init__(self, limit: int, client_percent: int = 100) -> None:
        """``limit`` is for one client. It is ``client_percent`` of the shared limit."""
        self._limit = limit
        self._shared_limit = limit * 100 // client_percent
        self._buckets: list[Counter[Client]] = [Counter() for _ in range(WINDOW_S)]
        self._by_client: Counter[Client] = Counter()
        """Sums of the buckets."""
        self._total = 0
        self._second = 0

    def admits(self, now_s: float, client: Client = b"") -> bool:
        """Count one more request if it is within the limits. ``now_s``: seconds of a monotonic clock."""
        second = int(now_s)
        if second != self._second:
            self._advance(second)
        if self._total >= self._shared_limit or (client is not None and self._by_client[client] >= self._limit):
            return False
        if len(self._by_client) >= CLIENTS_MAX and client not in self._by_client:
            client = None
        self._total += 1
        self._by_client[client] += 1
        self._buckets[second % WINDOW_S][client] += 1
        return True

    def _advance(self, second: int) -> None:
        for passed in range(max(self._second + 1, second - WINDOW_S + 1), second + 1):
            bucket = self._buckets[passed % WINDOW_S]
            for client, count in bucket.items():
                self._total -= count
                self._by_client[client] -= count
                if not self._by_client[client]:
                    del self._by_client[client]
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
