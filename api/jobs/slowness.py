"""Reports slow disks, slow connections between members and CPU shortage, once they persist over many samples."""

from __future__ import annotations

from collections.abc import Iterator

from artemis.api.service.findings import HealthFinding, slow_links
from artemis.consensus.status import NodeStatus, PeerStatus

SAMPLES = 20
"""Consecutive samples, one per second, before a problem is reported.

This must exceed the 15 s for which a single slow fsync shows in a node's status.
"""


class SlowMembers:
    """Names the members whose disk, links or event loop has been slow in ``SAMPLES`` consecutive samples."""

    def __init__(self) -> None:
        self._streaks: dict[tuple[str | None, ...], int] = {}
        self.findings: list[HealthFinding] = []

    def on_sample(self, status: NodeStatus) -> None:
        """Update ``findings``."""
        current: dict[tuple[str | None, ...], HealthFinding] = {
            (each.code, each.member): each for each in _slow_now(status)
        }
        for member, other, round_trip_ms in slow_links(status):
            text = f"its link to {other} is slow: a round trip takes {round_trip_ms:,} ms"
            current[("link-slow", *sorted((member, other)))] = HealthFinding("link-slow", "error", text, member)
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
