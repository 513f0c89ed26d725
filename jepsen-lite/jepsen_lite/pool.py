"""Connections to the nodes of a cluster, kept and used again."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field

from jepsen_lite.cluster import Cluster
from jepsen_lite.http1 import Answer, Connection, NotSent


@dataclass(slots=True)
class Pool:
    """As many connections as requests are open at once. A call never retries."""

    cluster: Cluster
    timeout_s: float
    handshakes_max: int | None = field(default=None, kw_only=True)
    """Limit on concurrent TLS handshakes per node, since hundreds would all time out. Excess requests are not sent."""
    _idle: dict[str, list[Connection]] = field(default_factory=dict)
    _handshakes: Counter[str] = field(default_factory=Counter)

    async def request(
        self, node: str, method: str, path: str, body: bytes = b"", headers: Mapping[str, str] | None = None
    ) -> Answer:
        """Raises ``NotSent`` or ``Lost``."""
        idle = self._idle.setdefault(node, [])
        connection = idle.pop() if idle else self.cluster.connection(node)
        is_new = self.cluster.tls is not None and connection.idle_closed()
        if is_new and self._handshakes[node] == self.handshakes_max:
            connection.close()
            raise NotSent("too many handshakes at once")
        self._handshakes[node] += is_new
        try:
            return await connection.request(method, path, body, headers, timeout_s=self.timeout_s)
        finally:
            self._handshakes[node] -= is_new
            if connection.idle_closed():
                connection.close()
            else:
                idle.append(connection)

    async def aclose(self) -> None:
        for connection in [one for idle in self._idle.values() for one in idle]:
            await connection.aclose()
