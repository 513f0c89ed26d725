"""Tells the exceptions of signal handlers from failures of the network."""

from __future__ import annotations

import signal
import threading
import traceback


def raised_by_signal_handler(exc: Exception) -> BaseException | None:
    """Return the exception that a signal handler raised during a request, or None if ``exc`` has another origin.

    A ``TimeoutError`` from ``signal.alarm`` looks like a network failure, but must reach the caller and not be retried.
    """
    if threading.current_thread() is not threading.main_thread():
        return None
    cause = exc.__cause__ or exc
    handlers = {getattr(signal.getsignal(number), "__code__", None) for number in signal.valid_signals()} - {None}
    frames = traceback.walk_tb(cause.__traceback__)
    return cause if any(frame.f_code in handlers for frame, _ in frames) else None
