"""Runs the requests of one connection in a task that is reused.

Creating, registering and finishing an asyncio task for each request would add about 8% to the cost of a lookup.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any

Work = Coroutine[Any, Any, None]


class RequestRunner:
    """Keeps at most one idle task, from the first request of a connection until ``close``."""

    def __init__(self, loop: asyncio.AbstractEventLoop, tasks: set[asyncio.Task[None]]) -> None:
        """``tasks``: the server's set of tasks, which it waits for and then cancels when it shuts down."""
        self._loop = loop
        self._tasks = tasks
        self._idle: asyncio.Future[Work | None] | None = None
        """The future on which the idle task waits for its next request."""
        self._closed = False

    def start(self, work: Work) -> None:
        """Run ``work`` in the next event-loop iteration."""
        idle, self._idle = self._idle, None
        if idle is None or idle.cancelled():
            task = self._loop.create_task(self._serve(work))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        else:
            idle.set_result(work)

    def close(self) -> None:
        """End the idle task. A request in progress continues."""
        self._closed = True
        if self._idle is not None and not self._idle.done():
            self._idle.set_result(None)

    async def _serve(self, work: Work | None) -> None:
        task = asyncio.current_task()
        assert task is not None
        while work is not None:
            await work
            # uvicorn swallows ``CancelledError``, so check ``cancelling``. Also exit if another task is already idle,
            # which happens after pipelined requests have overlapped.
            if self._closed or task.cancelling() or self._idle is not None:
                return
            self._idle = self._loop.create_future()
            work = await self._idle
