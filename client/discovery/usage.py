"""Who needs a followed service, so that a full cache can evict one that only adapters have called."""

from __future__ import annotations

from itertools import count

_ticks = count()


class ServiceUsage:
    """The users of one cached service. Calls update it without the client's lock."""

    def __init__(self) -> None:
        self.follow_count = 0
        """The calls of ``follow`` in progress, and those whose view no adapter has taken over. Needs the lock."""
        self.calls: set[int] = set()
        """Ids of the calls in flight, including those between two attempts."""
        self.last_use = next(_ticks)
        self.is_evicted = False

    def note_use(self) -> None:
        self.last_use = next(_ticks)

    @property
    def is_evictable(self) -> bool:
        return not self.follow_count and not self.calls
