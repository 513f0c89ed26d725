"""A dictionary with a size limit in bytes."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import TypeVar

K = TypeVar("K")
V = TypeVar("V")

ENTRY_OVERHEAD_BYTES = 400
"""Memory that an entry takes in addition to its payload: key, tuple and its share of the tables."""


class BoundedCache(OrderedDict[K, V]):
    """A FIFO cache of at most ``bytes_max`` bytes. Add entries with ``put``.

    It is not an LRU cache: that would cost every lookup a second search, and an early eviction costs only one
    recomputation.

    ``size_of`` has to count everything that an entry keeps alive, in its key as well. It is called once for each entry,
    so the total stays right even if a value changes while it is cached.
    """

    def __init__(self, bytes_max: int, size_of: Callable[[K, V], int]) -> None:
        super().__init__()
        self._bytes_max = bytes_max
        self._size_of = size_of
        self._sizes: dict[K, int] = {}
        self.size_bytes = 0

    def put(self, key: K, value: V) -> None:
        """Add or replace an entry. An entry that is larger than the whole cache is not stored."""
        self.discard(key)
        size = self._size_of(key, value)
        if size > self._bytes_max:
            return
        self[key], self._sizes[key] = value, size
        self.size_bytes += size
        while self.size_bytes > self._bytes_max:
            oldest, _ = self.popitem(last=False)
            self.size_bytes -= self._sizes.pop(oldest)

    def discard(self, key: K) -> None:
        """Remove an entry, if it exists."""
        self.pop(key, None)
        self.size_bytes -= self._sizes.pop(key, 0)
