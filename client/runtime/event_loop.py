"""The runtime of the asyncio client: tasks in the event loop that uses the client."""

from __future__ import annotations

import asyncio
import inspect
import os
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import Context
from typing import Any

from artemis.client.errors import ClientClosed
from artemis.client.runtime.base import Environment, Runtime, T, Work

FINAL_CALLBACKS_TIMEOUT_S = 1.0
"""How long callbacks may run when the event loop shuts down."""


def background_task(work: Coroutine[Any, Any, T], name: str | None = None) -> asyncio.Task[T]:
    """Start a task without the caller's context variables, such as the trace or the user of a request."""
    # Not ``create_task(context=…)``, which fails if the application's task factory lacks that parameter.
    return Context().run(asyncio.create_task, work, name=name)


class _LoopTask:
    def __init__(self, future: asyncio.Future[object]) -> None:
        self._future = future

    @property
    def is_running(self) -> bool:
        return not (self._future.done() or self._future.get_loop().is_closed())

    async def stop(self) -> None:
        self._future.cancel()
        await asyncio.wait({self._future})


class EventLoopRuntime(Runtime):
    """A runtime bound to the event loop that first uses it. After that loop is closed, another may use it."""

    is_blocking = False

    def __init__(self, environment: Environment) -> None:
        super().__init__(environment)
        self._loop: asyncio.AbstractEventLoop | None = None

    def _begin_context(self) -> None:
        super()._begin_context()
        self._tasks = set[asyncio.Future[object]]()
        """Strong references to the running tasks, because the event loop holds only weak ones."""

    @property
    def was_used(self) -> bool:
        """Whether an event loop has used the client."""
        return self._loop is not None

    @property
    def is_frozen_copy(self) -> bool:
        # A forked child without an event loop, such as a ``multiprocessing`` worker, may read the parent's cached data.
        # A child with an event loop has to create its own client.
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            return os.getpid() != self.pid and not self.is_closed
        return False

    def check_context(self) -> None:
        pid = os.getpid()
        if pid != self.pid and self._loop is not None:
            # A forked child would get stale data: cache reads are synchronous, so they cannot await a refresh.
            raise ClientClosed("the client belongs to the parent process; create a new one after the fork")
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:  # views and new watches may be used outside an event loop
            return
        if loop is self._loop:
            return
        if self._loop is not None and not self._loop.is_closed():
            raise ClientClosed("the client belongs to another event loop; create one client for each loop")
        is_new_context = self._loop is not None or pid != self.pid
        self._loop = loop
        if is_new_context:
            self._reset()
        self.pid = pid

    def new_event(self) -> asyncio.Event:
        return asyncio.Event()

    async def _wait(self, event: asyncio.Event, timeout_s: float | None) -> None:
        try:
            async with asyncio.timeout(timeout_s):
                await event.wait()
        except TimeoutError:
            return

    def stop_if_inherited(self) -> None:
        """Do nothing: an event loop does not run in a forked child."""

    def start(self, name: str, work: Work, *, is_joined: bool = True, needs_os_thread: bool = False) -> _LoopTask:
        async def run() -> None:
            await work()

        asyncio.get_running_loop()  # raises outside an event loop, before a coroutine is created
        return _LoopTask(self.spawn(background_task(run(), f"artemis-client-{name}")))

    def spawn(self, work: Awaitable[object]) -> asyncio.Future[object]:
        """Run ``work`` in a task that outlives the cancellation of the current one, with an empty context."""
        task = Context().run(asyncio.ensure_future, work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def join_all(self, timeout_s: float) -> None:
        running = self._tasks - {asyncio.current_task()}
        if not running:
            return
        _, late = await asyncio.wait(running, timeout=timeout_s)
        for task in late:
            task.cancel()
        if late:
            await asyncio.wait(late, timeout=timeout_s)

    def current_task(self) -> object:
        return asyncio.current_task()

    def watch_job(self) -> Callable[[], bool]:
        task = asyncio.current_task()
        return lambda: task is not None and task.done()

    def may_be_working(self, task: object) -> bool:
        # A finished task counts as idle. It may just be the short-lived task in which ``asyncio.wait_for`` or
        # ``gather`` ran a coroutine for the caller.
        return isinstance(task, asyncio.Task) and not task.done() and task is not asyncio.current_task()

    async def run_file_io(self, work: Callable[[], T]) -> T:
        return await asyncio.to_thread(work)

    def _is_cancellation(self, exc: BaseException) -> bool:
        if isinstance(exc, asyncio.CancelledError):  # a callback or transport may raise it too
            return _is_being_cancelled()
        return isinstance(exc, GeneratorExit | KeyboardInterrupt)

    async def run_callback(self, callback: Callable[[], object]) -> None:
        result = _invoke(callback)
        if inspect.isawaitable(result):
            await result

    async def notify(self, callback: Callable[[], object]) -> None:
        async def begin() -> None:
            result = _invoke(callback)
            if inspect.isawaitable(result):
                task = self.spawn(self._log_callback_error(result))
                if _is_being_cancelled():  # the event loop is shutting down, and would not run the task
                    await asyncio.wait({task}, timeout=FINAL_CALLBACKS_TIMEOUT_S)

        await self._log_callback_error(begin())

    async def start_callback(self, work: Work) -> _LoopTask:
        return self.start("callback", work)


def _is_being_cancelled() -> bool:
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


def _invoke(callback: Callable[[], object]) -> object:
    try:
        return callback()
    except GeneratorExit as exc:  # would look like the end of the event loop
        raise RuntimeError("a callback raised GeneratorExit") from exc
