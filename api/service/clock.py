"""Converts between the lease clock and the wall clock.

The lease clock is the replicated time on which leases expire. It advances only with log entries.
"""

from __future__ import annotations

from collections.abc import Callable

from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.changes import Change


def time_of(change: Change, offset_ms: int) -> int:
    """The wall clock time of a change. Entries before log format 4 have only a lease clock time."""
    return change.at_ms or change.clock_ms + offset_ms


class WallClock:
    """The wall clock of a node. It is used for displayed timestamps; no lease depends on it."""

    def __init__(self, node: ReplicatedRegistry, now_ms: Callable[[], int]) -> None:
        self._node = node
        self.now_ms = now_ms

    def past_ms(self, clock_ms: int) -> int:
        """The wall clock time of a past lease clock time, such as that of a renewal. Later pauses do not move it."""
        at_ms = self._node.registry.wall_times.at_ms(clock_ms)
        return clock_ms + self.offset_ms() if at_ms is None else at_ms

    def offset_ms(self) -> int:
        """Milliseconds to add to a present or future lease clock time to get a wall clock time.

        The leader stamps each log entry with both clocks. Using the stamps of the last applied entry gives the same
        offset on every node, and keeps it constant until the next entry.
        """
        registry = self._node.registry
        if not registry.at_ms:  # snapshots and entries of the oldest format have no wall clock time
            return self.now_ms() - registry.clock_ms
        return registry.at_ms - registry.clock_ms
