"""Runs the blocking calls of the history's database off the event loop."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future
from queue import SimpleQueue
from typing import Any, NamedTuple, TypeVar

T = TypeVar("T")


class CallThread:
    """Runs calls one after another in a daemon thread.

    A ``ThreadPoolExecutor`` is joined at exit, so a hanging disk would keep the node from stopping.
    """

    def __init__(self, name: str) -> None:
        self._calls: SimpleQueue[tuple[Future[Any], Callable[[], Any]]] = SimpleQueue()
        threading.Thread(target=self._run, name=name, daemon=True).start()

    @property
    def waiting(self) -> int:
        """The number of calls that have not begun."""
        return self._calls.qsize()

    async def call(self, function: Callable[[], T]) -> T:
        """Return the result of ``function``. If the caller is cancelled before the call begins, it is skipped."""
        future: Future[T] = Future()
        self._calls.put((future, function))
        return await asyncio.wrap_future(future)

    def _run(self) -> None:
        while True:
            _complete(*self._calls.get())


def _complete(future: Future[T], function: Callable[[], T]) -> None:
    if future.set_running_or_notify_cancel():
        try:
            future.set_result(function())
        except Exception as exc:  # noqa: BLE001
            future.set_exception(exc)


class InlineCalls:
    """Runs calls at once, for a database in memory. That keeps simulations deterministic."""

    waiting = 0

    async def call(self, function: Callable[[], T]) -> T:
        await asyncio.sleep(0)
        return function()


Calls = CallThread | InlineCalls


class Threads(NamedTuple):
    """Where the calls of one database run."""

    writer: Calls
    reader: Calls
    timeout_s: float | None
    """How long a read waits for the writer. None for no limit, and then reads have none either."""
