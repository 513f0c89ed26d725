"""Sorted indexes for clients that page through a list. Without one, each page would search the whole registry.

An index is derived, local to a process, and exists only for a while. It follows the ring of changes, and only grows, so
it may have rows that have gone or moved. It only says where to look: a page reads its rows from the current state.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from bisect import bisect_left, bisect_right
from collections.abc import AsyncIterator, Callable, Hashable, Iterable, Sequence
from contextvars import Context
from heapq import merge
from typing import Generic, TypeVar
from weakref import ref

from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, Slicer, SlowlyFreedList, chunks, slices, total_weight, weight
from artemis.api.service.sorting import Cursor
from artemis.catalog.services import ServiceView
from artemis.changes import ALL_SOURCES, LOCAL, Change, Compacted, InstanceChange
from artemis.model import Record
from artemis.registry import Registry

LIFETIME_S = 60.0
"""How long an index is kept. It only grows, so it is not kept for longer even if it is in use."""
INDEXES_MAX = 4
"""How many indexes one ``IndexCache`` keeps."""


class ListIndex(ABC):
    """An index of services, or of their instances."""

    _sources = LOCAL
    """The changes that it follows."""

    def __init__(self, registry: Registry) -> None:
        self._registry = ref(registry)  # weak, so that a registry is freed when a snapshot replaces it
        self._revision = registry.revision

    @abstractmethod
    async def build(self, registry: Registry) -> None:
        """Index the registry as it is when the call begins."""

    @abstractmethod
    def _follow(self, change: Change, registry: Registry) -> None:
        """Add the row that a change concerns, as it is now."""

    async def catch_up(self, registry: Registry) -> bool:
        """Add what has been registered since the last call. False if the registry no longer has those changes."""
        revision = registry.revision
        changes = registry.changes_since(self._revision, hidden=True, sources=self._sources)
        if self._registry() is not registry or isinstance(changes, Compacted):
            return False
        slicer = Slicer(MEDIUM_BATCH_SIZE)
        for change in list(changes):
            self._follow(change, registry)
            await slicer.spend(weight(change))
        self._revision = max(self._revision, revision)  # another request may have been faster
        return True


def current_record(change: Change, registry: Registry) -> Record | None:
    """The record that a change concerns. The change itself has the former instance if a registration has hidden it."""
    return registry.find_any(change.key) if isinstance(change, InstanceChange) else None


async def record_chunks(views: Iterable[ServiceView]) -> AsyncIterator[Sequence[Record]]:
    """All records of some frozen views, yielding to the event loop between chunks."""
    slicer = Slicer(MEDIUM_BATCH_SIZE)
    for view in views:
        for chunk in chunks(view.all_records, MEDIUM_BATCH_SIZE):
            yield chunk
            await slicer.spend(total_weight(chunk))


class CursorIndex(ListIndex):
    """The cursors of a list's rows, in ascending order."""

    def __init__(self, registry: Registry) -> None:
        super().__init__(registry)
        self._cursors = SlowlyFreedList[Cursor]()

    def following(self, after: Cursor, count: int, *, descending: bool) -> list[Cursor]:
        """The next ``count`` cursors after one, which need not be in the index."""
        if descending:
            end = bisect_left(self._cursors, after)
            return self._cursors[max(0, end - count) : end][::-1]
        start = bisect_right(self._cursors, after)
        return self._cursors[start : start + count]

    async def _fill(self, cursors: Sequence[Cursor]) -> None:
        # Sorted in slices, because 100,000 at once would block the event loop.
        runs = [sorted(some) async for some in slices(cursors)]
        slicer = Slicer()
        for cursor in merge(*runs):
            self._cursors.append(cursor)
            await slicer.spend()

    def _add(self, cursor: Cursor) -> None:
        position = bisect_left(self._cursors, cursor)
        if self._cursors[position : position + 1] != [cursor]:
            self._cursors.insert(position, cursor)


class ServiceOrder(CursorIndex):
    """The services in the order of their ids.

    It includes imported ones, because the rules of such a service become local, without a change, if its import ends.
    """

    _sources = ALL_SOURCES

    async def build(self, registry: Registry) -> None:
        service_ids = [*registry.service_ids()]
        for region in registry.imports.by_name:
            service_ids += registry.service_ids(region)
        await self._fill([(service_id,) async for some in slices(service_ids) for service_id in some])

    def _follow(self, change: Change, registry: Registry) -> None:
        self._add((change.service_id,))


class InstanceOrder(CursorIndex):
    """The instances of one service, or of all, in one order."""

    def __init__(self, registry: Registry, service_id: str, cursor_of: Callable[[Record], Cursor]) -> None:
        """``cursor_of`` may depend only on the instance, because other state can change without a ``Change``."""
        super().__init__(registry)
        self._service_id = service_id
        self._cursor_of = cursor_of

    async def build(self, registry: Registry) -> None:
        if self._service_id:
            named = registry.frozen_service(self._service_id)
            views = [] if named is None else [named]
        else:
            views = registry.frozen_services()
        await self._fill([self._cursor_of(record) async for chunk in record_chunks(views) for record in chunk])

    def _follow(self, change: Change, registry: Registry) -> None:
        if self._service_id in ("", change.service_id) and (record := current_record(change, registry)) is not None:
            self._add(self._cursor_of(record))


IndexT = TypeVar("IndexT", bound=ListIndex)


class IndexCache(Generic[IndexT]):
    """Keeps up to ``INDEXES_MAX`` indexes of one process, each for ``LIFETIME_S``."""

    def __init__(self, node: ReplicatedRegistry) -> None:
        self._node = node
        self._entries: dict[Hashable, tuple[IndexT, asyncio.TimerHandle]] = {}

    def __len__(self) -> int:
        return len(self._entries)

    async def current(self, create: Callable[[Registry], IndexT], key: Hashable = None) -> IndexT:
        """An index that has all rows that exist when the call begins. ``create`` makes an empty one for ``key``."""
        entry = self._entries.get(key)
        if entry is not None and await entry[0].catch_up(self._node.registry):
            return entry[0]
        index = create(self._node.registry)
        await index.build(self._node.registry)
        self._drop(key)
        if len(self._entries) >= INDEXES_MAX:
            self._drop(next(iter(self._entries)))
        # In an empty context, so that the timer does not keep the request in memory.
        expiry = asyncio.get_running_loop().call_later(LIFETIME_S, self._drop, key, context=Context())
        self._entries[key] = index, expiry
        return index

    def _drop(self, key: Hashable) -> None:
        if (entry := self._entries.pop(key, None)) is not None:
            entry[1].cancel()
