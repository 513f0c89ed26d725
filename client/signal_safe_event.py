"""Waiting that exceptions from signal handlers cannot break."""

import queue
from contextlib import suppress


class SignalSafeEvent:
    """An event for threads.

    ``threading.Event`` has a lock that is taken in Python code. If a signal handler raises an exception there, the lock
    stays locked, and the heartbeat thread would wait for it for ever. The queue does the same in one step.
    """

    def __init__(self) -> None:
        self._is_set = False
        self._wakeups = queue.SimpleQueue[None]()

    def is_set(self) -> bool:
        """True after ``set``, until ``clear``."""
        return self._is_set

    def set(self) -> None:
        """End all waits."""
        self._is_set = True
        self._wakeups.put(None)

    def clear(self) -> None:
        """Begin again."""
        self._is_set = False
        with suppress(queue.Empty):
            while True:
                self._wakeups.get_nowait()

    def wait(self, timeout_s: float | None) -> None:
        """Wait for ``set``, at most so many seconds."""
        if self._is_set:
            return
        with suppress(queue.Empty):
            self._wakeups.get(timeout=timeout_s)
            self._wakeups.put(None)  # for the next thread that waits
