"""A bounded history of events, from which watches resume."""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Mapping, Sequence
from itertools import islice, pairwise
from operator import attrgetter
from typing import Generic, NamedTuple, Protocol, TypeVar

_revision_of = attrgetter("revision")


class Event(Protocol):
    """Anything that has its own revision (``State.next_revision``)."""

    @property
    def revision(self) -> int: ...


E = TypeVar("E", bound=Event)


class Compacted(NamedTuple):
    """The result of asking for events that are no longer retained."""

    oldest: int
    """The smallest revision whose later events are all retained."""


class Ring(Generic[E]):
    """Events in order of revision, bounded in number and bytes. The oldest are dropped first.

    All rings share one revision counter, so the revisions in a ring have gaps. Events of one ring never displace
    another's.
    """

    __slots__ = ("_bytes_max", "_count_max", "_events", "_sizes", "oldest", "size_bytes")

    def __init__(self, count_max: int, bytes_max: int, oldest: int = 0) -> None:
        self._count_max = count_max
        self._bytes_max = bytes_max
        self._events: deque[E] = deque()
        self._sizes: deque[int] = deque()
        self.oldest = oldest
        """The smallest revision whose later events are all retained."""
        self.size_bytes = 0

    def __len__(self) -> int:
        return len(self._events)

    def add(self, event: E, size: int) -> None:
        """Add an event with a later revision than all others."""
        self._events.append(event)
        self._sizes.append(size)
        self.size_bytes += size
        while self.size_bytes > self._bytes_max or len(self._events) > self._count_max:
            self._drop_oldest()

    def replace(self, by_revision: Mapping[int, E]) -> None:
        """Replace retained events. Each keeps the size with which it was added."""
        self._events = deque([by_revision.get(event.revision, event) for event in self._events])

    def _drop_oldest(self) -> E:
        dropped = self._events.popleft()
        self.size_bytes -= self._sizes.popleft()
        self.oldest = dropped.revision
        return dropped

    def since(self, revision: int) -> Sequence[E] | Compacted:
        """The events after ``revision``, in order. Empty if ``revision`` is the newest or has not been reached."""
        if revision < self.oldest:
            return Compacted(self.oldest)
        most = self.newest - revision
        if most <= 0:
            return ()
        # Most readers ask for the last few events, so start from that end.
        found = list(islice(reversed(self._events), min(most, len(self._events))))
        found.reverse()
        if found[0].revision <= revision:  # some of the revisions belong to other rings
            del found[: bisect_right(found, revision, key=_revision_of)]
        return found

    def first_after(self, revision: int) -> E | None:
        """The oldest retained event after ``revision``."""
        return next((event for event in self._events if event.revision > revision), None)

    @property
    def newest(self) -> int:
        """A revision after which this ring has no event."""
        return self._events[-1].revision if self._events else self.oldest

    def is_ordered(self) -> bool:
        """Whether the revisions rise, starting above ``oldest``."""
        return all(earlier < later for earlier, later in pairwise([self.oldest, *map(_revision_of, self._events)]))

    def copy(self) -> list[E]:
        """All retained events, the oldest first."""
        return list(self._events)
