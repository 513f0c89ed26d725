"""A dictionary with a size limit in bytes."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from sys import getsizeof
from typing import TypeVar

from msgspec import Struct
from msgspec.structs import astuple

K = TypeVar("K")
V = TypeVar("V")

ENTRY_OVERHEAD_BYTES = 400
"""Memory that an entry takes in addition to its payload: key, tuple and its share of the tables."""
OFFERS_PER_ADMISSION = 8
"""A full cache accepts one of this many entries that ``offer`` proposes."""


def deep_size(value: object) -> int:
    """The size of ``value`` in bytes, including the contents of nested tuples, frozensets and structs."""
    size, pending = 0, [value]
    while pending:
        each = pending.pop()
        size += getsizeof(each)
        if isinstance(each, (tuple, frozenset)):
            pending += each
        elif isinstance(each, Struct):
            pending += astuple(each)
    return size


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
        self._declined = 0
        self.size_bytes = 0

    def put(self, key: K, value: V) -> None:
        """Add or replace an entry. An entry that is larger than the whole cache is not stored."""
        self.discard(key)
        size = self._size_of(key, value)
        if size > self._bytes_max:
            return
        self[key], self._sizes[key] = value, size
        self.size_bytes += size
        if self.size_bytes > self._bytes_max:
            self.resize(self._bytes_max)

    def offer(self, key: K, value: V) -> None:
        """Like ``put``, but usually decline a new entry that would evict another one.

        This is for entries that are read in cycles, such as the parts of a list. With ``put``, a cycle that exceeds the
        cache by a single entry evicts each entry before it is read again. With ``offer``, most of those that fit stay.
        """
        if key not in self and self.size_bytes + self._size_of(key, value) > self._bytes_max:
            self._declined = (self._declined + 1) % OFFERS_PER_ADMISSION
            if self._declined:
                return
        self.put(key, value)

    def resize(self, bytes_max: int) -> None:
        """Set the size limit, and evict the entries that exceed it."""
        self._bytes_max = bytes_max
        while self.size_bytes > bytes_max:
            oldest, _ = self.popitem(last=False)
            self.size_bytes -= self._sizes.pop(oldest)

    def discard(self, key: K) -> None:
        """Remove an entry, if it exists."""
        self.pop(key, None)
        self.size_bytes -= self._sizes.pop(key, 0)
