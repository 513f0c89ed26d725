"""Lets concurrent requests share one computation."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from typing import Generic, TypeVar

T = TypeVar("T")

WAIT_S_MAX = 1.0
"""How long a request waits for a shared computation before it computes the result itself.

The wait is limited because the computing request may belong to a throttled client, and so be slow.
"""


class SingleFlight(Generic[T]):
    """Runs each computation in the first request that needs it, so the limits and the CPU share of its client apply.

    If the computing request fails or is cancelled, a waiting request takes over. Waiters never see the error.
    """

    def __init__(self) -> None:
        self._running: dict[Hashable, asyncio.Future[T]] = {}

    async def run(self, key: Hashable, compute: Callable[[], Awaitable[T]]) -> T:
        """Return the result of ``compute``, or that of a running computation with the same key."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + WAIT_S_MAX
        while (other := self._running.get(key)) is not None:
            await asyncio.wait([other], timeout=deadline - loop.time())
            if not other.done():
                return await compute()
            if not other.cancelled():
                return other.result()
        own = self._running[key] = loop.create_future()
        try:
            result = await compute()
            own.set_result(result)
            return result
        finally:
            own.cancel()  # no effect once it has a result
            del self._running[key]
