"""Measures stalls of the event loop. During a stall no lease is renewed and no peer is heard."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from math import inf

INTERVAL_S = 0.03
"""Time between two measurements. A stall may appear shorter by up to this."""
QUIET_INTERVAL_S = 0.11
"""Replaces ``INTERVAL_S`` while the loop is punctual and has little to do, when waking up is most of its work. It is
longer than the default interval of Raft heartbeats, so that ``measure_early`` can share their wake-ups."""
EARLY_S = 0.04
QUIET_WORK_S = 0.015
THRESHOLD_S = 0.1


def _ignore(_late_s: float, _worked_s: float) -> None:
    """The default ``on_lag``."""


class StallMonitor:
    """Calls ``report(seconds)`` when a timer of the event loop is late by more than ``THRESHOLD_S``.

    ``on_lag(late_s, worked_s)`` gets every measurement: the delay, and the part in which the loop's own thread worked.
    During the rest it waited for a processor or the interpreter, or the process was stopped.
    """

    def __init__(
        self,
        report: Callable[[float], None],
        clock: Callable[[], float] = time.monotonic,
        *,
        on_lag: Callable[[float, float], None] = _ignore,
        worked: Callable[[], float] = time.thread_time,
    ) -> None:
        self._report = report
        self._clock = clock
        self._on_lag = on_lag
        self._worked = worked
        self._due = 0.0
        self._early_from = inf
        self._worked_s = 0.0
        self._handle: asyncio.TimerHandle | None = None

    def start(self, loop: asyncio.AbstractEventLoop, interval_s: float = INTERVAL_S) -> None:
        """Start measuring ``loop``."""
        self._loop = loop
        self._due = self._clock() + interval_s
        self._early_from = self._due - EARLY_S if interval_s > EARLY_S else inf
        self._worked_s = self._worked()
        self._handle = loop.call_later(interval_s, self._tick, loop)

    def stop(self) -> None:
        """Stop measuring."""
        self._early_from = inf
        if self._handle is not None:
            self._handle.cancel()

    def measure_early(self) -> None:
        """Measure now if a quiet loop would soon wake up only for that. Call this when it is awake anyway."""
        if self._early_from <= self._clock() < self._due:
            self.stop()
            self._tick(self._loop)

    def _tick(self, loop: asyncio.AbstractEventLoop) -> None:
        late = max(0.0, self._clock() - self._due)
        worked_s = self._worked() - self._worked_s
        self._on_lag(late, min(late, worked_s))
        if late > THRESHOLD_S:
            self._report(late)
        self.start(loop, QUIET_INTERVAL_S if max(late, worked_s) < QUIET_WORK_S else INTERVAL_S)
