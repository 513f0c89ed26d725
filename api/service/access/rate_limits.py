"""Rate limits per operation (``java-http.md`` 4.3).

A limit counts the requests of one client to one node in the last ten seconds, not their instances. Refused requests do
not count, so a client over its limit still gets the allowed number through. All clients together have a higher
limit, so that no single one exhausts it. Lookups have no limit.
"""

from __future__ import annotations

from collections.abc import Mapping

from artemis.api.config.rate_limits import DEFAULT_LIMITS, WINDOW_S
from artemis.api.load.processes import Processes, Usage
from artemis.api.load.queue import Client

CLIENTS_MAX = 10_000
"""Clients tracked for one operation. Further ones are subject only to the shared limit."""
LIMITED = "Request is rate limited."


class RateLimit:
    """The limit of one operation. A sliding window of ten one-second buckets."""

    __slots__ = ("_buckets", "_limit", "_second", "_shared_limit", "_usage")

    def __init__(self, limit: int, client_percent: int = 100, usage: Usage | None = None) -> None:
        """``limit``: requests per window for one client. It is ``client_percent`` % of the limit for all clients."""
        self._limit = limit
        self._shared_limit = limit * 100 // client_percent
        self._buckets: list[dict[Client, int]] = [{} for _ in range(WINDOW_S)]
        self._usage = usage or Usage()
        """The request counts in the window, summed over all processes of the node."""
        self._second = 0

    def admits(self, now_s: float, client: Client = b"") -> bool:
        """Count one more request if it is within the limits. ``now_s``: seconds of a monotonic clock."""
        second, usage = int(now_s), self._usage
        if second != self._second:
            self.advance(second)
        total = usage.total()
        if total >= self._shared_limit:
            return False
        if total >= self._limit and client is not None and usage.of(client) >= self._limit:
            return False
        if len(usage.local) >= CLIENTS_MAX and client not in usage.local:
            client = None
        usage.add(client, 1)
        bucket = self._buckets[second % WINDOW_S]
        bucket[client] = bucket.get(client, 0) + 1
        return True

    def advance(self, second: int) -> None:
        """Forget the requests that have left the window at ``second``."""
        for passed in range(max(self._second + 1, second - WINDOW_S + 1), second + 1):
            bucket = self._buckets[passed % WINDOW_S]
            for client, count in bucket.items():
                self._usage.add(client, -count)
            bucket.clear()
        self._second = second


class RateLimits:
    """The rate limits of one node by operation. Heartbeats over WebSocket count too."""

    def __init__(self, limits: Mapping[str, int], *, enabled: bool, client_percent: int, processes: Processes) -> None:
        """``limits`` replace the defaults of the operations they name."""
        chosen = {**DEFAULT_LIMITS, **limits} if enabled else {}
        self._by_operation = {
            operation: RateLimit(limit, client_percent, processes.usage(f"rate of {operation}"))
            for operation, limit in sorted(chosen.items())
        }

    def expire(self, now_s: float) -> None:
        """Forget old requests without waiting for a new one."""
        for limit in self._by_operation.values():
            limit.advance(int(now_s))

    def of(self, operation: str | None) -> RateLimit | None:
        """The limit of ``operation``; None if it has none."""
        return None if operation is None else self._by_operation.get(operation)
