"""A thread event that survives exceptions from signal handlers."""

import threading
from contextlib import suppress


class SignalSafeEvent:
    """A replacement for ``threading.Event``.

    ``threading.Event`` acquires its lock in Python code. If a signal handler raises there, the lock is never released
    and the heartbeat thread deadlocks. The operations of a bare lock are single C calls, which cannot be interrupted
    halfway. So are those of ``SimpleQueue``, but in Python 3.11 its ``get`` can block for ever on a short timeout.
    """

    def __init__(self) -> None:
        self._is_set = False
        self._wakeup = threading.Lock()  # a binary semaphore: free while a waiter may pass
        self._wakeup.acquire()

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        self._wake_one()

    def clear(self) -> None:
        self._is_set = False
        if not self._wakeup.locked():  # under gevent, a failed attempt would switch to another greenlet
            self._wakeup.acquire(blocking=False)

    def wait(self, timeout_s: float | None) -> None:
        if self._is_set:
            return
        if self._wakeup.acquire(timeout=-1 if timeout_s is None else max(0.0, timeout_s)):
            self._wake_one()  # the next thread that waits

    def _wake_one(self) -> None:
        with suppress(RuntimeError):  # the lock is already released
            self._wakeup.release()
