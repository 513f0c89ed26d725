"""Findings about slow disks and scarce CPU. They need many samples, so that a noisy machine does not cause them."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from statistics import median_low

from artemis.api.config.machine import cpu_cores
from artemis.api.service.overload import STARVED_S, Pressure
from artemis.api.service.reports.health import HealthFinding
from artemis.consensus.status import NodeStatus, PeerStatus

SAMPLES = 20
"""At one per second, this outlasts the 15 s for which a single slow sync shows in a node's status."""
CLIENT_SHARE = 2 / 3
"""The part of a member's CPU that grows with its clients: 9 % of a core become 12 % with half as many more."""


class CpuUsage:
    """Measures which fraction of the CPU that it can get a node uses."""

    def __init__(self, cores: Callable[[], float] = cpu_cores) -> None:
        self._read_cores = cores
        self._cores = 1.0
        self._count = 0
        self._ratios = deque([0.0] * 2 * SAMPLES, maxlen=2 * SAMPLES)

    def on_sample(self, processes: Sequence[Pressure]) -> None:
        """Record one sample of all processes of the node."""
        if self._count % SAMPLES == 0:  # a container's limit can change while it runs
            self._cores = self._read_cores()
        self._count += 1
        used = [each.cores for each in processes]
        if any(each.starved_s >= STARVED_S / 2 for each in processes):
            self._ratios.append(1.0)  # whatever the limits say, it gets no more than it uses
        else:
            # One process cannot use more than one core.
            self._ratios.append(max(*used, sum(used) / self._cores))

    def projected(self, survivors: int) -> float:
        """The fraction if this many members shared the clients of a lost one. With 0, the current fraction."""
        ratio = median_low(self._ratios)
        if survivors:
            ratio *= 1 + CLIENT_SHARE / survivors
        return ratio


class SlowMembers:
    """Names the members whose disk or event loop has been slow in ``SAMPLES`` consecutive samples."""

    def __init__(self) -> None:
        self._streaks: dict[tuple[str, str | None], int] = {}
        self.findings: list[HealthFinding] = []

    def on_sample(self, status: NodeStatus) -> None:
        """Update ``findings``."""
        current = {(each.code, each.member): each for each in _slow_now(status)}
        self._streaks = {key: self._streaks.get(key, 0) + 1 for key in current}
        self.findings = [each for key, each in current.items() if self._streaks[key] >= SAMPLES]


def _slow_now(status: NodeStatus) -> Iterator[HealthFinding]:
    members: list[NodeStatus | PeerStatus] = [status, *status.peers]
    for member in members:
        if member.slow_disk:
            text = f"its disk is slow: writes take up to {member.sync_ms} ms"
            yield HealthFinding("disk-slow", "error", text, member.node_id)
        if member.short_of_cpu:
            yield HealthFinding("cpu-short", "error", "it gets too little CPU, and keeps stalling", member.node_id)
