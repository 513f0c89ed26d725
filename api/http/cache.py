"""Encoded answers, so that most answers are put together from bytes that exist already.

Nothing is ever invalidated. Every change of a service gives the service a new version, and a version names the same
content on every node and after every restart. An entry is replaced when its version is found to differ.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Hashable, Iterable, Sequence, Set
from functools import lru_cache

from artemis.api.service.bounded_cache import ENTRY_OVERHEAD_BYTES, BoundedCache
from artemis.api.service.filters import DiscoveryFilters
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, LIGHT_BATCH_SIZE, chunks, slices, total_weight
from artemis.catalog.services import ServiceView
from artemis.leases.table import NONE_HELD
from artemis.management.routes import Routes
from artemis.model import Change, Instance, Record

_Key = tuple["Form", str] | tuple["Form", str, int]
"""A form and a service id; for a part of a large service, also its number."""

HEADERS_KEPT = 256
HEADER_BYTES_MAX = 256
"""Longer headers are read each time. Clients that exist send shorter ones, and 256 long ones would be 8 MB."""

EncodeRows = Callable[[Iterable[Record], Set[int]], bytes]
"""(instances, held leases) -> the bytes of these instances."""
Frame = Callable[[str, bytes, Routes | None], bytes]
"""(service id, bytes of its instances, routes) -> the bytes of the service."""
Wanted = Callable[[Instance], bool]
EncodeChange = Callable[[Change], bytes]
"""Its identity names the form of the change: keep one object per form."""


def reads_header(read: Callable[[bytes], bool]) -> Callable[[bytes], bool]:
    """Keep the results of ``read`` for the headers that many clients send."""
    kept = lru_cache(maxsize=HEADERS_KEPT)(read)

    def cached(value: bytes) -> bool:
        return kept(value) if len(value) <= HEADER_BYTES_MAX else read(value)

    return cached


def trimmed(encoded: bytes) -> bytes:
    """A copy that takes no more memory than its length. What orjson returns takes 4 KiB or up to 16 times as much."""
    return bytes(memoryview(encoded))


async def with_members(routes: Routes | None, listed: Sequence[Record]) -> Routes | None:
    """``Routes.with_members``. A large service takes several turns of the event loop."""
    if routes is None or (is_member := routes.member_test()) is None:
        return routes
    parts = slices(listed)
    return routes.with_members([found async for some in parts for each in some if is_member(found := each.instance)])


class Form:
    """A way to write a service. Its identity is a part of the key in caches: keep one object per form."""

    __slots__ = ("frame", "rows")

    def __init__(self, rows: EncodeRows, frame: Frame | None = None) -> None:
        """``frame`` takes JSON values separated by commas. None: the form has nothing but plain lines."""
        self.rows = rows
        self.frame = frame

    @property
    def at_once(self) -> int:
        """Instances written in one turn of the event loop."""
        return HEAVY_BATCH_SIZE if self.frame is None else LIGHT_BATCH_SIZE

    def __call__(
        self, service_id: str, records: Iterable[Record], held: Set[int] = NONE_HELD, routes: Routes | None = None
    ) -> bytes:
        """The fragment of a service."""
        return trimmed(self.framed(service_id, self.rows(records, held), routes))

    async def in_turns(
        self, service_id: str, records: Sequence[Record], held: Set[int], routes: Routes | None = None
    ) -> bytes:
        """The same. A large service takes several turns of the event loop."""
        parts = [self.rows(some, held) async for some in slices(records, self.at_once)]
        separator = b"" if self.frame is None else b","
        return self.framed(service_id, separator.join(filter(None, parts)), routes)

    def framed(self, service_id: str, rows: bytes, routes: Routes | None) -> bytes:
        """The fragment of a service with these ``rows``."""
        return rows if self.frame is None else self.frame(service_id, rows, routes)


class EncodedServices:
    """Fragments of answers by form and service. Large services are encoded in several turns of the event loop."""

    def __init__(self, bytes_max: int, filters: DiscoveryFilters | None = None) -> None:
        self._filters = filters
        self._kept: BoundedCache[_Key, tuple[Hashable, bytes]] = BoundedCache(
            bytes_max, lambda _, entry: len(entry[1]) + ENTRY_OVERHEAD_BYTES
        )
        self._making: dict[tuple[_Key, Hashable], asyncio.Task[bytes]] = {}

    @property
    def size_bytes(self) -> int:
        """Bytes kept, overhead included."""
        return self._kept.size_bytes

    async def one(self, form: Form, service: ServiceView) -> bytes:
        """The fragment of ``service`` as it is when this is called."""
        return self._found((form, service.service_id), service) or await self._make(form, service)

    async def many(
        self, form: Form, services: Iterable[ServiceView], wanted: Wanted | None = None
    ) -> AsyncIterator[list[bytes]]:
        """The fragments of all ``services`` in order, those of one turn of the event loop at a time.

        The views must be frozen, because the registry goes on between the turns. ``wanted``: as in ``chosen``. A
        service without such instances is empty.
        """
        fragments: list[bytes] = []
        work = 0
        for service in services:
            work += 1
            if wanted is not None:
                records = await self.chosen(service, wanted)
                fragment = await form.in_turns(service.service_id, records, service.held) if records else b""
                work += total_weight(records) + total_weight(service.all_records) * form.at_once // LIGHT_BATCH_SIZE
            elif (found := self._found((form, service.service_id), service)) is not None:
                fragment = found
            else:
                fragment = await self._make(form, service)
                work += total_weight(service.all_records)
            fragments.append(fragment)
            if work >= form.at_once:
                yield fragments
                fragments, work = [], 0
                await asyncio.sleep(0)
        yield fragments

    async def parts(self, form: Form, service: ServiceView, wanted: Wanted | None = None) -> AsyncIterator[bytes]:
        """The lines of a large service, ``LIGHT_BATCH_SIZE`` at a time. The whole would take long to join and to copy.

        For forms of plain lines. The view must be frozen.
        """
        version = self.version(service)
        records = await self.chosen(service, wanted)
        for number, some in enumerate(chunks(records, LIGHT_BATCH_SIZE)):
            key = (form, service.service_id, number)
            fragment = self._found(key, service) if wanted is None else None
            if fragment is None:
                fragment = await form.in_turns(service.service_id, some, service.held)
                if wanted is None:
                    self._kept.put(key, (version, fragment))
            yield fragment

    async def chosen(self, service: ServiceView, wanted: Wanted | None) -> Sequence[Record]:
        """The instances of a service that look-ups show, or those of them that are ``wanted``. There are too many such
        filters to keep their answers."""
        records = service.records
        if self._filters is not None:
            records = await self._filters.apply(service.service_id, records)
        if wanted is None:
            return records
        return [each async for some in slices(records) for each in some if wanted(each.instance)]

    def version(self, service: ServiceView) -> Hashable:
        """Return a value that changes whenever lookups may show ``service`` differently."""
        return service.version if self._filters is None else (service.version, self._filters.generation)

    def _found(self, key: _Key, service: ServiceView) -> bytes | None:
        entry = self._kept.get(key)
        return entry[1] if entry is not None and entry[0] == self.version(service) else None

    async def _make(self, form: Form, service: ServiceView) -> bytes:
        service_id, version, held, routes = service.service_id, self.version(service), service.held, service.routes
        listed = () if routes is None else service.records
        records = await self.chosen(service, None)
        key = (form, service_id)
        if total_weight(records) <= form.at_once:
            fragment = form(service_id, records, held, await with_members(routes, listed))
            self._kept.put(key, (version, fragment))
            return fragment

        async def make_large() -> bytes:
            try:
                fragment = await form.in_turns(service_id, records, held, await with_members(routes, listed))
                self._kept.put(key, (version, fragment))
                return fragment
            finally:
                del self._making[key, version]

        # Hundreds of clients look a service up when it has changed. It is encoded once for all of them.
        making = self._making.get((key, version))
        if making is None:
            making = self._making[key, version] = asyncio.ensure_future(make_large())
        return await asyncio.shield(making)


async def joined_by_turn(batches: AsyncIterator[list[bytes]]) -> list[bytes]:
    """The fragments of each turn in one piece, separated by commas: 100,000 take 50 ms to join and free at once."""
    return [b",".join(filter(None, batch)) async for batch in batches if any(batch)]


class EncodedChanges:
    """Changes by form and revision, so that thousands of watches share the bytes of one change."""

    def __init__(self, bytes_max: int) -> None:
        self._kept: BoundedCache[tuple[EncodeChange, int], bytes] = BoundedCache(
            bytes_max, lambda _, encoded: len(encoded) + ENTRY_OVERHEAD_BYTES
        )

    def one(self, encode: EncodeChange, change: Change) -> bytes:
        """The bytes of ``change``."""
        key = (encode, change.revision)
        encoded = self._kept.get(key)
        if encoded is None:
            encoded = trimmed(encode(change))
            self._kept.put(key, encoded)
        return encoded
