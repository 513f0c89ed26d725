"""Resolves the host names of checks with the system's resolver."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor

THREADS = 64
"""Size of the resolver's own thread pool.

``getaddrinfo`` blocks a thread and cannot be cancelled, and uvloop's resolver would run only two calls at a time.
"""


def system_lookup(name: str) -> Sequence[str]:
    """Return the IP addresses of ``name`` in the order of preference. Raises ``OSError``."""
    return list(dict.fromkeys(str(found[4][0]) for found in socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)))


class Resolver:
    """Concurrent probes of one name share a lookup, so a name whose servers are slow occupies only one thread."""

    def __init__(self, lookup: Callable[[str], Sequence[str]] = system_lookup, threads: int = THREADS) -> None:
        self._lookup = lookup
        self._executor = ThreadPoolExecutor(threads, thread_name_prefix="resolver")
        self._free_threads = asyncio.Semaphore(threads)
        self._running: dict[str, asyncio.Future[Sequence[str]]] = {}

    async def start(self, name: str) -> Awaitable[Sequence[str]]:
        """Wait for a free thread, and return the running lookup.

        The wait for a thread does not count towards a probe's timeout, but the lookup does.
        """
        if name not in self._running:
            await self._free_threads.acquire()
            if name in self._running:
                self._free_threads.release()
            else:
                lookup = asyncio.get_running_loop().run_in_executor(self._executor, self._lookup, name)
                self._running[name] = lookup
                lookup.add_done_callback(lambda _: self._finish(name))
        return asyncio.shield(self._running[name])

    def _finish(self, name: str) -> None:
        self._running.pop(name).exception()  # marks any exception as retrieved: all waiters may have timed out
        self._free_threads.release()
