"""Builds and caches the long lists that many clients fetch.

A list of 100,000 instances has 100 MB and takes seconds to build. It is compressed as it grows, so the cache holds only
a few megabytes. Most clients accept gzip; for the others it is decompressed. A list that is filtered, or too large for
the cache, is streamed to each client.

In a large registry that changes constantly, no list would stay current. So a read that accepts any age may get an
outdated list, for ``MAX_AGE_FACTOR`` times as long as it took to build. That bounds the share of time that a node
spends on one list, however many clients start at once.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Hashable, Sequence
from functools import partial
from math import ceil
from typing import NamedTuple

from artemis.api.http.compression import GZIP_HEADERS, GzipStream, accepts_gzip, decompress_in_slices
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse, Headers
from artemis.api.http.streaming import Piece, collect
from artemis.api.protocols.common.responses import import_headers
from artemis.api.protocols.common.targets import SEPARATOR
from artemis.api.service.bounded_cache import BoundedCache
from artemis.api.service.discovery.catalog import CatalogReads
from artemis.api.service.discovery.consistency import ReadResult
from artemis.api.service.discovery.filters import DiscoveryFilters
from artemis.api.service.discovery.imports import ImportReads, ImportStatuses
from artemis.api.service.work import WorkStopped, wait_for, with_deadline
from artemis.auth.scopes import ServiceScope
from artemis.changes import ALL_SOURCES, LOCAL

CACHE_BYTES_MAX = 32 * 1024 * 1024
LARGE_REGISTRY = 5_000
"""Number of instances above which outdated lists are served. Smaller lists take a few milliseconds to build."""
MAX_AGE_FACTOR = 10
LIST_BYTES_MAX = CACHE_BYTES_MAX // 2
BUILD_S_MAX = 30.0
"""The build of a list is given up when it has grown to ``LIST_BYTES_MAX`` compressed, or has taken this long."""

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
    imports: ImportStatuses | None = None
    """For an outdated list, the status of the imports when it was built. They may have advanced since."""
    stream: AsyncIterator[Piece] | None = None

    def response(self, read: ReadResult, media_type: bytes = b"application/json") -> ApiResponse:
        """The response to ``read`` with this list."""
        headers = [*self.headers, *import_headers(read.imports if self.imports is None else self.imports)]
        return ApiResponse(
            self.body,
            "success",
            read.status,
            self.revision,
            read.level,
            headers,
            media_type=media_type,
            rest=self.rest,
            stream=self.stream,
        )


class ListKey(NamedTuple):
    """Identifies a cached list."""

    name: Hashable
    regions: tuple[str, ...] = ()
    """The regions whose imports it lists."""
    has_local: bool = True
    """Whether it lists the local services."""
    scope: ServiceScope | None = None
    """The services that the list's clients may read. Only clients with the same limit share a list."""


class _CacheEntry(NamedTuple):
    compressed: bytes | None
    """None for a list that is too large to be cached."""
    revision: int
    until: float
    """Event-loop time until which reads that accept any age may get this list."""
    began: float
    """Event-loop time at which the state was captured."""
    imports: ImportStatuses
    """The imports in the list, with their age at that time."""


class _Inflight(NamedTuple):
    task: asyncio.Task[_CacheEntry]
    revision: int
    """A lower bound for the revision of the list that is being built."""


