"""The events that the replicated state retains, for the first import and for periods that the database lacks.

The state has the latest changes of instances and keys, the last removal of each instance that is gone, and the
operation log. It has neither the values before a change, nor what caused one, so these events have no such details.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from heapq import heappush, heappushpop
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple, TypeVar

from artemis.api.service.clock import time_of
from artemis.api.service.history.actions import RouteNames, action_rows, route_names
from artemis.api.service.history.conversion import instance_row, keys_row, removal_row
from artemis.api.service.history.model import Mark, Row
from artemis.api.service.history.schema import Registrant
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, LIGHT_BATCH_SIZE, Slicer, slices, weight
from artemis.catalog.tombstones import Tombstone
from artemis.changes import ALL_SOURCES, LOCAL, Change, InstanceChange, Sources
from artemis.keys.model import KeysChanged
from artemis.model import InstanceKey
from artemis.registry import Registry
from artemis.traffic.model import LinkChange, LogRow

T = TypeVar("T")

CLOCK_TOLERANCE_MS = 60_000
"""A smaller difference between wall clocks is not taken for an error."""

NumberedRows = list[tuple[int, LogRow]]


def complete_since_ms(registry: Registry, sources: Sources, offset_ms: int) -> int:
    """The time from which the state has every change of instances from ``sources``. 0 if it has dropped none."""
    if not registry.oldest_revision(sources):
        return 0
    oldest = registry.oldest_change(sources)
    return registry.clock_ms + offset_ms if oldest is None else time_of(oldest, offset_ms)


class Retained(NamedTuple):
    """Copies of the state's lists, because the state changes whenever a reader yields."""

    changes: Sequence[Change]
    tombstones: Sequence[Tombstone]
    log: Sequence[LogRow]
    first_log_number: int
    key_changes: Sequence[KeysChanged]
    offset_ms: int
    """The wall clock minus the lease clock."""
    oldest_revision: int
    """All changes of local instances after this revision are retained."""
    complete_since_ms: int

    @classmethod
    def of(cls, registry: Registry, offset_ms: int, sources: Sources = ALL_SOURCES) -> Retained:
        log = registry.traffic.log
        return cls(
            changes=[change for source in sources for change in registry.history((source,))],
            tombstones=list(registry.tombstones.by_key.values()),
            log=log.rows(),
            first_log_number=log.dropped_count,
            key_changes=registry.keys.changes.copy(),
            offset_ms=offset_ms,
            oldest_revision=registry.oldest_revision(LOCAL),
            complete_since_ms=complete_since_ms(registry, LOCAL, offset_ms),
        )

    async def rows_after(self, mark: Mark, registry: Registry) -> AsyncIterator[list[Row]]:
        """Yield all events after ``mark``, in slices. ``registry`` provides the names of rules and groups."""
        removals: set[tuple[InstanceKey, int]] = set()
        async for changes in slices(self.changes, HEAVY_BATCH_SIZE):
            new = [each for each in changes if isinstance(each, InstanceChange) and each.revision > mark.revision]
            removals.update((each.key, each.at_ms) for each in new if each.type == "delete")
            yield [instance_row(each, self.offset_ms) for each in new]
        async for tombstones in slices(self.tombstones, HEAVY_BATCH_SIZE):
            later = [each for each in tombstones if _is_after(each, mark)]
            yield [removal_row(each) for each in later if (each.key, each.at_ms) not in removals]
        slicer = Slicer(HEAVY_BATCH_SIZE)
        for keys in self.key_changes:
            if keys.revision > mark.revision:
                yield [keys_row(keys)]
            await slicer.spend(1 + len(keys.writes) // 50)
        log = (each for each in enumerate(self.log, self.first_log_number) if each[0] >= mark.operations)
        for action in action_rows(log, await route_names(registry)):
            yield [action.row]
            await slicer.spend()

    async def gap_start_ms(self, mark: Mark, now_ms: int) -> int:
        """When a gap after ``mark`` began. If the mark's wall clock was ahead, this follows from the lease clock."""
        estimate_ms = now_ms
        async for changes in slices(self.changes if mark.clock_ms else ()):
            offsets = [each.at_ms - each.clock_ms for each in changes if each.revision > mark.revision and each.at_ms]
            if offsets:
                estimate_ms = min(estimate_ms, mark.clock_ms + min(offsets))
        return estimate_ms if estimate_ms < mark.at_ms - CLOCK_TOLERANCE_MS else mark.at_ms

    async def registrants(self, registry: Registry) -> list[tuple[int, Registrant]]:
        """The lease id and the registrant of each current instance whose registration is retained."""
        found = []
        async for changes in slices(self.changes):
            for change in changes:
                if isinstance(change, InstanceChange) and change.actor and change.because in (None, "replaced"):
                    record = registry.find(change.key)
                    if record is not None and record.revision == change.revision and not record.permanent:
                        found.append((record.lease_id, Registrant(change.actor.token, change.revision)))
        return found


def _is_after(tombstone: Tombstone, mark: Mark) -> bool:
    """Before log format 9, a tombstone has no revision."""
    return tombstone.revision > mark.revision if tombstone.revision else tombstone.at_ms > mark.at_ms


class NewestRows:
    """Collects the newest rows that a predicate accepts, from sources that are not sorted by time.

    The times come from the clocks of different nodes, so a page has to consider every item.
    """

    def __init__(self, count: int, since_ms: int, accepts: Callable[[Row], bool]) -> None:
        self._count = count
        self._accepts = accepts
        self._heap: list[tuple[tuple[int, int, int], Row]] = []
        self._identities: set[tuple[int, int]] = set()
        self.earliest_ms = since_ms
        """No earlier row can be among the newest. It rises once there are ``count``."""

    def __len__(self) -> int:
        return len(self._heap)

    def rows(self) -> list[Row]:
        """The rows, newest first."""
        return [row for _, row in sorted(self._heap, reverse=True)]

    def add(self, row: Row) -> None:
        """Consider a row. Of two for the same event, the first stays."""
        if (row.source, row.number) in self._identities or row.at < self.earliest_ms or not self._accepts(row):
            return
        self._identities.add((row.source, row.number))
        if len(self._heap) < self._count:
            heappush(self._heap, (row.position, row))
        else:
            heappushpop(self._heap, (row.position, row))
        if len(self._heap) == self._count:
            self.earliest_ms = self._heap[0][1].at

    async def search(
        self, items: Sequence[T], until_ms: int, time_of: Callable[[T], int], rows_of: Callable[[T], Iterable[Row]]
    ) -> None:
        """Consider the rows of the items up to ``until_ms``."""
        slicer = Slicer(HEAVY_BATCH_SIZE)
        # Visit the newest items first. The page then fills early, and older chunks are skipped as a whole.
        for start in reversed(range(0, len(items), LIGHT_BATCH_SIZE)):
            chunk = items[start : start + LIGHT_BATCH_SIZE]
            times = list(map(time_of, chunk))
            await slicer.spend(1 + len(times) // 100)
            if max(times) < self.earliest_ms or min(times) > until_ms:
                continue
            for item, at_ms in zip(reversed(chunk), reversed(times), strict=True):
                if self.earliest_ms <= at_ms <= until_ms:
                    for row in rows_of(item):
                        self.add(row)
                        await slicer.spend(weight(item))

    async def search_changes(self, changes: Sequence[InstanceChange], until_ms: int, offset_ms: int) -> None:
        await self.search(
            changes, until_ms, lambda each: time_of(each, offset_ms), lambda each: [instance_row(each, offset_ms)]
        )

    async def search_tombstones(self, tombstones: Sequence[Tombstone], until_ms: int) -> None:
        await self.search(tombstones, until_ms, attrgetter("at_ms"), lambda each: [removal_row(each)])

    async def search_keys(self, changes: Sequence[KeysChanged], until_ms: int) -> None:
        await self.search(changes, until_ms, attrgetter("at_ms"), lambda each: [keys_row(each)])

    async def search_log(self, log: NumberedRows, until_ms: int, registry: Registry) -> None:
        names = RouteNames()
        requests: list[NumberedRows] = []
        async for chunk in slices(log):
            if names.forgotten is None and any(isinstance(row.subject, LinkChange) for _, row in chunk):
                names = await route_names(registry)
            # The rows of one request have the same author, which includes the time.
            for author, rows in groupby(chunk, lambda each: each[1].by):
                if requests and requests[-1][0][1].by == author:
                    requests[-1] += rows
                else:
                    requests.append(list(rows))

        def rows_of(request: NumberedRows) -> Iterator[Row]:
            return (action.row for action in action_rows(request, names))

        await self.search(requests, until_ms, lambda request: request[0][1].by.at_ms, rows_of)
