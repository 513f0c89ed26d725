"""Interpreter settings for a process that holds the registry."""

from __future__ import annotations

import asyncio
import ctypes
import gc
import os
import resource
import sys
import time

from artemis.api.config.machine import TLS_CONNECTION_BYTES
from artemis.api.load.grid import periodic_delay

SWITCH_INTERVAL_S = 0.0002
GC_THRESHOLDS = (50_000, 2, 1_000_000)
DIGITS_MAX = 640
"""The lowest limit that ``sys.set_int_max_str_digits`` accepts."""

YOUNG_OBJECTS_MAX = 5_000
"""Number of young objects above which the periodic check collects them.

A few dozen new connections create this many. Collecting early keeps pauses short, even under a CPU limit.
"""
YOUNG_GROWTH_BYTES = 16 * 1024 * 1024
FULL_GROWTH_BYTES_MIN = 256 * 1024 * 1024
MEASURE_INTERVAL_S = 1.0
MEASURE_CPU_SHARE = 0.0005
"""Maximum share of CPU time for ``allocated_bytes``.

On a large, fragmented heap it is slower, so it runs less often.
"""
SMALL_OBJECT_BYTES = 64
"""Assumed size of the objects in Python's own allocator, which only counts them. They have 16 to 512 bytes."""


def tune_interpreter() -> None:
    """Apply the settings. Call this once, after all imports."""
    # The disk thread needs the GIL for a moment after each fsync. By default a busy loop gives it up only every 5 ms,
    # and each commit waits for that.
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    # Converting a number takes time quadratic in its digits: 2 MB of numbers with 4,300 digits each cost 0.1 s.
    sys.set_int_max_str_digits(DIGITS_MAX)
    # The registry is large and has no cycles: a full collection would walk 100,000 instances (50 ms) to find nothing.
    # The first threshold exceeds the objects of all requests in flight, so reference counting frees them before a
    # collection walks them. With a threshold of 10,000, heartbeats of 100 instances on 128 connections cost 1.4 times
    # as much. The second threshold is low, because a collection of the middle generation walks all that has survived
    # since the last one: while thousands of clients connect, that must not add up to a pause as long as an election
    # timeout.
    gc.set_threshold(*GC_THRESHOLDS)
    gc.freeze()


class _Mallinfo2(ctypes.Structure):
    """See mallinfo(3)."""

    _fields_ = [("numbers", ctypes.c_size_t * 10)]


_mallinfo2 = getattr(ctypes.PyDLL(None), "mallinfo2", None)


def allocated_bytes() -> int:
    """Estimate the memory in use. Unlike the resident size, it falls when objects are freed.

    Without glibc 2.33 or later, return the peak resident size instead.
    """
    if _mallinfo2 is None:
        unit = 1 if sys.platform == "darwin" else 1024
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit
    _mallinfo2.restype = _Mallinfo2
    numbers = _mallinfo2().numbers
    mapped: int = numbers[4]
    used: int = numbers[7]
    return mapped + used + sys.getallocatedblocks() * SMALL_OBJECT_BYTES


def _connection_bytes() -> int:
    """An upper estimate of the memory that the open connections take."""
    try:
        files = len(os.listdir("/dev/fd"))
    except OSError:  # no descriptor is left
        files = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return files * TLS_CONNECTION_BYTES


class GrowthCollector:
    """Collects garbage when memory has grown, so that an overlooked reference cycle cannot fill it.

    Python's thresholds count objects, so they miss a few large ones, and ``GC_THRESHOLDS`` all but rules out a full
    collection. Frozen objects need no collection: they are frozen once, so there never are more of them.
    """

    def __init__(self) -> None:
        self._measure_at = 0.0
        # The least memory that was in use since the last collection of each kind.
        self._young_baseline = self._full_baseline = allocated_bytes()

    def start(self) -> None:
        """Keep checking for as long as the current event loop runs."""
        loop = asyncio.get_running_loop()
        loop.call_later(periodic_delay(MEASURE_INTERVAL_S), self.start)
        if gc.get_count()[0] > YOUNG_OBJECTS_MAX:
            gc.collect(1)
        if loop.time() >= self._measure_at:
            began = time.thread_time()
            used = allocated_bytes()
            self._measure_at = loop.time() + (time.thread_time() - began) / MEASURE_CPU_SHARE
            self.check(used)

    def check(self, used: int) -> None:
        """Collect if ``used``, a result of ``allocated_bytes``, is far enough above the baselines."""
        if used > self._young_baseline + YOUNG_GROWTH_BYTES:
            gc.collect(1)
            used = self._young_baseline = allocated_bytes()
            # A full collection walks every connection, which can take an election timeout. So it waits until memory
            # has doubled, beyond what the connections explain.
            excess = used - self._full_baseline - max(self._full_baseline, FULL_GROWTH_BYTES_MIN)
            if excess > 0 and excess > _connection_bytes():
                gc.collect()
                used = self._full_baseline = allocated_bytes()
        self._young_baseline = min(self._young_baseline, used)
        self._full_baseline = min(self._full_baseline, used)
