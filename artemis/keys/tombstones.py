"""Remembers where keys were deleted, so that the last change below a prefix is known."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from zlib import crc32

import msgspec

from artemis.common.sorted_names import SortedNames

TOMBSTONES_MAX = 5_000
"""Part of the log format."""


class KeyTombstone(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    name: str
    revision: int
    """The last deletion of the key or the prefix with this name."""
    prefix_revision: int
    """The last deletion that may have removed any key that starts with the name, or 0."""

    def checksum(self) -> int:
        return crc32(msgspec.msgpack.encode(self))


class KeyTombstones:
    """The most recent deletions.

    When the table is full, the oldest tombstone is merged into that of its top directory, and eventually into that of
    the empty prefix. So ``last_deletion`` may be too high, but is never too low and never decreases: no watcher misses
    a deletion.
    """

    def __init__(self, tombstones: Iterable[KeyTombstone] = ()) -> None:
        self.by_name = OrderedDict((each.name, each) for each in tombstones)
        """The oldest first. Read only."""
        self._names = SortedNames(self.by_name)
        self.checksum = sum(each.checksum() for each in self.by_name.values())

    def last_deletion(self, prefix: str) -> int:
        """A revision after which no key that starts with ``prefix`` was deleted."""
        above = filter(None, [self.by_name.get(prefix[:length]) for length in range(len(prefix) + 1)])
        below = [self.by_name[name].revision for name in self._names.with_prefix(prefix)]
        return max([0, *below, *(each.prefix_revision for each in above)])

    def add(self, name: str, revision: int, *, is_prefix: bool = False) -> None:
        self._merge(name, revision, revision if is_prefix else 0)
        while len(self.by_name) > TOMBSTONES_MAX:
            _, oldest = self.by_name.popitem(last=False)
            self._names.remove(oldest.name)
            self.checksum -= oldest.checksum()
            directory = oldest.name[: oldest.name.find("/") + 1]
            self._merge("" if directory == oldest.name else directory, oldest.revision, oldest.revision)

    def _merge(self, name: str, revision: int, prefix_revision: int) -> None:
        if (former := self.by_name.pop(name, None)) is None:
            self._names.add(name)
        else:
            self.checksum -= former.checksum()
            revision, prefix_revision = max(revision, former.revision), max(prefix_revision, former.prefix_revision)
        merged = self.by_name[name] = KeyTombstone(name, revision, prefix_revision)
        self.checksum += merged.checksum()
