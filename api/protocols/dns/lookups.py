"""What the node said about names, as the DNS process keeps it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import islice
from math import inf
from time import monotonic

import msgspec

from artemis.api.jobs.frames import frame, read_frame
from artemis.api.protocols.dns.messages import Found, Lookup, Questions
from artemis.api.service.bounded_cache import BoundedCache

KEPT_BYTES_MAX = 16 * 1024 * 1024
KEPT_OVERHEAD_BYTES = 800
AT_ONCE = 100
"""Names in one message to the node."""
NODE_SECONDS = 1.0
"""How long the node may take. After that, resolvers should ask another one."""
REPORT_SECONDS = 1.0
"""How often the node gets the counters if there is nothing to ask."""

_found = msgspec.msgpack.Decoder(Found | None)

Key = tuple[str, bool]
"""A name, and whether the text of its hosts is needed."""
UNABLE = Found("unable")


class Known(msgspec.Struct):
    """What the node said about ``key``, and when."""

    key: Key
    found: Found
    read_at: float

    def age(self, now: float) -> float:
        """1 is the age at which the node must be asked again."""
        return (now - self.read_at) * 1000 / self.found.fresh_ms


def always(found: Found) -> Known:
    """What is right without the node, and for ever."""
    return Known(("", False), found, inf)


class Lookups:
    """Asks the node about many names at once, and one message after the other."""

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        report: Callable[[list[Lookup]], Questions],
    ) -> None:
        """``report`` adds the present counters to a message."""
        self._reader = reader
        self._writer = writer
        self._report = report
        self._wanted: dict[Key, asyncio.Future[Known]] = {}
        self._some = asyncio.Event()
        self._kept: BoundedCache[Key, Known] = BoundedCache(
            KEPT_BYTES_MAX, lambda key, known: KEPT_OVERHEAD_BYTES + len(key[0]) + len(bytes(known.found.hosts))
        )

    @property
    def size_bytes(self) -> int:
        return self._kept.size_bytes

    async def find(self, key: Key) -> Known:
        """What the node says now, or said a moment ago. ``UNABLE`` if it says nothing in time."""
        known = self._kept.get(key)
        if known is not None and known.age(monotonic()) < 1:
            return known
        try:
            async with asyncio.timeout(NODE_SECONDS):
                return await asyncio.shield(self.want(key))
        except TimeoutError:
            return Known(key, UNABLE, -inf)

    def want(self, key: Key) -> asyncio.Future[Known]:
        """Ask the node again, without waiting for it."""
        future = self._wanted.get(key)
        if future is None:
            future = self._wanted[key] = asyncio.get_running_loop().create_future()
            self._some.set()
        return future

    async def run(self) -> None:
        """Until the node is gone."""
        try:
            self._writer.write(frame(self._report([])))  # the node is not ready until it hears from this process
            while True:
                await self._wait()
                # Taken out now: what is kept may be dropped before the answer says that it is still right.
                asked = {key: self._kept.get(key) for key in islice(self._wanted, AT_ONCE)}
                now = monotonic()
                lookups = [Lookup(*key, 0 if known is None else known.found.version) for key, known in asked.items()]
                self._writer.write(frame(self._report(lookups)))
                for key, known in asked.items():
                    self._take(key, known, await read_frame(self._reader, _found), now)
        except (asyncio.IncompleteReadError, ConnectionError):
            return

    async def _wait(self) -> None:
        """Until there is a question, or it is time to report. Raises ``ConnectionError`` if the node is gone: a new
        one needs the port at once."""
        self._some.clear()
        if self._wanted:
            return
        gone = asyncio.ensure_future(self._reader.read(1))  # the node says nothing unasked
        some = asyncio.ensure_future(self._some.wait())
        await asyncio.wait((gone, some), timeout=REPORT_SECONDS, return_when=asyncio.FIRST_COMPLETED)
        is_gone = gone.done()
        gone.cancel()
        some.cancel()
        await asyncio.wait((gone, some))
        if is_gone:
            raise ConnectionResetError

    def _take(self, key: Key, known: Known | None, found: Found | None, asked_at: float) -> None:
        """``found`` is None if ``known`` is still right."""
        if found is None and known is not None:
            known.read_at = asked_at
        else:
            if known is not None:
                known.read_at = -inf  # for the answers that were made from it
            known = Known(key, found or UNABLE, asked_at)
            self._kept.put(key, known)
        self._wanted.pop(key).set_result(known)
