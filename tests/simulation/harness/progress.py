"""Clients that check whether a slow cluster keeps its leader and serves every request."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from math import ceil

from artemis.api.config.settings import HttpSettings
from artemis.catalog.commands import Renew
from artemis.errors import Unavailable
from artemis.outcomes import Refused
from artemis.part import Command
from tests.simulation.harness.clients import FOREVER_MS, key, register
from tests.simulation.harness.cluster import Cluster

REQUEST_INTERVAL_SECONDS = 0.17

ADAPT_SECONDS = 6.0
"""Time to adapt to new conditions. Until it and any election are over, requests may fail and the leader may change."""

DEFAULT_TIMEOUT_MS = HttpSettings().request_timeout_ms
EXTENSION_MS_MAX = HttpSettings().request_timeout_ms_max - DEFAULT_TIMEOUT_MS


def propose(cluster: Cluster, node: str, command: Command, responded) -> None:
    """Send ``command`` to ``node`` with the default timeout."""
    call = partial(cluster.engine(node).proposals.propose, extension_ms_max=EXTENSION_MS_MAX)
    cluster.machines[node].process.run(partial(call, command, None, DEFAULT_TIMEOUT_MS, responded))


def timed_write(cluster: Cluster, node: str, command: Command) -> float:
    """Return the seconds that a write with the default timeout takes, or infinity if it fails."""
    results: list[object] = []
    started = cluster.world.now
    propose(cluster, node, command, results.append)
    assert cluster.world.run_until_true(lambda: bool(results), within=35)
    return float("inf") if isinstance(results[0], Exception | Refused) else cluster.world.now - started


class RenewingClient:
    """Registers ``name`` in the service ``renewed``, and renews it a third of its TTL after each response."""

    TTL_SECONDS = 2

    def __init__(self, cluster: Cluster, node: str, name: str) -> None:
        self._world = cluster.world
        self._send = partial(propose, cluster, node, responded=self._responded)
        self._renewal = Renew(keys=(key("renewed", name),))
        self._is_stopped = False
        self._send(register("renewed", (name,), self.TTL_SECONDS * 1000))

    def stop(self) -> None:
        self._is_stopped = True

    def _responded(self, _result: object) -> None:
        self._world.after(self.TTL_SECONDS / 3, self._renew)

    def _renew(self) -> None:
        if not self._is_stopped:
            self._send(self._renewal)


def send_requests(
    cluster: Cluster, seconds: float, timeout_ms: int | None = None, interval: float = REQUEST_INTERVAL_SECONDS
) -> list[str]:
    """Send writes and linearizable reads to all running members in turn. Returns what went wrong.

    Requests overlap, so that they arrive at every phase of a sync or a stall. ``timeout_ms`` is None for the default.
    """
    extension_ms = EXTENSION_MS_MAX if timeout_ms is None else 0
    timeout_ms = timeout_ms or DEFAULT_TIMEOUT_MS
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
            engine.proposals.propose(command, None, timeout_ms, partial(answered, write), extension_ms_max=extension_ms)
            engine.reads.barrier(timeout_ms, partial(answered, read), extension_ms_max=extension_ms)

    for number in range(ceil(seconds / interval)):
        node = cluster.running[number % len(cluster.running)]
        requests = (f"write {number} on {node}", f"read {number} on {node}")
        unanswered.update(requests)
        cluster.machines[node].process.run(partial(send, node, *requests))
        cluster.world.run_for(interval)
    cluster.world.run_until_true(lambda: not unanswered, within=(timeout_ms + extension_ms) / 1000 + 2)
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


def lack_of_progress(
    cluster: Cluster, seconds: float, timeout_ms: int | None = None, interval: float = REQUEST_INTERVAL_SECONDS
) -> list[str]:
    """Return every failed request, unready member and change of leader in the next ``seconds``."""
    leaderships = len(cluster.watch.leaders)
    problems = send_requests(cluster, seconds, timeout_ms, interval)
    if len(cluster.watch.leaders) > leaderships:
        problems.insert(0, f"the leader changed {len(cluster.watch.leaders) - leaderships} times")
    return problems
