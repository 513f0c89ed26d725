"""Bounds the work of evaluating a Consul filter expression, so that it cannot block the event loop.

A regular expression cannot be interrupted, but RE2 bounds its work by the size of the compiled pattern times the length
of the text. That product is the *cost* of a match. Cheap matches, which are nearly all, run on the event loop. Costly
ones take turns in a thread, where RE2 releases the interpreter lock. The costliest are refused.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from time import thread_time
from typing import Any, TypeVar

from artemis.api.common.text import shown
from artemis.api.http.errors import bad_request
from artemis.api.load.queue import Client
from artemis.api.service.slicing import LIGHT_BATCH_SIZE, Slicer
from artemis.api.service.work import WorkStopped, wait_for

T = TypeVar("T")
Expression = Callable[[Any, "Evaluation"], Awaitable[bool]]

COST_PER_WORK = 200
"""Converts the cost of a match (up to 10 ns per unit) to the work that a ``Slicer`` counts (about 2 µs per unit)."""
INLINE_COST_MAX = 400_000
COST_MAX = 100_000_000
"""The highest cost of one match: about a second, and enough for 100 RE2 instructions on the longest storable value."""
PATTERN_BYTES_MAX = 64 * 1024
"""Memory for one compiled regular expression."""


class SharedThread:
    """A thread shared fairly: each client has at most one job in its queue, however many requests it sends."""

    def __init__(self, name: str) -> None:
        self._executor = ThreadPoolExecutor(1, name)
        self._jobs: dict[Client, asyncio.Future[None]] = {}
        """For each client with jobs, a future that is done when the last of them has ended."""

    async def run(self, client: Client, job: Callable[[], T]) -> T:
        """Return the result of ``job``. If the request is abandoned, raise ``WorkStopped`` and drop a queued job."""
        loop = asyncio.get_running_loop()
        earlier, ended = self._jobs.get(client), loop.create_future()
        self._jobs[client] = ended

        def end(_: object = None) -> None:
            ended.set_result(None)
            if self._jobs[client] is ended:
                del self._jobs[client]

        running = None
        try:
            if earlier is not None:
                await wait_for(earlier)
            running = loop.run_in_executor(self._executor, job)
            return await wait_for(running)
        finally:
            if running is not None:
                running.cancel()
            if earlier is None or earlier.done():
                end()
            else:
                earlier.add_done_callback(end)


class Evaluation(Slicer):
    """Runs the regular expressions of one request's filter, and yields to the event loop as its work adds up."""

    def __init__(self, thread: SharedThread, client: Client, timeout_ms: int) -> None:
        """``timeout_ms``: the CPU time that all matches together may take."""
        super().__init__(LIGHT_BATCH_SIZE)
        self._thread = thread
        self._client = client
        self._timeout_ms = timeout_ms
        self._matching_s = 0.0

    async def search(self, pattern: Any, text: str) -> bool:
        """Whether an RE2 pattern occurs in ``text``. Raises ``HTTPException`` (400) and ``WorkStopped``."""
        data = text.encode(errors="replace")
        cost = pattern.programsize * len(data)
        if cost > COST_MAX:
            raise bad_request(f"filter: {shown(pattern.pattern)} is too complex for a value of {len(data)} bytes")
        if cost <= INLINE_COST_MAX:
            found, seconds = _timed_search(pattern, data)
            await self.spend(2 + cost // COST_PER_WORK)
        else:
            found, seconds = await self._thread.run(self._client, partial(_timed_search, pattern, data))
        self._matching_s += seconds
        if self._matching_s * 1000 > self._timeout_ms:
            raise WorkStopped(f"filter: its regular expressions exceeded the request timeout of {self._timeout_ms} ms")
        return found


def _timed_search(pattern: Any, data: bytes) -> tuple[bool, float]:
    began = thread_time()
    return pattern.search(data) is not None, thread_time() - began
