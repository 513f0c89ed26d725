"""Tells whether the function that a thread was given has returned, even if the thread lives on in a pool."""

from __future__ import annotations

import inspect
import sys
from types import FrameType

_RUNNERS = sys.stdlib_module_names | {"artemis", "gevent", "eventlet", "anyio"}
"""The packages that only call functions on behalf of the application."""
_RESUMABLE = inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR


class ThreadJob:
    """The outermost function of the application that the current thread or greenlet is running.

    The object keeps that function's local variables alive, so drop it soon.
    """

    def __init__(self) -> None:
        self._frame: FrameType | None = None
        """None if the thread runs no code of the application, as after ``pool.submit(lock.acquire)``."""
        frame = inspect.currentframe()
        while frame is not None:
            package = str(frame.f_globals.get("__name__")).partition(".")[0]
            if package not in _RUNNERS:
                self._frame = frame
            frame = frame.f_back

    def has_ended(self) -> bool:
        if self._frame is None:
            return True
        if self._frame.f_code.co_flags & _RESUMABLE:
            return False  # a coroutine or generator may only be suspended, and clearing its frame would close it
        try:
            # ``clear`` raises if the frame is running: the only documented test, valid for any thread or greenlet.
            self._frame.clear()
        except RuntimeError:
            return False
        return True
