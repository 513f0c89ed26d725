"""Measures how late the probing process's event loop is, so that its own delays are not blamed on instances."""

from __future__ import annotations

import asyncio

TICK_S = 0.05
JITTER_S = 0.005
"""How late a timer may be in a process that keeps up."""


class LagMonitor:
    """A timer that records its own lateness. Create it inside a running event loop."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._total_s = 0.0
        self._schedule()

    def read(self) -> float:
        """Return the accumulated lag in seconds.

        An overdue tick counts too, because after a stall a probe's timer may fire before the monitor's timer.
        """
        return self._total_s + max(0.0, self._loop.time() - self._due - JITTER_S)

    def close(self) -> None:
        self._timer.cancel()

    def _schedule(self) -> None:
        self._due = self._loop.time() + TICK_S
        self._timer = self._loop.call_later(TICK_S, self._tick)

    def _tick(self) -> None:
        self._total_s = self.read()
        self._schedule()


class ProbeTimer:
    """Expires a timeout scope after ``timeout_s``, not counting the time by which the event loop is late.

    In an overloaded process, a responsive instance thus does not time out, while a hanging instance still does.
    """

    def __init__(self, scope: asyncio.Timeout, timeout_s: float, lag: LagMonitor) -> None:
        self._loop = asyncio.get_running_loop()
        self._scope = scope
        self._lag = lag
        self._lag_at_start_s = lag.read()
        self._is_extended = False
        self.deadline = self._loop.time() + timeout_s
        """The deadline on the event loop's clock, before any extension for lag."""
        self._timer = self._loop.call_later(timeout_s, self._on_due)

    @property
    def lag_s(self) -> float:
        """By how much the event loop has been late since this timer started."""
        return self._lag.read() - self._lag_at_start_s

    def cancel(self) -> None:
        self._timer.cancel()

    def _on_due(self) -> None:
        now, lag_s = self._loop.time(), self.lag_s
        remaining_s = self.deadline + lag_s - now
        if lag_s > 0 and not self._is_extended:
            # The monitor misses the part of a stall before its next tick was due, so allow one extra tick.
            remaining_s, self._is_extended = max(remaining_s, 0.0) + TICK_S, True
        if remaining_s > JITTER_S:
            self._timer = self._loop.call_later(remaining_s, self._on_due)
        else:
            self._scope.reschedule(now)
