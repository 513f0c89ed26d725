"""What the node said about names, as the DNS process keeps it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import islice
from math import inf
from time import monotonic

import msgspec

from artemis.api.jobs.frames import frame, read_frame
from artemis.api.protocols.dns.messages import NameQuery, NameResult, QueryBatch
from artemis.api.service.bounded_cache import BoundedCache

CACHE_BYTES_MAX = 16 * 1024 * 1024
CACHE_OVERHEAD_BYTES = 800
BATCH_SIZE = 100
"""Names in one message to the node."""
TIMEOUT_SECONDS = 1.0
"""How long the node may take. After that, resolvers should ask another one."""
REPORT_SECONDS = 1.0
"""How often the node gets the counters if there is nothing to ask."""

_result_decoder = msgspec.msgpack.Decoder(NameResult | None)

NameKey = tuple[str, bool]
"""A name, and whether the text of its hosts is needed."""
UNAVAILABLE = NameResult("unable")


class CachedName(msgspec.Struct):
    """What the node said about ``key``, and when."""

    key: NameKey
    found: NameResult
    read_at: float

    def age(self, now: float) -> float:
        """1 is the age at which the node must be asked again."""
        return (now - self.read_at) * 1000 / self.found.fresh_ms


def never_expiring(found: NameResult) -> CachedName:
    """What is right without the node, and for ever."""
    return CachedName(("", False), found, inf)


class NodeClient:
    """Asks the node about many names at once, and one message after the other."""

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        report: Callable[[list[NameQuery]], QueryBatch],
    ) -> None:
        """``report`` adds the present counters to a message."""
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
        """What the node says now, or said a moment ago. ``UNAVAILABLE`` if it says nothing in time."""
        cached = self._cache.get(key)
        if cached is not None and cached.age(monotonic()) < 1:
            return cached
        try:
            async with asyncio.timeout(TIMEOUT_SECONDS):
                return await asyncio.shield(self.refresh(key))
        except TimeoutError:
            return CachedName(key, UNAVAILABLE, -inf)

    def refresh(self, key: NameKey) -> asyncio.Future[CachedName]:
        """Ask the node again, without waiting for it."""
        future = self._pending.get(key)
        if future is None:
            future = self._pending[key] = asyncio.get_running_loop().create_future()
            self._has_pending.set()
        return future

    async def run(self) -> None:
        """Until the node is gone."""
        try:
            self._writer.write(frame(self._report([])))  # the node is not ready until it hears from this process
            while True:
                await self._wait()
                # Taken out now: what is kept may be dropped before the answer says that it is still right.
                batch = {key: self._cache.get(key) for key in islice(self._pending, BATCH_SIZE)}
                now = monotonic()
                lookups = [
                    NameQuery(*key, 0 if cached is None else cached.found.version) for key, cached in batch.items()
                ]
                self._writer.write(frame(self._report(lookups)))
                for key, cached in batch.items():
                    self._store(key, cached, await read_frame(self._reader, _result_decoder), now)
        except (asyncio.IncompleteReadError, ConnectionError):
            return

    async def _wait(self) -> None:
        """Until there is a question, or it is time to report. Raises ``ConnectionError`` if the node is gone: a new
        one needs the port at once."""
        self._has_pending.clear()
        if self._pending:
            return
        gone = asyncio.ensure_future(self._reader.read(1))  # the node says nothing unasked
        has_pending = asyncio.ensure_future(self._has_pending.wait())
        await asyncio.wait((gone, has_pending), timeout=REPORT_SECONDS, return_when=asyncio.FIRST_COMPLETED)
        is_gone = gone.done()
        gone.cancel()
        has_pending.cancel()
        await asyncio.wait((gone, has_pending))
        if is_gone:
            raise ConnectionResetError

    def _store(self, key: NameKey, cached: CachedName | None, found: NameResult | None, requested_at: float) -> None:
        """``found`` is None if ``cached`` is still right."""
        if found is None and cached is not None:
            cached.read_at = requested_at
        else:
            if cached is not None:
                cached.read_at = -inf  # for the answers that were made from it
            cached = CachedName(key, found or UNAVAILABLE, requested_at)
            self._cache.put(key, cached)
        self._pending.pop(key).set_result(cached)
