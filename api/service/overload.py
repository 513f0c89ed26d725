"""Decides whether a node misses heartbeats because it is slow. It then reports that, and no instance expires.

A failed heartbeat alone proves nothing: its client may have named a timeout of one millisecond, or there may be no
leader, in which case the lease clock stands still anyway. And one address must not be able to keep dead instances
listed. So a node is overloaded only if

- it has turned away the new connections of at least two addresses, or kept their requests waiting as long, or
- a heartbeat with a reasonable timeout has failed while the node lacked CPU, or stayed far behind a live leader, or
- a connection has ended without a request while the node got less CPU than even one client may use. Behind TLS, that
  is all that it sees of a missed heartbeat.

``docs/reference/overload.md`` describes all rules for overload together.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

import msgspec

from artemis.consensus.status import ServingStatus

STARVED_S = 0.4
"""A process lacks CPU if its timers were late by this much within two samples, not counting its own work."""
TIMEOUT_MS_MIN = 200
"""A heartbeat with a shorter timeout can fail on a healthy node."""
CORES_MIN = 0.1
"""The fair share of one client (``server/scheduler.py``). If a node gets less, it takes no flood to overload it."""
LAG_MS = 500
"""A node is far behind if its state may be this old. On a healthy node it is at most two Raft heartbeats old."""
JITTER_S = 0.005
"""Timers are this late on a healthy machine too."""
SHARE_DECAY = 0.75
"""The weight that earlier measurements keep at each new one. A single pause is forgotten in about a second."""

Cause = Literal["cpu", "load", "lag"]
CAUSES: dict[Cause, str] = {
    "cpu": "it gets too little CPU",
    "load": "it has more clients than its CPU or connections_max allows",
    "lag": "replication lags because of a slow disk, link or CPU",
}


class Pressure(msgspec.Struct):
    """The signs of overload that one process has seen since they were last collected."""

    failed_heartbeats: int = 0
    unserved_connections: int = 0
    """Connections that ended before their first request was read."""
    cores: float = 0.0
    """The CPU that the process has used."""
    starved_s: float = 0.0
    """The time for which the event loop had work but did not run."""
    turned_away: list[bytes | None] = []
    """Up to two clients (``limits.Client``) whose connections or requests were not served in time."""

    def on_heartbeat_failed(self, timeout_ms: int) -> None:
        """Record a heartbeat that the node could not commit."""
        if timeout_ms >= TIMEOUT_MS_MIN:
            self.failed_heartbeats += 1

    def on_lag(self, late_s: float, worked_s: float) -> None:
        """Record a measurement of the ``StallMonitor``. A single pause, however long, is an outage and no overload."""
        self.starved_s += min(late_s - worked_s, STARVED_S / 2)

    def on_turned_away(self, client: bytes | None) -> None:
        """Record a client that was not served in time. An exempt address stands for many, so it counts each time."""
        if len(self.turned_away) < 2 and (client is None or client not in self.turned_away):
            self.turned_away.append(client)


class CpuShare:
    """Estimates the fraction of a core that this process gets when it has work, and sizes batches accordingly.

    A commit needs many event-loop iterations, and each of them also wakes a batch of watchers. Under a CPU limit, full
    batches would delay it beyond the timeout of heartbeats, whose clients would then all reconnect.
    """

    def __init__(self) -> None:
        # Decaying sums: the delays of the event loop, and the parts of them in which it worked.
        self._late_s = 0.0
        self._worked_s = 0.0

    def on_lag(self, late_s: float, worked_s: float) -> None:
        """Record a measurement of the ``StallMonitor``."""
        self._late_s *= SHARE_DECAY
        self._worked_s *= SHARE_DECAY
        if late_s > JITTER_S:
            self._late_s += late_s
            self._worked_s += worked_s

    def scale(self, batch_size: int) -> int:
        """Return the size of a batch that takes about as long as ``batch_size`` items take on a whole core."""
        share = (self._worked_s + JITTER_S) / (self._late_s + JITTER_S)
        return max(1, round(batch_size * share))


class OverloadDetector:
    """Judges the samples of one node, which come about once per second."""

    def __init__(self) -> None:
        self._starved_before_s = 0.0
        self._was_lagging = False

    def cause(self, processes: Sequence[Pressure], status: ServingStatus) -> Cause | None:
        """Why the node has missed heartbeats since the last call, or None if it is not overloaded."""
        node = Pressure()
        for process in processes:
            node.failed_heartbeats += process.failed_heartbeats
            node.unserved_connections += process.unserved_connections
            node.cores += process.cores
            node.starved_s = max(node.starved_s, process.starved_s)
            for client in process.turned_away:
                node.on_turned_away(client)

        lacks_cpu = self._starved_before_s + node.starved_s >= STARVED_S
        self._starved_before_s = node.starved_s
        # Every node lags for a moment after an election, so this takes two samples.
        is_lagging = status.known_leader and status.apply_lag_ms >= LAG_MS
        keeps_lagging = is_lagging and self._was_lagging
        self._was_lagging = is_lagging

        if len(node.turned_away) >= 2:
            return "cpu" if lacks_cpu else "load"
        if node.failed_heartbeats and lacks_cpu:
            return "cpu"
        if node.unserved_connections and lacks_cpu and node.cores < CORES_MIN:
            return "cpu"
        if node.failed_heartbeats and keeps_lagging:
            return "lag"
        return None
