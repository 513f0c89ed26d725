"""How slow each disk, link and CPU of a simulated cluster is, and what the best quorum could achieve with them."""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import combinations
from random import Random

from tests.simulation.harness.cluster import Cluster

SECONDS_MAX = 2.0
"""The longest fsync and the longest round trip that the manual supports."""


@dataclass
class Conditions:
    """The worst case of each resource in seconds. Resources that are not listed are fast."""

    disks: dict[str, float] = field(default_factory=dict)
    links: dict[tuple[str, str], float] = field(default_factory=dict)
    """The round trip of each pair of members, whose names are sorted."""
    stalls: dict[str, float] = field(default_factory=dict)
    """The longest stall of each member that is short of CPU."""
    jitter: float = 0.0
    """The fraction by which an fsync or a message may be faster than the worst case."""

    def apply(self, cluster: Cluster) -> None:
        cluster.world.note(str(self))
        for name, machine in cluster.machines.items():
            mean = 1 - self.jitter / 2
            machine.speed.stalled = self.disks.get(name, 0.0) * mean
            machine.speed.jitter = self.jitter / 2 / mean
            cluster.throttle(name, self.stalls.get(name, 0.0))
        for pair in combinations(cluster.members, 2):
            cluster.network.set_round_trip(*pair, self.round_trip(*pair), self.jitter)

    def round_trip(self, one: str, other: str) -> float:
        return self.links.get((min(one, other), max(one, other)), 0.0)

    def commit_seconds(self, cluster: Cluster, leaders: list[str] | None = None) -> float:
        """Return how long the best quorum of running members needs to store an entry, under one of ``leaders``."""
        return min(
            max(self.round_trip(leader, name) + self.disks.get(name, 0.0) for name in quorum)
            for quorum in combinations(cluster.running, len(cluster.members) // 2 + 1)
            for leader in quorum
            if leaders is None or leader in leaders
        )

    def draw_disks(self, rng: Random, members: tuple[str, ...]) -> None:
        self.disks = {name: _draw_seconds(rng) for name in _some(rng, members)}

    def draw_links(self, rng: Random, members: tuple[str, ...]) -> None:
        pairs = list(combinations(members, 2))
        if rng.random() < 0.5:
            self.links = {pair: _draw_seconds(rng) for pair in _some(rng, pairs)}
            return
        # Some members are far from all others.
        distances = {name: _draw_seconds(rng) for name in _some(rng, members)}
        self.links = {pair: max(distances.get(name, 0.0) for name in pair) for pair in pairs}

    def draw_stalls(self, rng: Random, members: tuple[str, ...]) -> None:
        self.stalls = {name: round(rng.uniform(0.2, 0.9), 3) for name in _some(rng, members)}


def _some(rng: Random, items):
    return sorted(rng.sample(items, rng.randint(min(1, len(items)), len(items))))


def _draw_seconds(rng: Random) -> float:
    # Squaring puts half of the values below 0.5 s, where the thresholds of timeouts and health warnings are.
    return round(SECONDS_MAX * rng.random() ** 2, 3)
