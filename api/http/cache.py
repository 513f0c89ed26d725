"""Caches of encoded services and changes, so that most responses are assembled from bytes that already exist.

Nothing is ever invalidated. Every change gives a service a new version, and a version identifies the same content on
every node and after every restart. An entry is replaced when a lookup finds that its version differs.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Hashable, Iterable, Sequence
from functools import lru_cache
from itertools import islice
from sys import getsizeof

import orjson

from artemis.api.service.bounded_cache import ENTRY_OVERHEAD_BYTES, BoundedCache
from artemis.api.service.discovery.filters import DiscoveryFilters
from artemis.api.service.discovery.omissions import Requirement
from artemis.api.service.discovery.routing import EMPTY_TABLE, Router, RoutingTable
from artemis.api.service.slicing import (
    BATCH_BYTES,
    HEAVY_BATCH_SIZE,
    INSTANCE_BYTES,
    LIGHT_BATCH_SIZE,
    MEDIUM_BATCH_SIZE,
    Slicer,
    chunks,
    joined,
    slices,
    total_weight,
)
from artemis.api.service.traffic.shares import with_current_zones
from artemis.api.service.work import hold, pause
from artemis.catalog.services import ServiceView
from artemis.changes import Change
from artemis.model import Instance, Record
from artemis.traffic.routes import Routes
from artemis.traffic.weights import NO_RULE

_Key = tuple["ServiceEncoder", str] | tuple["ServiceEncoder", str, int]
"""Cache key: an encoder and a service id, plus the part number if a large service is cached in parts."""

HEADERS_CACHED = 256
HEADER_BYTES_MAX = 256
"""Longer header values are not cached. Real clients send shorter ones, and 256 long ones would take 8 MB."""

RULES_CACHED = 16
"""Maximum number of variants, one per route rule, that an encoder caches (see ``with_rule``)."""

EncodeRows = Callable[[Iterable[Record], RoutingTable], bytes]
"""(instances, the routing table of their service) -> the bytes of these instances."""
EncodeInstance = Callable[[Instance], bytes]
ListInstances = Callable[[Sequence[Instance], EncodeInstance], orjson.Fragment]
"""Encodes, as a JSON list, instances that a service's routes name: logical instances, or the members of a group."""
Frame = Callable[[str, bytes, Routes | None, ListInstances], bytes]
"""(service id, bytes of its instances, routes, how to list their instances) -> the bytes of the service."""
Wanted = Callable[[Instance], bool]
EncodeChange = Callable[[Change], bytes]
"""Encodes a change. The function's identity is part of the cache key, so create each only once."""


def cached_header_test(read: Callable[[bytes], bool]) -> Callable[[bytes], bool]:
    """Decorate a predicate on a header value with a bounded cache, because most clients send the same values."""
    remembered = lru_cache(maxsize=HEADERS_CACHED)(read)

    def cached(value: bytes) -> bool:
        return remembered(value) if len(value) <= HEADER_BYTES_MAX else read(value)

    return cached


def trimmed(encoded: bytes) -> bytes:
    """Copy orjson's output to free spare capacity: orjson allocates at least 4 KiB, and up to 16 times the length."""
    return bytes(memoryview(encoded))


def list_at_once(instances: Sequence[Instance], encode: EncodeInstance) -> orjson.Fragment:
    """The ``ListInstances`` that encodes all instances in one step."""
    return orjson.Fragment(b"[%b]" % b",".join(map(encode, instances)))


async def with_members(routes: Routes | None, listed: Sequence[Record]) -> Routes | None:
    """Return ``routes`` with the zones and group members filled in from the ``listed`` instances.

    Yields to the event loop within a large service.
    """
    if routes is None:
        return None
    routes = await with_current_zones(routes, listed)
    if (is_member := routes.member_test()) is None:
        return routes
    parts = slices(listed)
    return routes.with_members([found async for some in parts for each in some if is_member(found := each.instance)])


