"""Heartbeat pacing: decides when a node proposes its waiting heartbeats.

A commit costs far more than the renewal in it, and a fleet sends too few heartbeats per second to share commits by
chance. So each heartbeat has a *maximum delay*, the longest time for which it may be delayed, and the rule is:

    A heartbeat is due once the time since the node's last proposal of heartbeats reaches its maximum delay. All waiting
    heartbeats are then proposed with it.

A heartbeat at a quiet node is therefore proposed at once. The response always follows the commit. The results of TTL
checks and the renewals of sessions are heartbeats too.

Every member pays for every log entry, so the nodes also share a *beat*: a moment every ``BEAT_MS`` of the wall clock.
If a beat comes early enough before a heartbeat is due, the node proposes at the beat instead, and lets the proposal
*linger* at the leader for those of the other nodes. A node whose clock differs merely gets an entry of its own.
Responses announce the beat, so that clients can renew just before one and hardly wait.

Clients that send back to back may not be delayed, so they share commits by group commit instead: a heartbeat that is
due waits briefly for the commit in flight, and then for the clients of that commit to return with their next
heartbeats. Without the second wait, the clients would form two groups with alternating commits.

A heartbeat normally waits in its request handler. One that repeats an earlier request takes a fast path without a
handler (``http/repeats.py``, ``Pacer.defer``).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import Context
from math import inf

from artemis.api.load.queue import ITEMS_PER_STEP

DELAY_S_MAX = 0.4
BEAT_MS = 380
LINGER_S = 0.015
"""How long after a beat the leader waits for the other nodes. A beat and this wait fit into ``DELAY_S_MAX``."""
LEAD_MS = 20
"""How long before a beat clients should arrive at the latest. It covers their timers and the jitter of the network."""
GROUP_INTERVAL_MS = 4
"""The clients of a beat arrive, and get their responses, in groups of ``ITEMS_PER_STEP`` that are this far apart. They
then take a fraction of the event loop, so that a large fleet does not hold up other requests."""
EXPIRY_MARGIN_MS = 1_000
"""Covers the lag of the applied lease clock. A heartbeat this close to its expiry is never delayed."""
COMMIT_WAIT_S_MAX = 0.2
"""Longest wait for the commit in flight. Commits take this long on a CPU-starved node, where overlapping them would
make them slower still."""
RETURN_WAIT_S_MAX = 0.01
RETURNING_CLIENTS_MIN = 8
RETURNING_CLIENTS_MAX = 64
"""Bounds on the number of returning clients to wait for. Below the minimum, waiting saves little. The maximum leaves
the node other clients to serve while a commit is in flight."""


def max_delay_s(idle_s: float, timeout_ms: int, expires_in_ms: int) -> float:
    """How long a heartbeat may be delayed. ``expires_in_ms``: the time until its lease or TTL check expires.

    It is at most a tenth of ``idle_s``, the time for which its connection was idle. So a client that sends one request
    after the other, such as an agent with thousands of instances, is not slowed down.
    """
    spare_s = (expires_in_ms - EXPIRY_MARGIN_MS) / 1000
    return max(0.0, min(DELAY_S_MAX, idle_s / 10, spare_s / 10, timeout_ms / 1000 / 4))


class Pacer:
    """Decides when the waiting heartbeats of one kind are proposed. Times are on the clock of the event loop."""

    def __init__(self, propose_waiting: Callable[[int], Awaitable[None]], now_ms: Callable[[], int]) -> None:
        """``propose_waiting`` proposes all heartbeats whose handlers wait, and gets the milliseconds for which they may
        linger. ``now_ms``: the wall clock."""
        self._propose_waiting = propose_waiting
        self._now_ms = now_ms
        self._join_deferred: Callable[[], None] | None = None
        self._count = 0
        """The number of waiting heartbeats."""
        self._max_delay = inf
        """The smallest maximum delay among the waiting heartbeats."""
        self._hold_until = inf
        """The latest time until which heartbeats wait for the commit in flight and for its clients to return."""
        self._due_at = inf
        """When the next proposal is made."""
        self._timer: asyncio.TimerHandle | None = None
        self._may_linger_until = -inf
        """Until when the next proposal may linger, if it is made at a beat."""
        self._lingers_until = -inf
        """Until when the last proposal lingers."""
        self._announced = 0
        """The number of clients that have been told the beat since the last proposal."""
        self._proposed_at = self._committed_at = -inf
        self._expected_count = 0
        """The number of clients that sent back to back during the last commit, and are expected to send again."""
        self._in_flight: set[asyncio.Task[None]] = set()

    def schedule(self, max_delay: float, timeout_ms: int, loop: asyncio.AbstractEventLoop) -> None:
        """Record that a heartbeat waits in its handler, or is a repeat that was sent back to back."""
        self._count += 1
        self._max_delay = min(self._max_delay, max_delay)
        self._hold_until = min(self._hold_until, loop.time() + min(COMMIT_WAIT_S_MAX, timeout_ms / 1000 / 10))
        self._set_timer(loop)

    def defer(self, join: Callable[[], None], max_delay: float, loop: asyncio.AbstractEventLoop) -> None:
        """Record that a heartbeat waits without a handler.

        ``join`` is called just before the proposal, to add all such heartbeats to the batch.
        """
        self._join_deferred = join
        if max_delay < self._max_delay:
            self._max_delay = max_delay
            self._set_timer(loop)

    def announce(self, age_s: float) -> int:
        """Choose a moment shortly before a beat, at which a client should arrive with its further heartbeats.

        Returns the milliseconds from the arrival of its current heartbeat, ``age_s`` ago, to that moment. The client
        counts them from when it sent the heartbeat, so the delay of the network cancels out.
        """
        group = self._announced // ITEMS_PER_STEP
        self._announced += 1
        lead_ms = LEAD_MS + group * GROUP_INTERVAL_MS % (BEAT_MS - LEAD_MS)
        arrived_ms = self._now_ms() - round(age_s * 1000)
        return (-lead_ms - arrived_ms) % BEAT_MS

    def _set_timer(self, loop: asyncio.AbstractEventLoop) -> None:
        """Move the next proposal forward if the waiting heartbeats require that. It is never postponed."""
        now = loop.time()
        due_at = self._proposed_at + self._max_delay
        may_linger_until = -inf
        if now < due_at < inf:
            beat_at = now + (BEAT_MS - self._now_ms() % BEAT_MS) / 1000
            if beat_at + LINGER_S <= due_at:
                due_at, may_linger_until = beat_at, beat_at + LINGER_S
        # Wait for the commit in flight, unless it still lingers: a further proposal ends that, and shares its entry.
        if self._in_flight and self._count and now >= self._lingers_until:
            due_at = max(due_at, self._hold_until)
        elif 0 < self._count < self._expected_count:  # wait for the clients of the last commit to return
            due_at = max(due_at, min(self._hold_until, self._committed_at + RETURN_WAIT_S_MAX))
        if due_at >= self._due_at:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._may_linger_until = may_linger_until
        if due_at > now:
            self._due_at = due_at
            self._timer = loop.call_at(due_at, self._on_due, loop)
        else:
            self._on_due(loop)

    def _on_due(self, loop: asyncio.AbstractEventLoop) -> None:
        # The task starts in the next event-loop iteration, so the heartbeats of this one can still join. It serves
        # many requests, and must not inherit the context of one.
        self._due_at = -inf  # no timer is set until the task has run
        self._timer = None
        self._in_flight.add(loop.create_task(self._propose(loop), context=Context()))

    async def _propose(self, loop: asyncio.AbstractEventLoop) -> None:
        is_back_to_back = self._max_delay < RETURN_WAIT_S_MAX
        proposed = self._count
        try:
            join = self._join_deferred
            self._join_deferred = None
            if join is not None:
                join()
            now = loop.time()
            # A heartbeat with a shorter maximum delay may have joined since the timer was set.
            self._lingers_until = min(self._may_linger_until, self._proposed_at + self._max_delay)
            # Heartbeats that arrive from now on wait for the next proposal.
            self._proposed_at = now
            self._count = self._announced = 0
            self._due_at = self._max_delay = self._hold_until = inf
            await self._propose_waiting(int(1000 * max(0.0, self._lingers_until - now)))
        finally:
            self._in_flight.discard(asyncio.current_task(loop))

        clients = proposed + self._count
        if is_back_to_back and clients >= RETURNING_CLIENTS_MIN:
            self._expected_count = min(clients, RETURNING_CLIENTS_MAX)
        else:
            self._expected_count = 0
        self._committed_at = loop.time()
        self._set_timer(loop)
