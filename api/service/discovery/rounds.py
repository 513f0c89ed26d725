"""Quorum rounds that blocking queries share.

A linearizable read has to follow a quorum round (read barrier) that began after the read arrived. A blocking query
usually waits for seconds before it reads, so its round need not begin at once. All queries that arrive within
``DELAY_S`` share one round, which runs while they wait. The first of them that has to respond earlier starts the round
at once, so a change is delayed by one round at most.
"""

from __future__ import annotations

import asyncio
from contextvars import Context

from artemis.api.service.discovery.consistency import ReadConsistency, ReadOptions
from artemis.errors import Unavailable

DELAY_S = 0.25
"""How long a round collects queries before it starts by itself."""


class SharedRound:
    """One quorum round, which starts after all of its queries have joined it."""

    def __init__(self, consistency: ReadConsistency, options: ReadOptions) -> None:
        self._consistency = consistency
        self._options = options
        self._task: asyncio.Task[int | None] | None = None
        # An empty context, so that the round does not keep the request that has created it in memory.
        self._timer = asyncio.get_running_loop().call_later(DELAY_S, self._start, context=Context())

    @property
    def has_started(self) -> bool:
        return self._task is not None

    async def finish(self) -> int | None:
        """Start the round if necessary, and wait for it. Returns the revision at its end, or None if it failed."""
        task = self._start()
        return task.result() if task.done() else await asyncio.shield(task)

    def _start(self) -> asyncio.Task[int | None]:
        if self._task is None:
            self._timer.cancel()
            self._task = asyncio.create_task(self._run(), context=Context())
        return self._task

    async def _run(self) -> int | None:
        try:
            read = await self._consistency.wait(self._options)
        except Unavailable:
            return None
        # A fallback to the local state confirms nothing. A member that lags may catch up before its queries end.
        return read.revision if read.level == self._options.consistency else None


class SharedRounds:
    """Hands out the next round for reads with the same ``options``."""

    def __init__(self, consistency: ReadConsistency, options: ReadOptions) -> None:
        self._consistency = consistency
        self.options = options
        self._next: SharedRound | None = None

    def join(self) -> SharedRound:
        """Return a round that has not started yet."""
        if self._next is None or self._next.has_started:
            self._next = SharedRound(self._consistency, self.options)
        return self._next
