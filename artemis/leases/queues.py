"""Containers of lease ids that forget dropped leases a few at a time, so that no entry pays for all of them."""

from __future__ import annotations

from array import array
from collections.abc import Callable, Collection, Iterable, Iterator
from heapq import heappop, heappush

_ID_BITS = 64
_ID_MASK = 2**_ID_BITS - 1

_SLACK = 1024
"""Unwanted times that the queue may hold in addition to one for each lease."""

_AT_ONCE = 4
"""Times examined by each ``tidy``. More than one, because another lease may add one in between."""

_CLEARED_AT_ONCE = 16
"""Ids checked for each dropped lease. One list may have all leases, and one entry may drop thousands."""


class LeaseQueue:
    """Lease ids by time, the earliest first. Ids are 0 to 2**64 - 1, times are any integers.

    A time and its id are one integer, which orders as the pair does. Tuples would take three times as long to compare,
    and the garbage collector would visit each of them.

    Times that are not wanted any more are cleared a few at a time (``tidy``), because one pass over 100,000 leases is a
    pause of 80 ms. Clearing takes the heap from its end and puts what is still wanted into a second heap. A heap
    without its last item is a heap, so both stay in order, and the earliest time is the smaller of two.
    """

    __slots__ = ("_heap", "_rest")

    def __init__(self) -> None:
        self._heap: list[int] = []
        self._rest: list[int] = []
        """Times that the present clearing has not examined yet. Also a heap."""

    def __len__(self) -> int:
        """Number of queued times, including unwanted ones."""
        return len(self._heap) + len(self._rest)

    def push(self, time_ms: int, lease_id: int) -> None:
        heappush(self._heap, time_ms << _ID_BITS | lease_id)

    def first(self, clock_ms: int) -> tuple[int, int] | None:
        """The earliest time as (milliseconds, lease id), or None if it is after ``clock_ms``."""
        heap = self._earlier()
        if not heap:
            return None
        first = heap[0]
        time_ms = first >> _ID_BITS
        return None if time_ms > clock_ms else (time_ms, first & _ID_MASK)

    def pop(self) -> None:
        """Remove the earliest time."""
        heappop(self._earlier())

    def tidy(self, wanted: Callable[[int, int], bool], leases: int) -> None:
        """Clear a few unwanted times if the queue is much longer than the number of ``leases``. To be called whenever
        a time becomes unwanted. ``wanted`` gets the time in milliseconds and the lease id."""
        rest = self._rest
        if rest:
            for _ in range(min(_AT_ONCE, len(rest))):
                queued = rest.pop()
                if wanted(queued >> _ID_BITS, queued & _ID_MASK):
                    heappush(self._heap, queued)
        elif len(self._heap) > 2 * leases + _SLACK:
            self._rest, self._heap = self._heap, rest

    def _earlier(self) -> list[int]:
        """The heap that holds the earliest time, or an empty one."""
        heap, rest = self._heap, self._rest
        return rest if rest and not (heap and heap[0] < rest[0]) else heap


class LeaseLists:
    """Lease ids in numbered lists, 8 bytes for each.

    Ids of dropped leases are cleared later, a few at a time: one pass over 100,000 leases is a long pause.
    """

    __slots__ = ("_length", "_lists", "_to_clear")

    def __init__(self) -> None:
        self._lists: dict[int, array[int]] = {}
        self._length = 0
        self._to_clear: list[tuple[int, int]] = []
        """Lists, and how many of their first ids are still to be checked."""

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
        """The same, and remove the list, which exists."""
        ids = self._lists.pop(number)
        self._length -= len(ids)
        return ids

    def tidy(self, leases: Collection[int]) -> None:
        """Clear some ids if there are many more than ``leases``. To be called whenever a lease was dropped."""
        if self._to_clear:
            number, end = self._to_clear.pop()
            if number in self._lists:
                self._clear(number, end, leases)
        elif self._length > 2 * len(leases) + _SLACK:
            self._to_clear = [(number, len(ids)) for number, ids in self._lists.items()]

    def _clear(self, number: int, end: int, leases: Collection[int]) -> None:
        ids = self._lists[number]
        end = min(end, len(ids))
        start = max(0, end - _CLEARED_AT_ONCE)
        for position in reversed(range(start, end)):
            if ids[position] not in leases:
                ids[position] = ids[-1]
                ids.pop()
                self._length -= 1
        if start:
            self._to_clear.append((number, start))
        elif not ids:
            del self._lists[number]
