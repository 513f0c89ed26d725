"""Runs the client's coroutines without an event loop. With blocking IO, they never suspend."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Iterator
from typing import TypeVar

T = TypeVar("T")


def run_sync(work: Awaitable[T]) -> T:
    """Run a coroutine that never suspends, and return its result. Blocking IO never suspends one."""
    try:
        next(work.__await__())
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("a coroutine of the blocking client was suspended")


def iterate_sync(events: AsyncIterator[T]) -> Iterator[T]:
    """Yield the items of an asynchronous iterator that never suspends."""
    while True:
        try:
            event = run_sync(anext(events))
        except StopAsyncIteration:
            return
        yield event
