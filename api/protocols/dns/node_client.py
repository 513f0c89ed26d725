"""The DNS process's connection to its node, with a cache of the node's results."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import islice
from math import inf
from time import monotonic

import msgspec

from artemis.api.jobs.frames import read_frame, write_frame
from artemis.api.protocols.dns.messages import NameQuery, NameResult, QueryBatch
from artemis.api.service.bounded_cache import BoundedCache

CACHE_BYTES_MAX = 16 * 1024 * 1024
CACHE_OVERHEAD_BYTES = 800
BATCH_SIZE = 100
"""Maximum number of names in one message to the node."""
TIMEOUT_S = 1.0
"""How long to wait for the node before responding with SERVFAIL, so that resolvers try another server."""
REPORT_S = 1.0
"""Interval of the counter reports while there are no queries. The node also uses them as heartbeats."""

_result_decoder = msgspec.msgpack.Decoder(NameResult | None)

NameKey = tuple[str, bool]
"""A name, and whether the TXT data of its hosts is needed."""
UNAVAILABLE = NameResult("unable")


class CachedName(msgspec.Struct):
    """The node's result for ``key``, and when it was requested."""

    key: NameKey
    found: NameResult
    read_at: float

    def age(self, now: float) -> float:
        """Return the age as a fraction of the lifetime: at 1 the result has expired."""
        return (now - self.read_at) * 1000 / self.found.fresh_ms


def never_expiring(found: NameResult) -> CachedName:
    """Wrap a result that does not depend on the node's state."""
    return CachedName(("", False), found, inf)


class NodeClient:
    """Resolves names through the node, in batches, with one batch in flight at a time."""

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        report: Callable[[list[NameQuery]], QueryBatch],
    ) -> None:
        """``report`` builds a message from a batch of queries and the current counters."""
        self._reader = reader
        self._writer = writer
        self._report = report
        self._pending: dict[NameKey, asyncio.Future[CachedName]] = {}
        self._has_pending = asyncio.Event()
        self._cache: BoundedCache[NameKey, CachedName] = BoundedCache(
            CACHE_BYTES_MAX, lambda key, cached: CACHE_OVERHEAD_BYTES + len(key[0]) + len(bytes(cached.found.hosts))
        )

    @property
    def size_bytes(self) -> int:
        return self._cache.size_bytes

    async def find(self, key: NameKey) -> CachedName:
        """Return a fresh entry for ``key``, or an expired one with ``UNAVAILABLE`` if the node is too slow."""
        cached = self._cache.get(key)
        if cached is not None and cached.age(monotonic()) < 1:
            return cached
        try:
            async with asyncio.timeout(TIMEOUT_S):
                return await asyncio.shield(self.refresh(key))
        except TimeoutError:
            return CachedName(key, UNAVAILABLE, -inf)

    def refresh(self, key: NameKey) -> asyncio.Future[CachedName]:
        """Queue ``key`` for the next batch, and return a future for the result."""
        future = self._pending.get(key)
        if future is None:
            future = self._pending[key] = asyncio.get_running_loop().create_future()
            self._has_pending.set()
        return future

    async def run(self) -> None:
        """Exchange batches with the node until it closes the connection."""
        try:
            write_frame(self._writer, self._report([]))  # the node is not ready until it hears from this process
            while True:
                await self._wait()
                # Hold on to the entries: the cache may evict one before the node confirms that it is current.
                batch = {key: self._cache.get(key) for key in islice(self._pending, BATCH_SIZE)}
                now = monotonic()
                lookups = [
                    NameQuery(*key, 0 if cached is None else cached.found.version) for key, cached in batch.items()
                ]
                write_frame(self._writer, self._report(lookups))
                for key, cached in batch.items():
                    self._store(key, cached, await read_frame(self._reader, _result_decoder), now)
        except (asyncio.IncompleteReadError, ConnectionError):
            return

    async def _wait(self) -> None:
        """Wait for a query or for the next report. Raises ``ConnectionError`` as soon as the node is gone, so that this
        process exits and frees the DNS port for a restarted node."""
        self._has_pending.clear()
        if self._pending:
            return
        gone = asyncio.ensure_future(self._reader.read(1))  # the node sends nothing unprompted, so this is EOF
        has_pending = asyncio.ensure_future(self._has_pending.wait())
        await asyncio.wait((gone, has_pending), timeout=REPORT_S, return_when=asyncio.FIRST_COMPLETED)
        is_gone = gone.done()
        gone.cancel()
        has_pending.cancel()
        await asyncio.wait((gone, has_pending))
        if is_gone:
            raise ConnectionResetError

    def _store(self, key: NameKey, cached: CachedName | None, found: NameResult | None, requested_at: float) -> None:
        """Record the node's result. ``found`` is None if ``cached`` is still current."""
        if found is None and cached is not None:
            cached.read_at = requested_at
        else:
            if cached is not None:
                cached.read_at = -inf  # expires the responses that were built from it
            cached = CachedName(key, found or UNAVAILABLE, requested_at)
            self._cache.put(key, cached)
        self._pending.pop(key).set_result(cached)
