"""The response cache: each body is built and compressed once per version, for all clients and in every protocol.

A route describes its body as a ``Content``: a key for everything in the request that selects it, and a version for
everything in the state that it depends on. Nothing is invalidated. An entry is replaced when a request finds that its
version differs. The route checks permissions and waits for consistency first, and adds the headers afterwards, so only
bodies are shared.

A body is built by the first request that needs it, within the limits of that request, while others wait for the result.
A *long* body, of more than ``COLLECTED_BYTES_MAX``, is streamed to that first client, and cached only if a second
client asks for the same version. It is then compressed as it grows, and decompressed for the clients that do not accept
gzip.

A list of the whole registry (``SharedList``) is handled differently, because a list of 100,000 instances has 100 MB and
takes seconds to build. It is built in a task of its own, which continues if the client disconnects. A large registry
changes constantly, so a cached list is soon outdated. Reads that accept any age may still get that list, for
``MAX_AGE_FACTOR`` times its build time. That bounds the share of time that a node spends rebuilding it, however many
clients start at once.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Hashable, Sequence
from functools import partial
from hashlib import blake2b
from math import ceil

from msgspec import Struct

from artemis.access.scopes import ServiceScope
from artemis.api.http.compression import (
    COMPRESSED_BYTES_MIN,
    DECOMPRESSOR_BYTES,
    GzipStream,
    compress,
    decompress,
    decompress_in_slices,
)
from artemis.api.http.single_flight import SingleFlight
from artemis.api.http.streaming import Body, Piece, collect
from artemis.api.service.bounded_cache import ENTRY_OVERHEAD_BYTES, BoundedCache, deep_size
from artemis.api.service.discovery.catalog import CatalogReads
from artemis.api.service.discovery.filters import DiscoveryFilters
from artemis.api.service.discovery.imports import ImportReads, ImportStatuses
from artemis.api.service.work import WorkStopped, hold, hold_source, wait_for, with_deadline

CACHE_BYTES_MAX = 60 * 1024 * 1024
LISTS_BYTES_MAX = 32 * 1024 * 1024
"""The part of ``CACHE_BYTES_MAX`` for shared lists. They cost far more to build, so other bodies never evict them."""

LARGE_REGISTRY = 5_000
"""Number of instances above which outdated lists are served. Smaller lists take a few milliseconds to build."""
MAX_AGE_FACTOR = 10
LIST_BYTES_MAX = LISTS_BYTES_MAX // 2
BUILD_S_MAX = 30.0
"""The build of a shared list is given up when it has grown to ``LIST_BYTES_MAX`` compressed, or has taken this long."""

BODY_BYTES_MAX = 32 * 1024 * 1024
COMPRESSED_BODY_BYTES_MAX = 2 * 1024 * 1024
"""A body other than a shared list is not cached if it exceeds ``BODY_BYTES_MAX``, or this size when compressed."""
UNDECLARED_BYTES_MAX = 64 * 1024
"""If a route gives no key and version, a body up to this size serves as the cache key of its compressed form."""

DIGEST_S_MAX = 1.0
DIGEST_BUILDS_MAX = 32
"""Maximum number of concurrent builds for ``digest``. One change can wake thousands of different blocking queries."""


class SharedList(Struct, frozen=True, gc=False):
    """Marks a body as an unfiltered list of the whole registry. There are few of these, and many clients of each."""

    regions: tuple[str, ...] = ()
    """The remote regions whose imported services the list includes."""
    has_local: bool = True
    """Whether it lists the local services."""
    scope: ServiceScope | None = None
    """The services that its clients may read."""
    any_age: bool = False
    """Whether this request accepts an outdated list."""
    seconds: float | None = None
    """Cache lifetime of a list whose content also depends on the time.

    Only ``any_age`` requests get such a list from the cache.
    """


class Content(Struct, frozen=True):
    """What a response body is made from."""

    key: Hashable
    """Everything in the request that selects the body, including which services the caller may read."""
    version: Callable[[], Hashable]
    """Returns everything in the current state that the body depends on.

    The cache adds the generation of the discovery filters.
    """
    build: Callable[[], AsyncIterator[Piece]]
    """Produces the body. It must capture the state before its first await."""
    shared: SharedList | None = None


class ResponseBody(Struct, frozen=True):
    """A body in the encoding that the client accepts. The first three fields are those of ``ApiResponse``."""

    body: bytes
    rest: Sequence[bytes] = ()
    stream: AsyncIterator[Piece] | None = None
    is_compressed: bool = False
    revision: int | None = None
    """For a shared list, the revision that it shows."""
    imports: ImportStatuses | None = None
    """For an outdated list, the status of the imports from other regions at the time when the list was built."""


async def uncached(pieces: AsyncIterator[Piece]) -> ResponseBody:
    """Produce a body for a single request, bypassing the cache. A long body is streamed."""
    collected = await collect(pieces)
    return ResponseBody(b"", collected.pieces, collected.stream)


class _Entry(Struct):
    """One version of a body. It has only the encodings that clients have asked for."""

    version: Hashable
    plain: bytes | None = None
    compressed: bytes | None = None
    is_long: bool = False
    """A long body is cached only in compressed form, if at all."""
    is_too_large: bool = False
    is_read_plain: bool = False
    digest: bytes | None = None
    key_bytes: int = 0

    # For a shared list
    revision: int = 0
    began: float = 0.0
    """Event-loop time at which the state was captured."""
    until: float = 0.0
    """Event-loop time until which reads that accept any age may get this list."""
    imports: ImportStatuses = ()
    """The status of each imported region in the list, including the age of its data when the list was built."""


class _ListBuild(Struct, frozen=True):
    task: asyncio.Task[_Entry]
    version: Hashable
    """The version of the list that is being built, or an earlier one."""


class ResponseCache:
    """The cached response bodies of one process."""

    def __init__(self, catalog: CatalogReads, imports: ImportReads, filters: DiscoveryFilters | None = None) -> None:
        self._catalog = catalog
        self._imports = imports
        self._filters = filters
        self._bodies: BoundedCache[Hashable, _Entry] = BoundedCache(CACHE_BYTES_MAX, _size_of)
        self._lists: BoundedCache[Hashable, _Entry] = BoundedCache(LISTS_BYTES_MAX, _size_of)
        self._builds = SingleFlight[_Entry]()
        self._compressions = SingleFlight[bytes]()
        self._list_builds: dict[Hashable, _ListBuild] = {}
        self._digest_builds = asyncio.Semaphore(DIGEST_BUILDS_MAX)

    @property
    def size_bytes(self) -> int:
        return self._bodies.size_bytes + self._lists.size_bytes

    async def get(self, content: Content, *, gzip: bool, min_revision: int | None = None) -> ResponseBody:
        """Return the body of ``content`` in the current state. ``gzip``: whether the client accepts gzip.

        With ``min_revision``, a shared list that is being built is recent enough if it shows that revision.
        """
        if content.shared is not None:
            return await self._get_list(content, content.shared, min_revision, gzip=gzip)
        version = self._version(content)
        entry = self._bodies.get(content.key)
        if entry is None or entry.version != version or (entry.is_long and entry.compressed is None):
            entry, unfinished = await self._build(content, version)
            if unfinished is not None:
                return ResponseBody(b"", unfinished.pieces, unfinished.stream)
            if entry.is_too_large:
                return await uncached(content.build())
        if not gzip or (entry.compressed is None and len(entry.plain or b"") < COMPRESSED_BYTES_MIN):
            if entry.is_long:
                return ResponseBody(b"", (), _decompressed(entry))
            return ResponseBody(self._plain(self._bodies, content.key, entry))
        return ResponseBody(entry.compressed or await self._compress(self._bodies, content.key, entry), (), None, True)

    def peek(self, content: Content, *, gzip: bool) -> ResponseBody | None:
        """What ``get`` would return now, if it has nothing to build, compress or stream. Otherwise None."""
        shared = content.shared
        entry = (self._bodies if shared is None else self._lists).get(content.key)
        if entry is None or entry.is_too_large:
            return None
        version = self._version(content)
        is_current = entry.version == version
        if not (is_current if shared is None else self._may_serve_list(entry, shared, version)):
            return None
        revision = imports = None
        if not is_current:
            revision, imports = entry.revision, _aged_imports(entry)
        if gzip and entry.compressed is not None:
            return ResponseBody(entry.compressed, (), None, True, revision, imports)
        if entry.plain is None or (gzip and (shared is not None or len(entry.plain) >= COMPRESSED_BYTES_MIN)):
            return None
        return ResponseBody(entry.plain, (), None, False, revision, imports)

    async def compressed(self, pieces: Sequence[bytes], identity: tuple[Hashable, Hashable] | None = None) -> bytes:
        """Compress a body that its route has assembled. ``identity``: its key and version, as in ``Content``."""
        if identity is not None:
            key, version = identity
        elif len(pieces) == 1 and len(pieces[0]) <= UNDECLARED_BYTES_MAX:
            key, version = pieces[0], None
        else:
            return await compress(pieces)
        entry = self._bodies.get(key)
        if entry is not None and entry.version == version and entry.compressed is not None:
            return entry.compressed
        if sum(map(len, pieces)) <= UNDECLARED_BYTES_MAX:
            compressed = await compress(pieces)  # does not yield, so no concurrent request could share it
        else:
            compressed = await self._compressions.run((key, version), partial(compress, pieces))
        if len(compressed) <= COMPRESSED_BODY_BYTES_MAX:
            # Output of orjson occupies up to 16 times its length, so a body that serves as a key is copied.
            key = key if identity is not None else bytes(memoryview(pieces[0]))
            self._bodies.put(key, _Entry(version, compressed=compressed))
        return compressed

    async def digest(self, content: Content, timeout_s: float = DIGEST_S_MAX) -> bytes | None:
        """A digest of the body of ``content`` in the current state, or None if that is too expensive."""
        version = self._version(content)
        entry = (self._bodies if content.shared is None else self._lists).get(content.key)
        if entry is None or entry.version != version or (entry.is_long and entry.compressed is None):
            try:
                # Build under a separate deadline and memory account. A blocking query may need many digests while it
                # waits, which would exhaust the limits of its own request.
                entry = await with_deadline(self._build_for_digest(content, timeout_s), DIGEST_S_MAX)
            except (WorkStopped, TimeoutError):
                return None
        if entry.digest is None and (data := _bytes_to_hash(entry)) is not None:
            entry.digest = blake2b(data, digest_size=16).digest()
        return entry.digest

    def expires_at(self, content: Content) -> float:
        """In a large registry, the event-loop time at which the cached shared list of ``content`` expires. Else 0.

        Blocking queries wait until then, so that they do not rebuild the list after every change.
        """
        if content.shared is None or not self._is_large(content.shared):
            return 0.0
        entry = self._lists.get(content.key)
        return 0.0 if entry is None else entry.until

    def _version(self, content: Content) -> Hashable:
        return content.version() if self._filters is None else (content.version(), self._filters.generation)

    # Encodings

    def _plain(self, entries: BoundedCache[Hashable, _Entry], key: Hashable, entry: _Entry) -> bytes:
        entry.is_read_plain = True
        if entry.plain is None:
            entry.plain = decompress(entry.compressed or b"")
            self._on_resized(entries, key, entry)
        return entry.plain

    async def _compress(self, entries: BoundedCache[Hashable, _Entry], key: Hashable, entry: _Entry) -> bytes:
        compressed = await self._compressions.run(id(entry), partial(compress, [entry.plain or b""]))
        if entry.compressed is None:
            entry.compressed = compressed
            if not entry.is_read_plain:
                entry.plain = None
            self._on_resized(entries, key, entry)
        return compressed

    def _on_resized(self, entries: BoundedCache[Hashable, _Entry], key: Hashable, entry: _Entry) -> None:
        if entries.get(key) is entry:
            self._store(entries, key, entry)

    def _store(self, entries: BoundedCache[Hashable, _Entry], key: Hashable, entry: _Entry) -> None:
        entries.put(key, entry)
        if entries is self._lists:
            self._bodies.resize(CACHE_BYTES_MAX - self._lists.size_bytes)

    # Bodies that requests build

    async def _build(self, content: Content, version: Hashable) -> tuple[_Entry, Body | None]:
        """Build a body, or wait for the request that is building it.

        Returns the cache entry and, if this request began a long body that was not cached, the partly produced body for
        streaming.
        """
        unfinished: Body | None = None

        async def build(*, is_long: bool) -> _Entry:
            nonlocal unfinished
            entry = _Entry(self._version(content))
            body = await collect(content.build())
            if body.stream is None:
                entry.plain = b"".join(body.pieces)
            else:
                entry.is_long = True
                unfinished = body
                if is_long:
                    unfinished = await _fill_long(entry, body, BODY_BYTES_MAX, COMPRESSED_BODY_BYTES_MAX)
            if self._version(content) == entry.version:  # otherwise it could replace a newer entry
                self._store(self._bodies, content.key, entry)
            return entry

        entry = self._bodies.get(content.key)
        if entry is None or entry.version != version:
            entry = await self._builds.run((content.key, version), partial(build, is_long=False))
        if unfinished is None and entry.is_long and entry.compressed is None and not entry.is_too_large:
            entry = await self._builds.run((content.key, version, "long"), partial(build, is_long=True))
        return entry, unfinished

    async def _build_for_digest(self, content: Content, timeout_s: float) -> _Entry:
        # The timeout includes the wait for the semaphore, because that wait also delays a blocking query whose response
        # has changed.
        async with asyncio.timeout(min(timeout_s, DIGEST_S_MAX)), self._digest_builds:
            if content.shared is not None:
                return await self._list_entry(content, content.shared)
            entry, _ = await self._build(content, self._version(content))
            if entry.is_long and entry.compressed is None:
                entry, _ = await self._build(content, self._version(content))
            return entry

    # Shared lists

    async def _get_list(
        self, content: Content, shared: SharedList, min_revision: int | None, *, gzip: bool
    ) -> ResponseBody:
        at_least = 0 if shared.any_age or min_revision is not None else self._catalog.revision
        entry = await self._list_entry(content, shared, min_revision)
        revision, imports = self._catalog.revision, None
        if entry.is_too_large:
            streamed = await uncached(content.build())
            return ResponseBody(b"", streamed.rest, streamed.stream, revision=revision)
        if entry.version != self._version(content):
            revision, imports = max(entry.revision, at_least), _aged_imports(entry)
        if gzip:
            compressed = entry.compressed or await self._compress(self._lists, content.key, entry)
            return ResponseBody(compressed, (), None, True, revision, imports)
        if not entry.is_long:
            return ResponseBody(self._plain(self._lists, content.key, entry), (), None, False, revision, imports)
        return ResponseBody(b"", (), _decompressed(entry), False, revision, imports)

    def _is_large(self, shared: SharedList) -> bool:
        return self._catalog.instance_count(shared.regions) > LARGE_REGISTRY

    def _may_be_outdated(self, shared: SharedList) -> bool:
        return shared.any_age and (shared.seconds is not None or self._is_large(shared))

    def _may_serve_list(self, entry: _Entry, shared: SharedList, version: Hashable) -> bool:
        """Whether a request may get a cached list. ``version``: that of the current state."""
        if shared.seconds is None and entry.version == version:
            return True
        return self._may_be_outdated(shared) and asyncio.get_running_loop().time() < entry.until

    async def _list_entry(self, content: Content, shared: SharedList, min_revision: int | None = None) -> _Entry:
        key, version = content.key, self._version(content)
        entry = self._lists.get(key)
        if entry is not None and self._may_serve_list(entry, shared, version):
            return entry
        build = self._list_builds.get(key)
        if build is not None and not (self._may_be_outdated(shared) or build.version == version):
            # The running build may be too old for this request. Let it finish first, or every change could start a
            # parallel build. The next build starts after this request arrived, so its result is recent enough.
            built = await wait_for(build.task)
            if min_revision is not None and built.revision >= min_revision:
                return built
            build = self._list_builds.get(key)
        if build is None or build.task.done():
            build = _ListBuild(asyncio.ensure_future(self._build_list(content, shared)), self._version(content))
            self._list_builds[key] = build
            build.task.add_done_callback(partial(self._on_list_built, key))
        return await wait_for(build.task)

    def _on_list_built(self, key: Hashable, task: asyncio.Task[_Entry]) -> None:
        build = self._list_builds.get(key)
        if build is not None and build.task is task:
            del self._list_builds[key]

    async def _build_list(self, content: Content, shared: SharedList) -> _Entry:
        clock = asyncio.get_running_loop().time
        in_failover = self._imports.in_failover(shared.scope) if shared.has_local else ()
        imports = self._imports.of_regions(shared.regions, unnamed=in_failover)
        entry = _Entry(self._version(content), revision=self._catalog.revision, began=clock(), imports=imports)
        try:
            await with_deadline(_fill_list(entry, content.build()), BUILD_S_MAX)
        except WorkStopped:
            entry.is_long = entry.is_too_large = True
        ended = clock()
        entry.until = ended + (MAX_AGE_FACTOR * (ended - entry.began) if shared.seconds is None else shared.seconds)
        self._store(self._lists, content.key, entry)
        return entry


def _decompressed(entry: _Entry) -> AsyncIterator[Piece]:
    """Stream a long body to a client that does not accept gzip. Raises ``LimitReached``."""
    compressed = entry.compressed or b""
    hold(DECOMPRESSOR_BYTES)
    hold_source(compressed)
    return decompress_in_slices(compressed)


async def _fill_list(entry: _Entry, pieces: AsyncIterator[Piece]) -> None:
    body = await collect(pieces)
    if body.stream is None:
        entry.plain = b"".join(body.pieces)
    else:
        entry.is_long = True
        await _fill_long(entry, body, float("inf"), LIST_BYTES_MAX)


async def _fill_long(entry: _Entry, body: Body, bytes_max: float, compressed_bytes_max: int) -> Body | None:
    """Compress a long body into ``entry``. If it exceeds a limit, return all of it as a stream instead."""
    assert body.stream is not None
    stream, size = GzipStream(), 0
    async for piece in _chained(body.pieces, body.stream):
        await stream.add(piece)
        size += len(piece)
        # Give up only after ``body.pieces`` is consumed, because the fallback continues with ``body.stream``.
        if not body.pieces and (size > bytes_max or stream.size > compressed_bytes_max):
            entry.is_too_large = True
            return await collect(_chained([], decompress_in_slices(stream.end()), body.stream))
    entry.compressed = stream.end()
    return None


async def _chained(first: list[bytes], *streams: AsyncIterator[Piece]) -> AsyncIterator[Piece]:
    """Yield the pieces of ``first``, which is emptied, and then those of ``streams``."""
    first.reverse()
    while first:
        yield first.pop()
    for stream in streams:
        async for piece in stream:
            yield piece


def _bytes_to_hash(entry: _Entry) -> bytes | None:
    """The input for an entry's digest, or None if it is too large to hash.

    Equal bodies give equal bytes, whichever encodings are cached.
    """
    if not entry.is_long:
        return decompress(entry.compressed or b"") if entry.plain is None else entry.plain
    is_hashed = entry.compressed is not None and len(entry.compressed) <= COMPRESSED_BODY_BYTES_MAX
    return entry.compressed if is_hashed else None


def _size_of(key: Hashable, entry: _Entry) -> int:
    if not entry.key_bytes:
        entry.key_bytes = deep_size((key, entry.version))
    return entry.key_bytes + len(entry.plain or b"") + len(entry.compressed or b"") + 2 * ENTRY_OVERHEAD_BYTES


def _aged_imports(entry: _Entry) -> ImportStatuses:
    if not entry.imports:
        return ()
    elapsed_ms = ceil((asyncio.get_running_loop().time() - entry.began) * 1000)
    return tuple([status.after(elapsed_ms) for status in entry.imports])