class ServiceEncoder:
    """Encodes a service in one format. Its identity is part of the cache key, so create each only once."""

    __slots__ = ("_base", "_variants", "frame", "lists_hidden", "requirement", "rows", "rule")

    def __init__(
        self,
        rows: EncodeRows,
        frame: Frame | None = None,
        *,
        lists_hidden: bool = False,
        rule: str = NO_RULE,
        requirement: Requirement = Requirement.NOTHING,
    ) -> None:
        """``frame`` wraps comma-separated JSON values. Without it, the format consists of plain lines."""
        self.rows = rows
        self.frame = frame
        self.lists_hidden = lists_hidden
        """Whether the format also lists the instances that lookups hide."""
        self.rule = rule
        """The route rule for which the routing table passed to ``rows`` is computed."""
        self.requirement = requirement
        """What the format requires of an instance, such as an IP address.

        The routing table divides the traffic among the instances that meet this requirement.
        """
        self._base: ServiceEncoder | None = None
        self._variants: dict[str, ServiceEncoder] = {}

    @property
    def without_rule(self) -> ServiceEncoder:
        """The base encoder, which applies no route rule.

        A service without routes and without a weight of 0 is encoded alike under every rule, so using this encoder
        caches it only once.
        """
        return self._base or self

    def with_rule(self, rule: str) -> ServiceEncoder:
        """The variant of this encoder that applies the route rule with this canonical name."""
        if rule == self.rule:
            return self
        if rule not in self._variants:
            if len(self._variants) >= RULES_CACHED:  # clients choose the rule names, so their number is unbounded
                self._variants.clear()
            variant = ServiceEncoder(
                self.rows, self.frame, lists_hidden=self.lists_hidden, rule=rule, requirement=self.requirement
            )
            variant._base = self.without_rule
            self._variants[rule] = variant
        return self._variants[rule]

    @property
    def batch_size(self) -> int:
        """The number of instances encoded in one event-loop iteration."""
        return HEAVY_BATCH_SIZE if self.frame is None else LIGHT_BATCH_SIZE

    def __call__(
        self,
        service_id: str,
        records: Iterable[Record],
        table: RoutingTable = EMPTY_TABLE,
        routes: Routes | None = None,
    ) -> bytes:
        """Encode a service in one step."""
        rows = self.rows(records, table)
        return trimmed(rows if self.frame is None else self.frame(service_id, rows, routes, list_at_once))

    async def encode_in_slices(
        self, service_id: str, records: Sequence[Record], table: RoutingTable, routes: Routes | None = None
    ) -> bytes:
        """Encode a service, yielding to the event loop after each ``batch_size`` instances."""
        parts: list[bytes] = []
        async for some in slices(records, self.batch_size):
            parts.append(trimmed(self.rows(some, table)))
            hold(len(parts[-1]))
        return await (joined(parts) if self.frame is None else framed(self.frame, service_id, parts, routes))


