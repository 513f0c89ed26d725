"""Containers of lease ids that delete lazily and compact incrementally, so that no log entry causes a long pause."""

from __future__ import annotations

from array import array
from collections.abc import Callable, Collection, Iterable, Iterator
from heapq import heappop, heappush

_ID_BITS = 64
_ID_MASK = 2**_ID_BITS - 1

_STALE_ITEMS_MAX = 1024
"""Stale items that a container may hold before compaction starts, beyond one for each live lease."""

_HEAP_BATCH_SIZE = 4
"""Items examined by each ``LeaseQueue.compact``. More than one, because items are added between the calls."""

_LIST_BATCH_SIZE = 16
"""Ids examined per call of ``LeaseLists.compact``. Bounded, because a single list may contain all leases, and a log
entry may call ``compact`` thousands of times."""


class LeaseQueue:
    """Lease ids by time, the earliest first. Ids are 0 to 2**64 - 1, times are any integers.

    Each (time, id) pair is packed into one integer with the same sort order. Tuples would take three times as long to
    compare, and the garbage collector would visit each of them.

    Stale items are removed a few at a time, because one pass over 100,000 leases is a pause of 80 ms. Compaction pops
    items from the end of the old heap and pushes the live ones onto a new heap. A heap without its last item is still a
    heap, so the earliest item is the smaller of the two heads.
    """

    __slots__ = ("_heap", "_rest")

    def __init__(self) -> None:
        self._heap: list[int] = []
        self._rest: list[int] = []
        """The old heap, while a compaction is in progress."""

    def __len__(self) -> int:
        """Number of items, including stale ones."""
        return len(self._heap) + len(self._rest)

    def push(self, time_ms: int, lease_id: int) -> None:
        heappush(self._heap, time_ms << _ID_BITS | lease_id)

    def first(self, clock_ms: int) -> tuple[int, int] | None:
        """The earliest time as (milliseconds, lease id), or None if it is after ``clock_ms``."""
        heap = self._earlier() if self._rest else self._heap
        if not heap:
            return None
        first = heap[0]
        time_ms = first >> _ID_BITS
        return None if time_ms > clock_ms else (time_ms, first & _ID_MASK)

    def pop(self) -> None:
        """Remove the earliest time."""
        heappop(self._earlier())

    def compact(self, is_live: Callable[[int, int], bool], leases: int) -> None:
        """Remove a few stale items if there are many more items than ``leases``. Call it whenever an item goes stale.

        ``is_live`` gets the time and the lease id of an item.
        """
        rest = self._rest
        if rest:
            for _ in range(min(_HEAP_BATCH_SIZE, len(rest))):
                queued = rest.pop()
                if is_live(queued >> _ID_BITS, queued & _ID_MASK):
                    heappush(self._heap, queued)
        elif len(self._heap) > 2 * leases + _STALE_ITEMS_MAX:
            self._rest, self._heap = self._heap, rest

    def _earlier(self) -> list[int]:
        """The heap that holds the earliest time, or an empty one."""
        heap, rest = self._heap, self._rest
        return rest if rest and not (heap and heap[0] < rest[0]) else heap


class LeaseLists:
    """Lease ids in numbered lists, 8 bytes for each.

    Ids of dropped leases stay until ``compact`` reaches them.
    """

    __slots__ = ("_length", "_lists", "_to_clear")

    def __init__(self) -> None:
        self._lists: dict[int, array[int]] = {}
        self._length = 0
        self._to_clear: list[tuple[int, int]] = []
        """Pending compaction work: a list's number, and how many ids at its start are still to be checked."""

    def __len__(self) -> int:
        """Number of ids, those of dropped leases included."""
        return self._length

    def __iter__(self) -> Iterator[int]:
        """The numbers of the lists that are not empty, in any order."""
        return iter(self._lists)

    def add(self, number: int, lease_id: int) -> None:
        ids = self._lists.get(number)
        if ids is None:
            ids = self._lists[number] = array("Q")
        ids.append(lease_id)
        self._length += 1

    def get(self, number: int) -> Iterable[int]:
        """The ids in a list, and maybe those of dropped leases."""
        return self._lists.get(number, ())

    def pop(self, number: int) -> Iterable[int]:
        """Remove an existing list and return its ids."""
        ids = self._lists.pop(number)
        self._length -= len(ids)
        return ids

    def compact(self, leases: Collection[int]) -> None:
        """Remove a few stale ids if there are many more ids than ``leases``. Call it whenever a lease is dropped."""
        if self._to_clear:
            number, end = self._to_clear.pop()
            if number in self._lists:
                self._clear(number, end, leases)
        elif self._length > 2 * len(leases) + _STALE_ITEMS_MAX:
            self._to_clear = [(number, len(ids)) for number, ids in self._lists.items()]

    def _clear(self, number: int, end: int, leases: Collection[int]) -> None:
        ids = self._lists[number]
        end = min(end, len(ids))
        start = max(0, end - _LIST_BATCH_SIZE)
        for position in reversed(range(start, end)):
            if ids[position] not in leases:
                ids[position] = ids[-1]
                ids.pop()
                self._length -= 1
        if start:
            self._to_clear.append((number, start))
        elif not ids:
            del self._lists[number]
