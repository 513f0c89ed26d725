"""Runs the client's coroutines without an event loop. With blocking IO, they never suspend."""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import wraps
from typing import Any, Concatenate, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


def run_sync(work: Awaitable[T]) -> T:
    """Run a coroutine that never suspends, and return its result. Blocking IO never suspends one."""
    try:
        next(work.__await__())
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("a coroutine of the blocking client was suspended")


def blocking(method: Callable[Concatenate[Any, P], Awaitable[T]]) -> Callable[Concatenate[Any, P], T]:
    """Turn a coroutine method into a blocking one with the same parameters and docstring."""

    @wraps(method)
    def call(self: Any, /, *arguments: P.args, **options: P.kwargs) -> T:
        return run_sync(method(self, *arguments, **options))

    return call


def blocking_iterator(
    method: Callable[Concatenate[Any, P], AsyncIterator[T]],
) -> Callable[Concatenate[Any, P], Iterator[T]]:
    """Turn a method that returns an asynchronous iterator into one that returns a blocking iterator."""

    def each(events: AsyncIterator[T]) -> Iterator[T]:
        while True:
            try:
                event = run_sync(anext(events))
            except StopAsyncIteration:
                return
            yield event

    @wraps(method)
    def call(self: Any, /, *arguments: P.args, **options: P.kwargs) -> Iterator[T]:
        return each(method(self, *arguments, **options))

    returned = str(inspect.signature(method).return_annotation).removeprefix("Async")
    vars(call)["__signature__"] = inspect.signature(method).replace(return_annotation=returned)
    return call