async def framed(frame: Frame, service_id: str, parts: Sequence[bytes], routes: Routes | None) -> bytes:
    """Wrap the encoded ``parts`` of a service's instances, and encode the instances of its routes in slices.

    ``frame`` first encodes the service with a placeholder for each list: the list's index between NUL bytes, which JSON
    never contains. The lists are then spliced in, so they are copied only once.
    """
    lists: list[Iterable[bytes]] = [parts]

    def list_later(instances: Sequence[Instance], encode: EncodeInstance) -> orjson.Fragment:
        lists.append(map(encode, instances))
        return orjson.Fragment(b"[\0%d\0]" % (len(lists) - 1))

    head, *rest = frame(service_id, b"\0%d\0" % 0, routes, list_later).split(b"\0")
    pieces, slicer = [head], Slicer(MEDIUM_BATCH_SIZE)
    for number, following in zip(rest[::2], rest[1::2], strict=True):
        rows, separator = lists[int(number)], b""
        for row in filter(None, rows):
            pieces += separator, row if rows is parts else trimmed(row)
            separator = b","
            if rows is not parts:  # ``parts`` are already encoded, and their memory is counted
                hold(len(row))
                await slicer.spend(1 + len(row) // INSTANCE_BYTES)
        pieces.append(following)
    return await joined(pieces)


class EncodedServices:
    """A cache of encoded services, called fragments. Encoding a large one yields to the event loop."""

    def __init__(
        self,
        bytes_max: int,
        filters: DiscoveryFilters | None = None,
        router: Router | None = None,
        exists: Callable[[str], object] | None = None,
    ) -> None:
        """``exists`` tells whether a service is registered. Give it to a large cache for lists of all services."""
        self._filters = filters
        self._router = router or Router(filters)
        self._entries: BoundedCache[_Key, tuple[Hashable, bytes]] = BoundedCache(
            bytes_max, lambda key, entry: getsizeof(key[1]) + len(entry[1]) + ENTRY_OVERHEAD_BYTES
        )
        self._exists = exists
        self._inflight: dict[tuple[_Key, Hashable], asyncio.Task[bytes]] = {}

    @property
    def size_bytes(self) -> int:
        """The size of the cache, including overhead."""
        return self._entries.size_bytes

    async def one(self, encoder: ServiceEncoder, service: ServiceView) -> bytes:
        """The fragment of ``service`` as it is when this is called."""
        return self._cached((encoder, service.service_id), service) or await self._encode(encoder, service)

    async def many(
        self, encoder: ServiceEncoder, services: Iterable[ServiceView], wanted: Wanted | None = None
    ) -> AsyncIterator[list[bytes]]:
        """Yield the fragments of ``services`` in order, one batch for each event-loop iteration.

        The views must be frozen, because the registry changes between iterations. ``wanted`` filters the instances; a
        service without any that match has an empty fragment.
        """
        fragments: list[bytes] = []
        work = size = 0
        for service in services:
            work += 1
            variant = encoder if service.may_exclude else encoder.without_rule
            if wanted is not None:
                records = await self.visible_records(service, wanted, with_hidden=encoder.lists_hidden)
                fragment = b""
                if records:
                    table = await self._router.table(service, encoder.rule, encoder.requirement)
                    fragment = await encoder.encode_in_slices(service.service_id, records, table)
                work += (
                    total_weight(records) + total_weight(service.all_records) * encoder.batch_size // LIGHT_BATCH_SIZE
                )
            elif (found := self._cached((variant, service.service_id), service)) is not None:
                fragment = found
            else:
                fragment = await self._encode(variant, service)
                work += total_weight(service.all_records)
            fragments.append(fragment)
            size += len(fragment)
            if work >= encoder.batch_size or size >= BATCH_BYTES:
                yield fragments
                fragments, work, size = [], 0, 0
                await pause()
        yield fragments

    async def parts(
        self, encoder: ServiceEncoder, service: ServiceView, wanted: Wanted | None = None
    ) -> AsyncIterator[bytes]:
        """Yield the lines of a large service in parts, because joining and copying all of them would take long.

        Only for formats of plain lines. The view must be frozen.
        """
        encoder = encoder if service.may_exclude else encoder.without_rule
        version, table = self.version(service), await self._router.table(service, encoder.rule, encoder.requirement)
        records = await self.visible_records(service, wanted, with_hidden=encoder.lists_hidden)
        for number, some in enumerate(chunks(records, LIGHT_BATCH_SIZE)):
            key = (encoder, service.service_id, number)
            fragment = self._cached(key, service) if wanted is None else None
            if fragment is None:
                fragment = await encoder.encode_in_slices(service.service_id, some, table)
                if wanted is None:
                    self._store(key, (version, fragment))
            yield fragment
            await pause()  # also after a cache hit: ``chunks`` computes the weight of each record of the next part

    async def visible_records(
        self, service: ServiceView, wanted: Wanted | None, *, with_hidden: bool = False
    ) -> Sequence[Record]:
        """The instances that lookups show and ``wanted`` accepts. Not cached: there are too many possible filters."""
        records = service.all_records if with_hidden else service.records
        if self._filters is not None:
            records = await self._filters.apply(service.service_id, records)
        if wanted is None:
            return records
        return [each async for some in slices(records) for each in some if wanted(each.instance)]

    def version(self, service: ServiceView) -> Hashable:
        """Return a value that changes whenever lookups may show ``service`` differently."""
        return service.version if self._filters is None else (service.version, self._filters.generation)

    def _store(self, key: _Key, entry: tuple[Hashable, bytes]) -> None:
        entries = self._entries
        if self._exists is None:
            entries.put(key, entry)
            return
        # Examine two entries for each one that is stored, so that deleted services do not slowly fill a large cache.
        for oldest in list(islice(entries, 2)):
            if self._exists(oldest[1]):
                entries.move_to_end(oldest)
            else:
                entries.discard(oldest)
        entries.offer(key, entry)  # a list may be larger than the cache

    def _cached(self, key: _Key, service: ServiceView) -> bytes | None:
        entry = self._entries.get(key)
        return entry[1] if entry is not None and entry[0] == self.version(service) else None

    async def _encode(self, encoder: ServiceEncoder, service: ServiceView) -> bytes:
        service_id, version, routes = service.service_id, self.version(service), service.routes
        table = await self._router.table(service, encoder.rule, encoder.requirement)
        listed = () if routes is None else service.records
        records = await self.visible_records(service, None, with_hidden=encoder.lists_hidden)
        key = (encoder, service_id)
        if total_weight(records) <= encoder.batch_size and (routes is None or not routes.lists_instances):
            fragment = encoder(service_id, records, table, await with_members(routes, listed))
            self._store(key, (version, fragment))
            return fragment

        async def encode_large() -> bytes:
            try:
                fragment = await encoder.encode_in_slices(
                    service_id, records, table, await with_members(routes, listed)
                )
                self._store(key, (version, fragment))
                return fragment
            finally:
                del self._inflight[key, version]

        # Hundreds of clients look up a service when it changes. It is encoded once for all of them.
        task = self._inflight.get((key, version))
        if task is None:
            hold(sum([len(record.encoded) for record in records]))
            task = self._inflight[key, version] = asyncio.ensure_future(encode_large())
        return await asyncio.shield(task)


async def join_batches(batches: AsyncIterator[list[bytes]]) -> list[bytes]:
    """Join the fragments of each batch with commas. Joining and freeing 100,000 at once would take 50 ms."""
    pieces: list[bytes] = []
    async for batch in batches:
        if any(batch):
            pieces.append(b",".join(filter(None, batch)))
            hold(len(pieces[-1]))
    return pieces


async def list_pieces(head: bytes, batches: AsyncIterator[list[bytes]], tail: bytes) -> AsyncIterator[bytes]:
    """Produce a JSON list in pieces: ``head``, the non-empty fragments with commas between them, and ``tail``."""
    yield head
    separator = b""
    async for batch in batches:
        if any(batch):
            yield separator
            if len(batch[-1]) >= BATCH_BYTES:  # a large service ends its batch, and is not copied
                yield b"".join([each + b"," for each in batch[:-1] if each])
                yield batch[-1]
            else:
                yield b",".join(filter(None, batch))
            separator = b","
    yield tail


class EncodedChanges:
    """A cache of encoded changes, so that thousands of watches share the bytes of each."""

    def __init__(self, bytes_max: int) -> None:
        self._entries: BoundedCache[tuple[EncodeChange, int, str], bytes] = BoundedCache(
            bytes_max, lambda _, encoded: len(encoded) + ENTRY_OVERHEAD_BYTES
        )

    def one(self, encode: EncodeChange, change: Change) -> bytes:
        """Encode ``change``, or return it from the cache."""
        key = (encode, change.revision, change.type)  # a ``ZonesChange`` has the revision of another change
        encoded = self._entries.get(key)
        if encoded is None:
            encoded = trimmed(encode(change))
            self._entries.put(key, encoded)
        return encoded
