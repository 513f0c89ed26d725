"""Measures how late the probing process's event loop is, so that its own delays are not blamed on instances."""

from __future__ import annotations

import asyncio
from typing import NamedTuple

TICK_SECONDS = 0.05
STALL_SECONDS = 0.25


class Lag(NamedTuple):
    """Totals since the monitor started."""

    stalls: int
    """Ticks that were more than ``STALL_SECONDS`` late."""
    seconds: float


class LagMonitor:
    """A timer that records its own lateness. Create it inside a running event loop."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._total = Lag(0, 0.0)
        self._schedule()

    def read(self) -> Lag:
        """The totals, including a tick that is overdue: after a stall, a probe's timer may fire before this one."""
        late_s = max(0.0, self._loop.time() - self._due)
        return Lag(self._total.stalls + (late_s > STALL_SECONDS), self._total.seconds + late_s)

    def explains_timeout(self, before: Lag, timeout_s: float) -> bool:
        """Whether the loop has stalled since ``before``, or its many small delays add up to half of the timeout."""
        now = self.read()
        return now.stalls > before.stalls or now.seconds - before.seconds > timeout_s / 2

    def close(self) -> None:
        self._timer.cancel()

    def _schedule(self) -> None:
        self._due = self._loop.time() + TICK_SECONDS
        self._timer = self._loop.call_later(TICK_SECONDS, self._tick)

    def _tick(self) -> None:
        self._total = self.read()
        self._schedule()
