"""Progress as a property: while a quorum runs, however slowly, it keeps one leader and serves every request."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from functools import partial
from random import Random
from typing import NamedTuple

from artemis.errors import Unavailable
from artemis.outcomes import Refused
from tests.simulation.clients import FOREVER_MS, register
from tests.simulation.cluster import Cluster
from tests.simulation.directed import quick_cluster

REQUEST_INTERVAL_SECONDS = 0.17

ADAPT_SECONDS = 6.0
"""After a change, requests may fail and the leader may change for this long, and until an election has ended."""

ELECTION_SECONDS = 30.0


def send_requests(cluster: Cluster, seconds: float, timeout_ms: int) -> list[str]:
    """Send writes and linearizable reads to all running members in turn. Returns what went wrong.

    Requests overlap, so that they arrive at every phase of a sync or a stall.
    """
    problems: list[str] = []
    unanswered: set[str] = set()

    def answered(request: str, result: object) -> None:
        unanswered.remove(request)
        if isinstance(result, Exception | Refused):
            problems.append(f"{request} failed: {result}")

    def send(node: str, write: str, read: str) -> None:
        engine = cluster.engine(node)
        problems.extend(f"{node} is not ready: {reason}" for reason in engine.readiness.status().reasons)
        command = register("progress", (node,), FOREVER_MS)
        with suppress(Unavailable):  # reported as unanswered
            engine.proposals.propose(command, None, timeout_ms, partial(answered, write))
            engine.reads.barrier(timeout_ms, partial(answered, read))

    for number in range(int(seconds / REQUEST_INTERVAL_SECONDS)):
        node = cluster.running[number % len(cluster.running)]
        requests = (f"write {number} on {node}", f"read {number} on {node}")
        unanswered.update(requests)
        cluster.machines[node].process.run(partial(send, node, *requests))
        cluster.world.run_for(REQUEST_INTERVAL_SECONDS)
    cluster.world.run_until_true(lambda: not unanswered, within=timeout_ms / 1000 + 2)
    return problems + [f"{request} was not answered" for request in sorted(unanswered)]


def await_leader(cluster: Cluster, within: float) -> bool:
    """Run until a leader can serve, and every running member follows it and is healthy."""

    def has_leader() -> bool:
        leader = cluster.leader()
        if leader is None or not cluster.engine(leader).core.leader_ready:
            return False
        statuses = [engine.readiness.status() for engine in cluster.engines()]
        return all(status.leader_id == leader and not status.reasons for status in statuses)

    return cluster.world.run_until_true(has_leader, within, 0.05)


def lack_of_progress(cluster: Cluster, seconds: float, timeout_ms: int) -> list[str]:
    """Return every failed request, unready member and change of leader in the next ``seconds``."""
    leaderships = len(cluster.watch.leaders)
    problems = send_requests(cluster, seconds, timeout_ms)
    if len(cluster.watch.leaders) > leaderships:
        problems.insert(0, f"the leader changed {len(cluster.watch.leaders) - leaderships} times")
    return problems


class SlowReport(NamedTuple):
    seconds: float
    members: int
    faults: list[str]
    leaderships: int


class SlowRun:
    """A generated run: some or all members are slow in disk, CPU or both, and then the leader dies."""

    def __init__(self, seed: int) -> None:
        self.cluster = quick_cluster(f"slow {seed}", Random(seed).choice((1, 3, 3, 3, 5)))
        self.world = self.cluster.world
        self.settings = self.cluster.settings
        self.faults: Counter[str] = Counter()

    def run(self, seconds: float) -> SlowReport:
        """Require progress for ``seconds``, half of them after the death. Raises ``Violation``."""
        cluster = self.cluster
        timeout_ms = self._slow_down()
        self._require_progress(seconds / 2, timeout_ms)
        if len(cluster.members) > 1:
            cluster.kill(cluster.leader())
            self._require_progress(seconds / 2, timeout_ms)
        return SlowReport(self.world.now, len(cluster.members), list(self.faults), len(cluster.watch.leaders))

    def _slow_down(self) -> int:
        """Draw the faults, and return the timeout within which requests must succeed."""
        cluster = self.cluster
        rng = self.world.stream("slowness")
        # A slow leader among a quorum of fast members may give way at any time, so every quorum gets a slow member.
        size = len(cluster.members)
        slow = rng.sample(cluster.members, rng.randint(size // 2 + 1, size))
        kinds = rng.choice((["slow-disks"], ["slow-members"], ["slow-disks", "slow-members"]))
        self.faults.update(kinds)
        timeout = 0.3
        if "slow-disks" in kinds:
            sync = rng.uniform(0.2, 2.0 / len(kinds))
            jitter = rng.choice((0.0, 0.5))
            for name in slow:
                cluster.machines[name].speed.stalled = sync
                cluster.machines[name].speed.jitter = jitter
            timeout += 3 * sync * (1 + jitter)
        if "slow-members" in kinds:
            stop_max = rng.uniform(0.2, 0.9)
            for name in slow:
                cluster.throttle(name, stop_max)
            timeout += 8 * stop_max
        return int(timeout * 1000)

    def _require_progress(self, seconds: float, timeout_ms: int) -> None:
        send_requests(self.cluster, ADAPT_SECONDS, timeout_ms)
        if not await_leader(self.cluster, ELECTION_SECONDS):
            self.world.violate("a slow quorum has no leader")
        elif problems := lack_of_progress(self.cluster, seconds, timeout_ms):
            self.world.violate(f"a slow quorum makes no progress: {'; '.join(problems[:3])}")
        self.world.run_for(0.001)
