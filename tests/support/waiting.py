"""Waiting for a condition, outside of an event loop."""

from __future__ import annotations

import time
from collections.abc import Callable


def until(condition: Callable[[], object], what: str = "the condition", seconds: float = 60.0) -> None:
    """Return when ``condition()`` is true."""
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"not within {seconds:g} s: {what}"
        time.sleep(0.01)


def until_equal(observe: Callable[[], object], expected: object, seconds: float = 60.0) -> None:
    """Return when ``observe()`` equals ``expected``. It is called five times a second, so it may send requests."""
    deadline = time.monotonic() + seconds
    while (observed := observe()) != expected:
        assert time.monotonic() < deadline, f"after {seconds:g} s: {observed!r}, not {expected!r}"
        time.sleep(0.2)
