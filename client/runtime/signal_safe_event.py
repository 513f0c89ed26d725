"""A thread event that survives exceptions from signal handlers."""

import queue
from contextlib import suppress


class SignalSafeEvent:
    """A replacement for ``threading.Event``.

    ``threading.Event`` acquires its lock in Python code. If a signal handler raises there, the lock is never released
    and the heartbeat thread deadlocks. ``SimpleQueue`` operations are single C calls, which cannot be interrupted
    halfway.
    """

    def __init__(self) -> None:
        self._is_set = False
        self._wakeups = queue.SimpleQueue[None]()

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        self._wakeups.put(None)

    def clear(self) -> None:
        self._is_set = False
        with suppress(queue.Empty):
            while True:
                self._wakeups.get_nowait()

    def wait(self, timeout_s: float | None) -> None:
        if self._is_set:
            return
        with suppress(queue.Empty):
            self._wakeups.get(timeout=timeout_s)
            self._wakeups.put(None)  # for the next thread that waits
