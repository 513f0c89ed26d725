"""Converts between the lease clock and the wall clock."""

from __future__ import annotations

from collections.abc import Callable

from artemis.api.service.replicated_registry import ReplicatedRegistry


class WallClock:
    """The wall clock of a node. It dates what people read; no lease depends on it."""

    def __init__(self, node: ReplicatedRegistry, now_ms: Callable[[], int]) -> None:
        self._node = node
        self.now_ms = now_ms

    def offset_ms(self) -> int:
        """Milliseconds to add to a lease clock time to get a wall clock time.

        The lease clock counts from the bootstrap of the cluster, and its latest reading is from about now.
        """
        return self.now_ms() - self._node.registry.clock_ms