class ListCache:
    """The cached lists of one node. Concurrent requests for a list share one build."""

    def __init__(self, catalog: CatalogReads, imports: ImportReads, filters: DiscoveryFilters | None = None) -> None:
        self._filters = filters
        self._imports = imports
        self._catalog = catalog
        self._entries: BoundedCache[Hashable, _CacheEntry] = BoundedCache(
            CACHE_BYTES_MAX, lambda _, entry: len(entry.compressed or b"") + 1_000
        )
        self._inflight: dict[Hashable, _Inflight] = {}

    @property
    def size_bytes(self) -> int:
        return self._entries.size_bytes

    async def find(
        self,
        request: ApiRequest,
        key: ListKey | None,
        make: Callable[[], AsyncIterator[Piece]],
        *,
        any_age: bool = False,
        seconds: float | None = None,
    ) -> EncodedList:
        """Return a cached list, or build it with ``make``, which must capture the state before its first await.

        ``key`` is None for a rarely requested list that is not cached. ``seconds``: cache it for this long
        for reads that accept any age, instead of until the next change.
        """
        at_least = 0 if any_age else self._catalog.revision
        entry = None if key is None else await self._get_or_build(key, make, any_age=any_age, seconds=seconds)
        if key is None or entry is None or entry.compressed is None:
            revision = self._catalog.revision
            body = await collect(make())
            return EncodedList(b"", body.pieces, [], revision, stream=body.stream)
        revision, imports = self._catalog.revision, None
        if not self._is_current(key, entry.revision):
            revision, imports = max(entry.revision, at_least), _aged_imports(entry)
        if accepts_gzip(request.raw_headers.get(b"accept-encoding", b"")):
            return EncodedList(entry.compressed, (), GZIP_HEADERS, revision, imports)
        body = await collect(decompress_in_slices(entry.compressed))
        return EncodedList(b"", body.pieces, [], revision, imports, body.stream)

    async def wait_until_expired(self, key: ListKey) -> None:
        """Wait until a cached list expires. Blocking queries call this: in a large registry, every change would
        otherwise rebuild the list."""
        entry = self._entries.get(self._name(key))
        if entry is not None and self._is_large(key):
            await asyncio.sleep(entry.until - asyncio.get_running_loop().time())

    def _name(self, key: ListKey) -> Hashable:
        return key if self._filters is None else (key, self._filters.generation)

    def _is_current(self, key: ListKey, revision: int) -> bool:
        """Whether a list of this revision is still right. Changes in other regions do not outdate a local one."""
        return (
            self._catalog.newest_revision(ALL_SOURCES if key.regions else LOCAL) <= revision <= self._catalog.revision
        )

    def _is_large(self, key: ListKey) -> bool:
        return self._catalog.instance_count(key.regions) > LARGE_REGISTRY

    async def _get_or_build(
        self, key: ListKey, make: Callable[[], AsyncIterator[Piece]], *, any_age: bool, seconds: float | None
    ) -> _CacheEntry:
        name = self._name(key)
        shared = any_age and (seconds is not None or self._is_large(key))
        entry = self._entries.get(name)
        if entry is not None:
            is_current = seconds is None and self._is_current(key, entry.revision)
            if is_current or (shared and asyncio.get_running_loop().time() < entry.until):
                return entry
        inflight = self._inflight.get(name)
        if inflight is not None and not (shared or self._is_current(key, inflight.revision)):
            # One build at a time, or every change could start another. Whichever comes next is recent enough.
            await wait_for(inflight.task)
            inflight = self._inflight.get(name)
        if inflight is None or inflight.task.done():
            inflight = _Inflight(asyncio.ensure_future(self._build(key, name, make, seconds)), self._catalog.revision)
            self._inflight[name] = inflight
            inflight.task.add_done_callback(partial(self._on_built, name))
        return await wait_for(inflight.task)

    def _on_built(self, name: Hashable, task: asyncio.Task[_CacheEntry]) -> None:
        inflight = self._inflight.get(name)
        if inflight is not None and inflight.task is task:
            del self._inflight[name]

    async def _build(
        self, key: ListKey, name: Hashable, make: Callable[[], AsyncIterator[Piece]], seconds: float | None
    ) -> _CacheEntry:
        clock = asyncio.get_running_loop().time
        began, revision = clock(), self._catalog.revision
        in_failover = self._imports.in_failover(key.scope) if key.has_local else ()
        imports = self._imports.of_regions(key.regions, unnamed=in_failover)
        try:
            compressed = await with_deadline(_compress(make()), BUILD_S_MAX)
        except WorkStopped:
            compressed = None
        ended = clock()
        until = ended + (MAX_AGE_FACTOR * (ended - began) if seconds is None else seconds)
        entry = _CacheEntry(compressed, revision, until, began, imports)
        self._entries.put(name, entry)
        return entry


async def _compress(pieces: AsyncIterator[Piece]) -> bytes | None:
    """The gzip encoding of a list; None if it is too large to be cached."""
    stream = GzipStream()
    async for piece in pieces:
        await stream.add(piece)
        if stream.size > LIST_BYTES_MAX:
            return None
    return stream.end()


def _aged_imports(entry: _CacheEntry) -> ImportStatuses:
    elapsed_ms = ceil((asyncio.get_running_loop().time() - entry.began) * 1000)
    return tuple([status.after(elapsed_ms) for status in entry.imports])
