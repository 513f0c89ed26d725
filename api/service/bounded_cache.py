"""A dictionary with a size limit in bytes."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import TypeVar

K = TypeVar("K")
V = TypeVar("V")

ENTRY_OVERHEAD_BYTES = 300
"""Memory that an entry takes in addition to its payload: key, tuple and its share of the table."""


class BoundedCache(OrderedDict[K, V]):
    """A FIFO cache of at most ``bytes_max`` bytes. Add entries with ``put``.

    It is not an LRU cache: that would cost every lookup a second search, and an early eviction costs only one
    recomputation.
    """

    def __init__(self, bytes_max: int, size_of: Callable[[K, V], int]) -> None:
        super().__init__()
        self._bytes_max = bytes_max
        self._size_of = size_of
        self.size_bytes = 0

    def put(self, key: K, value: V) -> None:
        """Add or replace an entry. An entry that is larger than the whole cache is not stored."""
        if key in self:
            self.size_bytes -= self._size_of(key, self.pop(key))
        size = self._size_of(key, value)
        if size > self._bytes_max:
            return
        self[key] = value
        self.size_bytes += size
        while self.size_bytes > self._bytes_max:
            self.size_bytes -= self._size_of(*self.popitem(last=False))
