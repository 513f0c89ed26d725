"""Is this node overloaded, why, and how much headroom does it have?

A node reports the client heartbeats that it may have missed because it is slow. The cluster then *holds* the affected
leases: it postpones their expiry. Each process measures its load in *samples* of about one second. The *origin* of a
request is its client address, as an integer.

- If a heartbeat was parsed and then failed, its leases are known. They are held only if the node lacks CPU, stays far
  behind a live leader, or kept the heartbeat queued. A failure alone is not enough: there may be no leader, and then
  no lease expires anyway.
- If a request or connection was dropped unread, all leases that were registered from its address are held.
- If that happens to many addresses, there are probably more that the node has not even seen, so all leases are held.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence
from statistics import median_low
from typing import TYPE_CHECKING

import msgspec

from artemis.api.config.machine import cpu_cores
from artemis.leases.evidence import Evidence, Renewal
from artemis.leases.overload import Cause

if TYPE_CHECKING:
    from artemis.consensus.node import ConsensusNode
    from artemis.consensus.status import ServingStatus

logger = logging.getLogger(__name__)

PAUSE_S = 0.2
"""A process lacks CPU if it is kept from running for this long per sample.

Each pause is capped at this value, so that a single long pause does not count as overload.
"""
LAG_MS = 500
"""A node is far behind if its state may be this old. On a healthy node it is at most two Raft heartbeats old."""
REPORT_SAMPLES = 3
"""A report covers this many samples. Each sample is thus reported several times, because a report is lost if the leader
changes."""
ADDRESSES_MAX = 4
"""A report that would name more client addresses than this holds all leases instead."""
REPORT_SIZE_MAX = 128 * 1024
"""Maximum size of a report, counted as the characters of its ids plus 32 per renewal."""
CPU_SAMPLES = 40
"""The finding ``cpu-headroom`` uses the median of this many samples, which are taken once a second."""
CLIENT_SHARE = 2 / 3
"""The fraction of a member's CPU usage that grows in proportion to its number of clients.

For example, 50 % more clients raise the usage by a third, from 9 % to 12 % of a core.
"""

CAUSES: dict[Cause, str] = {
    "cpu": "it gets too little CPU",
    "lag": "replication lags because of a slow disk, link or CPU",
    "load": "it has more clients than its CPU or connections_max allows",
    "unknown": "its log has the cause",
    "throttled": "a few client addresses exceed their share of CPU or connections",
}
"""The description of each cause of overload, in order of precedence."""


class Failures(msgspec.Struct):
    """A bounded set of failed renewals."""

    renewals: dict[Renewal, int | None] = {}
    """Maps each renewal to the origin of its request, or to None if this node does not know the renewed instance."""
    size: int = 0
    origins: set[int] = set()
    """The origins of the renewals that did not fit into ``REPORT_SIZE_MAX``."""

    def add(self, renewal: Renewal, origin: int | None) -> None:
        if renewal in self.renewals:
            return
        key = renewal.key
        size = 32 + len(key.region_id) + len(key.service_id) + len(key.instance_id) + len(renewal.check_name or "")
        # Unknown instances must not crowd out known instances.
        room = REPORT_SIZE_MAX // 2 if origin is None else REPORT_SIZE_MAX
        if self.size + size <= room:
            self.renewals[renewal] = origin
            self.size += size
        elif origin is not None and len(self.origins) <= ADDRESSES_MAX:
            self.origins.add(origin)

    def update(self, other: Failures) -> None:
        self.origins |= other.origins
        for renewal, origin in other.renewals.items():
            self.add(renewal, origin)


class Pressure(msgspec.Struct):
    """The signs of overload that one process has seen since they were last collected."""

    cores: float = 0.0
    """The average CPU usage of the process, in cores."""
    starved_s: float = 0.0
    """The time for which the event loop had work but did not run."""
    was_paused: bool = False
    delayed: Failures = msgspec.field(default_factory=Failures)
    """The renewals that failed after a long wait in this process."""
    failed: Failures = msgspec.field(default_factory=Failures)
    """The other renewals that failed."""
    turned_away: list[bytes | None] = []
    """The first few clients (``queue.Client``) that were passed to ``on_turned_away``."""

    def on_lag(self, late_s: float, worked_s: float) -> None:
        """Record a measurement of the ``StallMonitor``. A single pause, however long, is an outage, not overload."""
        self.starved_s += min(late_s - worked_s, PAUSE_S)
        if late_s - worked_s >= PAUSE_S:
            self.was_paused = True

    def on_turned_away(self, client: bytes | None) -> None:
        """Record that unread work of ``client`` was dropped or is overdue.

        None stands for an unknown address, or one that many clients share, such as a proxy's. Each None may be a
        different client, so it is not deduplicated.
        """
        if len(self.turned_away) <= ADDRESSES_MAX + 1 and (client is None or client not in self.turned_away):
            self.turned_away.append(client)


class OverloadDetector:
    """Judges the samples of one node, which come about once per second."""

    def __init__(self) -> None:
        self._samples = deque[tuple[Sequence[Pressure], Cause | None]](maxlen=REPORT_SAMPLES)
        self._starved_before_s = 0.0
        self._was_paused = False
        self._was_lagging = False

    def evidence(self, processes: Sequence[Pressure], status: ServingStatus) -> Evidence | None:
        """Add a sample of all processes. Return the heartbeats that the node may have missed recently, or None."""
        self._samples.append((processes, self._slowness(processes, status)))
        causes = [slowness for _, slowness in self._samples]
        cause: Cause = next((each for each in CAUSES if each in causes), "throttled")

        missed = Failures()
        clients: list[bytes | None] = []
        for sample, slowness in self._samples:
            for process in sample:
                clients += process.turned_away
                if cause != "throttled":
                    missed.update(process.failed)
                if cause != "throttled" or slowness is not None:
                    missed.update(process.delayed)
        origins = missed.origins | {int.from_bytes(client) for client in clients if client is not None}

        if len(origins) > ADDRESSES_MAX or clients.count(None) > 1:
            return Evidence("load" if cause == "throttled" else cause, everything=True)
        if missed.renewals or origins:
            return Evidence(cause, tuple(missed.renewals), tuple(sorted(origins)))
        return None

    def _slowness(self, processes: Sequence[Pressure], status: ServingStatus) -> Cause | None:
        """Return the cause of a sample's failed renewals, or None for an outage, for which no leases are held."""
        starved_s = max(process.starved_s for process in processes)
        lacks_cpu = self._starved_before_s + starved_s >= 2 * PAUSE_S
        self._starved_before_s = starved_s
        # The requests that arrived during a pause may not be read until the next sample.
        was_paused = any(process.was_paused for process in processes)
        follows_pause = was_paused or self._was_paused
        self._was_paused = was_paused
        # Every node lags for a moment after an election, so the lag must last for two samples. Network latency
        # (``distance_ms``) is subtracted, because a heartbeat that times out on a slow link is still applied.
        is_lagging = status.known_leader and status.apply_lag_ms - status.distance_ms >= LAG_MS
        keeps_lagging = is_lagging and self._was_lagging
        self._was_lagging = is_lagging

        if lacks_cpu:
            return "cpu"
        if keeps_lagging and any(process.failed.size or process.delayed.size for process in processes):
            return "lag"
        if status.known_leader and not follows_pause:
            return "throttled"
        return None


