"""Lets a script close its clients when it is terminated."""

from __future__ import annotations

import signal
import sys
from types import FrameType


def exit_on_sigterm() -> None:
    """Turn SIGTERM into ``sys.exit``, so that ``with`` blocks unwind and open clients are closed.

    By default SIGTERM kills Python immediately. Call this in a script's main thread; web servers have their own
    handlers.
    """
    signal.signal(signal.SIGTERM, _exit)


def _exit(number: int, frame: FrameType | None) -> None:
    sys.exit(128 + number)
