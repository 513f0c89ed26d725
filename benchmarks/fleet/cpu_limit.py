"""Emulates the CPU limit of a container with SIGSTOP and SIGCONT, which needs no privileges."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Sequence

from benchmarks.node_facts import processor_us

POLL_S = 0.003
PERIOD_S = 0.1
"""Unused time is kept for this long: the default period of Linux's CPU quota."""


class _Container:
    """Processes that share one quota."""

    def __init__(self, pids: Sequence[int], cores: float) -> None:
        self._pids = pids
        self._cores = cores
        self._used_s = self._measure_s()
        self._credit_s = 0.0
        self._is_stopped = False

    def _measure_s(self) -> float:
        return sum(map(processor_us, self._pids)) / 1e6

    def enforce(self, elapsed_s: float) -> None:
        used_s = self._measure_s()
        self._credit_s += self._cores * elapsed_s - (used_s - self._used_s)
        self._credit_s = min(self._credit_s, self._cores * PERIOD_S)
        self._used_s = used_s
        self.set_stopped(self._credit_s < 0)

    def set_stopped(self, is_stopped: bool) -> None:
        if is_stopped != self._is_stopped:
            self._is_stopped = is_stopped
            for pid in self._pids:
                os.kill(pid, signal.SIGSTOP if is_stopped else signal.SIGCONT)


def limit_cpu(groups: Sequence[Sequence[int]], cores: float, seconds: float) -> None:
    """Limit each group of processes to ``cores``, and return after ``seconds``."""
    containers = [_Container(pids, cores) for pids in groups]
    last = time.monotonic()
    end = last + seconds
    try:
        while last < end:
            time.sleep(POLL_S)
            now = time.monotonic()
            for container in containers:
                container.enforce(now - last)
            last = now
    finally:
        for container in containers:
            container.set_stopped(False)
