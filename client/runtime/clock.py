"""The client's clock, which keeps running while the machine is suspended.

The cluster does not wait for a suspended client. ``time.monotonic()`` stops on Linux and macOS, so a lock or lease
whose deadline is on that clock would look valid after the machine wakes up.
"""

from __future__ import annotations

import time
from collections.abc import Callable

CLOCK_ID: int | None = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))
"""The id of a clock that counts suspended time.

On macOS, ``CLOCK_MONOTONIC`` does. Windows has neither constant, but its ``time.monotonic()`` counts suspended time.
"""

WAKE_CHECK_S = 0.25
"""Timers stop during a suspend too. A wait that must not miss a deadline reads the clock at this interval."""

_SUSPEND_S_MIN = 0.05
"""The smallest difference between ``now`` and ``time.monotonic`` that counts as a suspend. Smaller differences come
from reading the clocks one after the other."""

_suspended_s = 0.0


def now() -> float:
    """Return the time in seconds since an arbitrary start. It never goes back."""
    return time.monotonic() if CLOCK_ID is None else time.clock_gettime(CLOCK_ID)


def to_monotonic(at: float, clock: Callable[[], float]) -> float:
    """Convert a time of ``clock`` to one of ``time.monotonic()``. Each suspend moves the result into the past."""
    if clock is not now:  # a test has replaced it
        return at
    return at - _suspended_so_far_s()


def _suspended_so_far_s() -> float:
    global _suspended_s  # cached, so that a conversion gives the same result each time
    monotonic = time.monotonic()  # first, so that a pause before the next line makes a deadline early and not late
    difference_s = now() - monotonic
    if abs(difference_s) <= _SUSPEND_S_MIN:
        _suspended_s = 0.0
    elif abs(difference_s - _suspended_s) > _SUSPEND_S_MIN:
        _suspended_s = difference_s
    return _suspended_s
