"""Backpressure on large writes, so that they do not starve small writes.

A command is applied atomically on every member, and one with 5,000 instances can take half a second. Once a proposal
has its sequence number, no later proposal from the same node can overtake it. So large proposals wait here, before they
are numbered: while earlier large proposals are pending, and for a while after an entry was slow to apply. Small writes
and lease renewals bypass the queue. A write that is still waiting at its deadline fails as not applied.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from artemis.consensus.deadline import Deadline
from artemis.consensus.environment import Random
from artemis.consensus.settings import Limits
from artemis.errors import ArtemisError, Unavailable

REST_FACTOR_MIN, REST_FACTOR_MAX = 0.25, 0.75
"""After an entry was slow to apply, large writes pause for a fraction of its apply time. The fraction is random, so
that one member proposes first. The other members then see its large entry in their log and keep waiting."""
BUSY = "the cluster is busy with other large writes"


class WaitingWrite(NamedTuple):
    """A large write that has not been proposed yet."""

    size: int
    deadline: Deadline
    propose: Callable[[], None]
    """Proposes the write. Raises ``ArtemisError`` if it is rejected."""
    fail: Callable[[ArtemisError], None]


class LargeWriteQueue:
    """The large writes of one node that wait to be proposed, oldest first. Times are monotonic seconds."""

    def __init__(self, limits: Limits, rng: Random, pending_bytes: Callable[[], int]) -> None:
        """``pending_bytes`` returns the size of the large proposals that are proposed but not applied yet."""
        self._limits = limits
        self._rng = rng
        self._pending_bytes = pending_bytes
        self._queue: deque[WaitingWrite] = deque()
        self._queued_bytes = 0
        self._rest_until = float("-inf")

    def __len__(self) -> int:
        return len(self._queue)

    def must_wait(self, size: int, now: float) -> bool:
        """Whether a new large proposal of ``size`` bytes has to be queued."""
        return bool(self._queue) or not self._has_room(size, now)

    def _has_room(self, size: int, now: float) -> bool:
        pending = self._pending_bytes()
        return now >= self._rest_until and (not pending or pending + size <= self._limits.large_pending_bytes)

    def add(self, write: WaitingWrite) -> None:
        """Queue a write. Raises ``Unavailable`` if the queue is full."""
        if self._queued_bytes + write.size > self._limits.large_queued_bytes:
            raise Unavailable(BUSY, definite=True)
        self._queue.append(write)
        self._queued_bytes += write.size

    def on_slow_entry(self, seconds: float, now: float) -> None:
        """Pause large writes after an entry took ``seconds`` to apply.

        If the entry interrupted an earlier pause, the remainder of that pause is added.
        """
        owed = max(0.0, self._rest_until - (now - seconds))
        factor = REST_FACTOR_MIN + (REST_FACTOR_MAX - REST_FACTOR_MIN) * self._rng.random()
        self._rest_until = now + owed + seconds * factor

    def due_at(self, now: float) -> float:
        """When ``advance`` has work even if no proposal completes."""
        if not self._queue:
            return float("inf")
        deadline = min(write.deadline.at for write in self._queue)
        return min(deadline, self._rest_until) if now < self._rest_until else deadline

    def advance(self, now: float) -> None:
        """Fail the writes whose deadline has passed, and propose those for which there is room."""
        for write in [write for write in self._queue if write.deadline.has_passed(now)]:
            self._take(write).fail(Unavailable(BUSY, definite=True))
        while self._queue and self._has_room(self._queue[0].size, now):
            write = self._take(self._queue[0])
            try:
                write.propose()
            except ArtemisError as error:
                write.fail(error.with_traceback(None))

    def fail_all(self, reason: str) -> None:
        """Fail all waiting writes. None of them was applied."""
        while self._queue:
            self._take(self._queue[0]).fail(Unavailable(reason, definite=True))

    def _take(self, write: WaitingWrite) -> WaitingWrite:
        self._queue.remove(write)
        self._queued_bytes -= write.size
        return write