class OverloadReporter:
    """Reports overload to the cluster and logs it. Runs in the consensus process, on the samples of the
    ``CapacityJob``."""

    def __init__(self, node: ConsensusNode) -> None:
        self._node = node
        self._detector = OverloadDetector()
        self.cause: Cause | None = None
        """Why this node is overloaded; None if it is not."""

    def on_sample(self, processes: Sequence[Pressure]) -> None:
        """Judge one sample of all processes of the node."""
        cause = None
        evidence = self._detector.evidence(processes, self._node.serving_status())
        if evidence is not None:
            self._node.report_overload(evidence)
            # The node does not count as overloaded if it only missed heartbeats of unknown instances, or only throttled
            # some addresses.
            subjects = evidence.subjects(self._node.registry)
            if any(kind != "origin" or evidence.cause != "throttled" for kind, _ in subjects):
                cause = evidence.cause
        if cause is not None and self.cause is None:
            logger.warning("this node is overloaded and misses heartbeats: %s", CAUSES[cause])
        elif cause is None and self.cause is not None:
            logger.warning("this node is no longer overloaded")
        self.cause = cause


class CpuUsage:
    """Measures a node's CPU usage as a fraction of the CPU that is available to it."""

    def __init__(self, cores: Callable[[], float] = cpu_cores) -> None:
        self._read_cores = cores
        self._cores = 1.0
        self._count = 0
        self._ratios = deque([0.0] * CPU_SAMPLES, maxlen=CPU_SAMPLES)

    def on_sample(self, processes: Sequence[Pressure]) -> None:
        """Record one sample of all processes of the node."""
        if self._count % (CPU_SAMPLES // 2) == 0:  # a container's limit can change while it runs
            self._cores = self._read_cores()
        self._count += 1
        used = [each.cores for each in processes]
        if any(each.starved_s >= PAUSE_S for each in processes):
            self._ratios.append(1.0)  # a starved process already uses all it can get, whatever its nominal limit
        else:
            # One process cannot use more than one core.
            self._ratios.append(max(*used, sum(used) / self._cores))

    def projected(self, survivors: int) -> float:
        """Return the CPU usage to expect if a member failed and ``survivors`` members shared its clients.

        With ``survivors`` = 0, return the current usage.
        """
        ratio = median_low(self._ratios)
        if survivors:
            ratio *= 1 + CLIENT_SHARE / survivors
        return ratio
