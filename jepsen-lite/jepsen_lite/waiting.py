"""Polls a condition until it holds. The tests, the harness and the tools all wait through this module.

``until`` and ``eventually`` block, and each has a counterpart for event loops. Simulations advance their own clock.
"""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Callable
from http.client import HTTPException
from typing import Any, TypeVar
from unittest.mock import ANY

import httpx

from jepsen_lite.http1 import Lost, NotSent

DEADLINE_S = 60.0
PAUSE_MIN_S = 0.001
PAUSE_MAX_S = 0.1
TRANSIENT = (AssertionError, OSError, HTTPException, httpx.TransportError, NotSent, Lost)
"""What an attempt raises while a server starts or a change spreads."""
T = TypeVar("T")
Errors = tuple[type[Exception], ...]
_TRUTHY = object()


class WaitTimeout(AssertionError):
    """A condition did not hold by its deadline."""


class _Wait:
    """The goal, deadline and polling interval of one wait."""

    def __init__(self, what: str, seconds: float, equals: object, clock: Callable[[], float]) -> None:
        self._what = what
        self._seconds = seconds
        self._equals = equals
        self._clock = clock
        self._started = self._polled = clock()

    def accepts(self, observed: object) -> bool:
        return bool(observed) if self._equals is _TRUTHY else self._equals == observed

    def pause_after(self, outcome: object) -> float:
        """Return the seconds until the next poll, given the last one's value or exception. Raises ``WaitTimeout``."""
        now = self._clock()
        if now - self._started >= self._seconds:
            message = f"not within {self._seconds:g} s: {self._what}"
            if isinstance(outcome, Exception):
                raise WaitTimeout(f"{message}: {outcome}") from outcome
            if self._equals is not _TRUTHY:
                raise WaitTimeout(f"{message}: got {outcome!r}, expected {self._equals!r}")
            raise WaitTimeout(message)
        # Polls must not starve what they wait for, so costly conditions and long waits are polled less often.
        pause = max(PAUSE_MIN_S, 10 * (now - self._polled), (now - self._started) / 50)
        return min(pause, PAUSE_MAX_S)

    def poll(self, observe: Callable[[], T]) -> T:
        self._polled = self._clock()
        return observe()


def until(
    observe: Callable[[], T],
    what: str = "the condition",
    seconds: float = DEADLINE_S,
    *,
    equals: object = _TRUTHY,
    ignoring: Errors = (),
) -> T:
    """Return the first result of ``observe`` that is true, or that ``equals`` the given value.

    Exceptions other than ``ignoring`` end the wait. After ``seconds``, it raises a ``WaitTimeout`` that names ``what``.
    """
    wait = _Wait(what, seconds, equals, time.monotonic)
    while True:
        try:
            observed = wait.poll(observe)
        except ignoring as error:
            pause = wait.pause_after(error)
        else:
            if wait.accepts(observed):
                return observed
            pause = wait.pause_after(observed)
        time.sleep(pause)


async def until_async(
    observe: Callable[[], object],
    what: str = "the condition",
    seconds: float = DEADLINE_S,
    *,
    equals: object = _TRUTHY,
    ignoring: Errors = (),
) -> Any:
    """Like ``until``, but lets other tasks run. ``observe`` may return an awaitable."""
    wait = _Wait(what, seconds, equals, asyncio.get_running_loop().time)
    while True:
        try:
            observed = wait.poll(observe)
            if inspect.isawaitable(observed):
                observed = await observed
        except ignoring as error:
            pause = wait.pause_after(error)
        else:
            if wait.accepts(observed):
                return observed
            pause = wait.pause_after(observed)
        await asyncio.sleep(pause)


def eventually(attempt: Callable[[], T], what: str, seconds: float = 30.0) -> T:
    """Return the result of the first ``attempt`` in which neither an assertion nor a connection fails."""
    return until(attempt, what, seconds, equals=ANY, ignoring=TRANSIENT)


async def eventually_async(attempt: Callable[[], object], what: str, seconds: float = 20.0) -> Any:
    """Like ``eventually``, but lets other tasks run. ``attempt`` may return an awaitable."""
    return await until_async(attempt, what, seconds, equals=ANY, ignoring=TRANSIENT)
