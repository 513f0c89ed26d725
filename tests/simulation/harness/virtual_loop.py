"""An asyncio event loop for a simulated process. It uses the node's clock and runs callbacks as simulation events.

There is no selector and no thread: I/O arrives as simulation events too (``http``). Callbacks run in ``call_soon``
order, even after a pause. When the process exits, the loop runs nothing more and closes its pending coroutines
immediately, rather than leaving them to the garbage collector.
"""

from __future__ import annotations

import asyncio
import inspect
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context
from functools import partial
from typing import Any, TypeVarTuple, Unpack

from tests.simulation.harness.process import Process

Ts = TypeVarTuple("Ts")


def _close(coroutine: Coroutine[Any, Any, Any]) -> None:
    """Close a coroutine. If it has not started, close the coroutines that it was given too: nothing else would."""
    if inspect.iscoroutine(coroutine) and inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED:
        for argument in inspect.getcoroutinelocals(coroutine).values():
            if isinstance(argument, Coroutine):
                _close(argument)
    coroutine.close()


class VirtualLoop(asyncio.AbstractEventLoop):
    """The subset of an event loop that coroutines, futures, tasks, events and ``sleep`` need."""

    def __init__(self, process: Process, on_error: Callable[[str], None]) -> None:
        """``on_error`` is called with a description of each unhandled exception."""
        self._process = process
        self._on_error = on_error
        self._ready: deque[asyncio.Handle] = deque()
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._closed = False

    def run(self, callback: Callable[[], object]) -> None:
        """Call ``callback`` with this loop set as the running loop, for example to deliver I/O."""
        outer = asyncio._get_running_loop()
        asyncio._set_running_loop(self)
        try:
            callback()
        finally:
            asyncio._set_running_loop(outer)

    def close(self) -> None:
        """Drop all queued callbacks and close all pending coroutines, because the process has exited."""
        self._closed = True
        self._ready.clear()
        tasks, self._tasks = self._tasks, {}
        for task in tasks:
            coroutine = task.get_coro()
            task._log_destroy_pending = False  # type: ignore[attr-defined]
            if isinstance(coroutine, Coroutine):
                self.run(partial(_close, coroutine))

    @property
    def open_tasks(self) -> int:
        return len(self._tasks)

    # AbstractEventLoop

    def time(self) -> float:
        return self._process.clock()

    def is_running(self) -> bool:
        return not self._closed

    def is_closed(self) -> bool:
        return self._closed

    def get_debug(self) -> bool:
        return False

    def call_soon(
        self, callback: Callable[[Unpack[Ts]], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self, context)
        if not self._closed:
            # ``Process.resume`` shuffles deferred callbacks, so the loop keeps its own FIFO queue.
            self._ready.append(handle)
            self._process.call_soon(self._run_next)
        return handle

    def call_later(
        self, delay: float, callback: Callable[[Unpack[Ts]], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(self.time() + delay, callback, args, self, context)
        if not self._closed:
            # Float rounding can make a timer fire just early and be rescheduled. The tiny delay must advance the clock.
            if delay > 0:
                delay = max(delay, 1e-9)
            self._process.call_later(delay, partial(self._run, handle))
        return handle

    def call_at(
        self, when: float, callback: Callable[[Unpack[Ts]], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.TimerHandle:
        return self.call_later(when - self.time(), callback, *args, context=context)

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(self, coro: Any, *, name: str | None = None, context: Context | None = None) -> asyncio.Task[Any]:
        task: asyncio.Task[Any] = asyncio.Task(coro, loop=self, name=name, context=context)
        self._tasks[task] = None
        task.add_done_callback(self._task_done)
        return task

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if not self._closed:
            self._on_error(f"{context.get('message')}: {context.get('exception')!r}")

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Do nothing: the timer's event still fires, and ``_run`` skips the cancelled handle."""

    # running callbacks

    def _run_next(self) -> None:
        if self._ready:
            self._run(self._ready.popleft())

    def _run(self, handle: asyncio.Handle) -> None:
        if not self._closed and not handle.cancelled():
            self.run(handle._run)

    def _task_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.pop(task, None)
        if not task.cancelled() and task.exception() is not None:
            self._on_error(f"a task ends with {task.exception()!r}")
