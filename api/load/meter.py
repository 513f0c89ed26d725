"""Measures stalls of the event loop. During a stall no lease is renewed and no peer is heard."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable
from math import inf

INTERVAL_S = 0.03
"""Time between two measurements. A stall may appear shorter by up to this."""
QUIET_INTERVAL_S = 0.11
"""Replaces ``INTERVAL_S`` while the event loop is nearly idle and on time, because measuring would then be most of its
work. Longer than the default Raft heartbeat interval, so that ``measure_early`` can measure when a heartbeat wakes the
loop."""
EARLY_S = 0.04
QUIET_WORK_S = 0.015
THRESHOLD_S = 0.1
JITTER_S = 0.005
"""Timers are this late on a healthy machine too."""
SHARE_SAMPLES = 8
SCARCE_SHARE = 1 / 8


def _ignore(_late_s: float, _worked_s: float) -> None:
    """The default ``on_lag``."""


class StallMonitor:
    """Calls ``report(seconds)`` when a timer of the event loop is late by more than ``THRESHOLD_S``.

    ``on_lag(late_s, worked_s)`` gets every measurement: the delay, and the part in which the loop's own thread worked.
    During the rest it waited for a processor or the GIL, or the process was stopped.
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
        """Take an almost due measurement now, to save a wake-up. Call this when the loop is awake anyway."""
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


class CpuShare:
    """Estimates the fraction of a core that this process gets when it has work."""

    def __init__(self) -> None:
        self.value = 1.0
        self.is_scarce = False
        """Whether the share is so small that timers are late by a whole interval, and commits by half a second."""
        self.is_exhausted = False
        """Whether CPU is scarce and the latest timer was late. A punctual timer shows that some CPU quota is left."""
        self._worked_s = deque([0.0], SHARE_SAMPLES)
        self._waits_s = deque([0.0], SHARE_SAMPLES)

    def on_lag(self, late_s: float, worked_s: float) -> None:
        """Record a measurement of the ``StallMonitor``."""
        self._worked_s.append(worked_s)
        self._waits_s.append(late_s - worked_s if late_s > JITTER_S else 0.0)
        # Ignore the longest wait: an isolated pause does not indicate a shortage of CPU.
        waits_s = [wait_s for wait_s in sorted(self._waits_s)[:-1] if wait_s > 0]
        # Each timer is only a sample. If it fires late, assume that the process was also starved during the preceding
        # interval, in which shorter stalls go unnoticed.
        starved_s = sum(waits_s) + len(waits_s) * INTERVAL_S
        running_s = sum(self._worked_s) + JITTER_S
        self.value = running_s / (running_s + starved_s)
        self.is_scarce = self.value < SCARCE_SHARE and sum(waits_s) > SHARE_SAMPLES * INTERVAL_S
        self.is_exhausted = self.is_scarce and self._waits_s[-1] > 0


class StallLog:
    """Logs at most one stall per second. Under a CPU limit, logging every stall would itself use noticeable CPU."""

    def __init__(self, logger: logging.Logger, loop_name: str = "the event loop") -> None:
        self._logger = logger
        self._loop_name = loop_name
        self._logged_at = -inf

    def add(self, seconds: float) -> None:
        """Log a stall, unless another was logged within the last second."""
        if time.monotonic() - self._logged_at >= 1:
            self._logged_at = time.monotonic()
            self._logger.warning("%s stalled for %d ms", self._loop_name, int(seconds * 1000))
