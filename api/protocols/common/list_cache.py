"""Builds and caches the long lists that many clients fetch.

A list of 100,000 instances has 100 MB and takes seconds to build. It is compressed as it grows, so the cache holds only
a few megabytes. Most clients accept gzip; for the others it is decompressed.

In a large registry that changes constantly, no list would stay current. So a read that accepts any age may get an
outdated list, for ``MAX_AGE_FACTOR`` times as long as it took to build. That bounds the share of time that a node
spends on one list, however many clients start at once.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Hashable, Sequence
from functools import partial
from typing import NamedTuple

from artemis.api.http.compression import GZIP_HEADERS, GzipStream, accepts_gzip, decompress_in_slices
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import Headers
from artemis.api.protocols.common.targets import SEPARATOR
from artemis.api.service.bounded_cache import BoundedCache
from artemis.api.service.filters import DiscoveryFilters
from artemis.api.service.replicated_registry import ReplicatedRegistry

CACHE_BYTES_MAX = 32 * 1024 * 1024
LARGE_REGISTRY = 5_000
"""Number of instances above which outdated lists are served. Smaller lists take a few milliseconds to build."""
MAX_AGE_FACTOR = 10

Piece = bytes | memoryview
LineBatch = list[tuple[str, bytes]]
"""Service ids with the encoded lines of their instances. A large service appears in several consecutive parts."""
ServiceFrame = Callable[[str], tuple[bytes, bytes] | None]
"""Returns the bytes before and after the instances of a service, or None to omit the service."""


def no_frame(_: str) -> tuple[bytes, bytes]:
    """The frame of a flat list, in which the instances of all services follow each other."""
    return b"", b""


async def join_list(
    before: bytes,
    batches: AsyncIterator[LineBatch],
    frame: ServiceFrame,
    after: bytes,
    *,
    separator: bytes = SEPARATOR,
    empty: bytes | None = None,
) -> AsyncIterator[Piece]:
    """Produce a list in pieces, with the lines of each service inside its frame.

    Each line ends with ``separator``, which is dropped after the last one. ``empty``: the list without any service, if
    it differs from ``before + after``.
    """
    between, last, has_lines = before, None, False
    async for batch in batches:
        for name, lines in batch:
            if name != last:
                around = frame(name)
                if around is None or not (lines or around[0]):
                    continue
                yield between + around[0]
                between, last, has_lines = around[1] + separator, name, False
            if lines:
                if has_lines:
                    yield separator
                yield memoryview(lines)[: len(lines) - len(separator)]
                has_lines = True
    if last is None:
        yield before + after if empty is None else empty
    else:
        yield between[: len(between) - len(separator)] + after


class EncodedList(NamedTuple):
    """The body of a list response, compressed if the client accepts that."""

    body: bytes
    rest: Sequence[bytes]
    headers: Headers
    revision: int


class _CacheEntry(NamedTuple):
    compressed: bytes
    revision: int
    until: float
    """Event-loop time until which reads that accept any age may get this list."""


class _Inflight(NamedTuple):
    task: asyncio.Task[_CacheEntry]
    revision: int
    """A lower bound for the revision of the list that is being built."""


class ListCache:
    """The cached lists of one node. Concurrent requests for a list share one build."""

    def __init__(self, node: ReplicatedRegistry, filters: DiscoveryFilters | None = None) -> None:
        self._filters = filters
        self._node = node
        self._entries: BoundedCache[Hashable, _CacheEntry] = BoundedCache(
            CACHE_BYTES_MAX, lambda _, entry: len(entry.compressed) + 500
        )
        self._inflight: dict[Hashable, _Inflight] = {}

    @property
    def size_bytes(self) -> int:
        return self._entries.size_bytes

    async def find(
        self,
        request: ApiRequest,
        name: Hashable,
        make: Callable[[], AsyncIterator[Piece]],
        *,
        any_age: bool = False,
        seconds: float | None = None,
    ) -> EncodedList:
        """Return a cached list, or build it with ``make``, which must capture the state before its first await.

        ``name``: the cache key, or None for a rarely requested list that is not cached. ``seconds``: cache it for this
        long for reads that accept any age, instead of until the next change.
        """
        if name is None:
            revision = self._node.registry.revision
            return EncodedList(b"", [bytes(piece) async for piece in make()], [], revision)
        entry = await self._get_or_build(self._key(name), make, any_age=any_age, seconds=seconds)
        if accepts_gzip(request.raw_headers.get(b"accept-encoding", b"")):
            return EncodedList(entry.compressed, (), GZIP_HEADERS, entry.revision)
        return EncodedList(b"", [piece async for piece in decompress_in_slices(entry.compressed)], [], entry.revision)

    async def wait_until_expired(self, name: Hashable) -> None:
        """Wait until a cached list expires. Blocking queries call this: in a large registry, every change would
        otherwise rebuild the list."""
        entry = self._entries.get(self._key(name))
        if entry is not None and self._node.registry.instance_count > LARGE_REGISTRY:
            await asyncio.sleep(entry.until - asyncio.get_running_loop().time())

    def _key(self, name: Hashable) -> Hashable:
        return name if self._filters is None else (name, self._filters.generation)

    async def _get_or_build(
        self, name: Hashable, make: Callable[[], AsyncIterator[Piece]], *, any_age: bool, seconds: float | None
    ) -> _CacheEntry:
        registry = self._node.registry
        shared = any_age and (seconds is not None or registry.instance_count > LARGE_REGISTRY)
        entry = self._entries.get(name)
        if entry is not None:
            is_current = seconds is None and entry.revision == registry.revision
            if is_current or (shared and asyncio.get_running_loop().time() < entry.until):
                return entry
        inflight = self._inflight.get(name)
        if inflight is None or not (shared or inflight.revision == registry.revision):
            inflight = _Inflight(asyncio.ensure_future(self._build(name, make, seconds)), registry.revision)
            self._inflight[name] = inflight
            inflight.task.add_done_callback(partial(self._on_built, name))
        return await asyncio.shield(inflight.task)

    def _on_built(self, name: Hashable, task: asyncio.Task[_CacheEntry]) -> None:
        inflight = self._inflight.get(name)
        if inflight is not None and inflight.task is task:
            del self._inflight[name]

    async def _build(
        self, name: Hashable, make: Callable[[], AsyncIterator[Piece]], seconds: float | None
    ) -> _CacheEntry:
        clock = asyncio.get_running_loop().time
        began, revision = clock(), self._node.registry.revision
        stream = GzipStream()
        async for piece in make():
            await stream.add(piece)
        ended = clock()
        entry = _CacheEntry(
            stream.end(), revision, ended + (MAX_AGE_FACTOR * (ended - began) if seconds is None else seconds)
        )
        self._entries.put(name, entry)
        return entry
