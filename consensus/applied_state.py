"""This node's copy of the registry.

Installing a snapshot replaces the ``Registry`` object. Other components therefore hold the ``AppliedState`` and must
not cache its ``registry``.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain, islice

from artemis import snapshot
from artemis.commands import Entry
from artemis.outcomes import Outcome
from artemis.registry import Registry

FREED_PER_ENTRY = 500
"""Records of a replaced registry freed per applied entry: about 1 ms. Freeing all at once would stall the loop."""


class AppliedState:
    """The registry after the last applied entry. Times are monotonic seconds."""

    def __init__(self, registry: Registry, now: float) -> None:
        self.registry = registry
        self.clock_moved_at = now
        """When the lease clock (the replicated time by which leases expire) last changed in this copy."""
        self._replaced: Iterator[object] = iter(())
        """Parts of replaced registries that are still to be freed."""

    def apply(self, index: int, entry: Entry, now: float) -> Sequence[Outcome | None]:
        """Apply one entry. Returns one outcome per proposal; see ``Registry.apply``."""
        clock_ms = self.registry.clock_ms
        outcomes = self.registry.apply(index, entry)
        if self.registry.clock_ms != clock_ms:
            self.clock_moved_at = now
        return outcomes

    def replace(self, registry: Registry, now: float) -> None:
        """Switch to ``registry`` from a snapshot. The old one is freed incrementally by ``free_replaced``."""
        registry.lease_stats = self.registry.lease_stats
        self._replaced = chain(self._replaced, snapshot.free_incrementally(self.registry))
        self.registry = registry
        self.clock_moved_at = now

    def free_replaced(self) -> None:
        """Free ``FREED_PER_ENTRY`` records of replaced registries. Call it once per entry."""
        for _ in islice(self._replaced, FREED_PER_ENTRY):
            pass
