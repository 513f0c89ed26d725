"""Reconstructs keys as they were at an earlier revision.

A *version* records the entry that one write replaced in one key. It proves the key's content from the replaced entry's
revision until that write, even if other versions were dropped. A *gap* records that a version of a key, or of some key
under a prefix, was not retained.

If a key has no gap after the requested revision, two more conclusions are safe. The key did not exist then if its next
write created it, or if it has neither a later version nor a current entry. And the key's next known entry has the right
content even if it was written later, because only identical puts (which changed nothing) can be missing in between.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property
from typing import Literal

from artemis.keys.gaps import GapIndex
from artemis.keys.model import KeyEntry
from artemis.keys.version_table import Version, VersionTable, Withheld

Unknown = Literal[Withheld, "dropped"]
"""Why the content of a key at a revision is unknown."""


class PastKeys:
    """The keys at one revision. It caches the gaps, so it must not outlive the operation that has created it."""

    def __init__(self, current: Mapping[str, KeyEntry], table: VersionTable, revision: int) -> None:
        self._current = current
        self._table = table
        self.revision = revision

    @cached_property
    def _gaps(self) -> GapIndex:
        return GapIndex([self._table.gaps, self._table.session_gaps], self.revision)

    def find(self, key: str) -> tuple[KeyEntry | Unknown | None, Version | None]:
        """Return an entry with the key's content at the revision, and the version that stores the value, if any.

        Instead of an entry, the first element is None if the key did not exist, or the reason why its content is
        unknown. The entry may come from a later write with the same content; the method ``entry`` corrects for that.
        """
        revision = self.revision
        for version in self._table.by_key.get(key, ()):
            if version.revision <= revision:
                if version.revision == revision and version.written_bytes is None:
                    return None, None
                continue
            entry = version.replaced
            valid_from = version.revision - 1 if entry is None else entry.revision
            if valid_from > revision and self._gaps.covers(key):
                return "dropped", None
            if version.withheld is not None:
                return version.withheld, None
            if not version.value_at:
                return entry, None if entry is None else version
            revision = version.value_at
        entry = self._current.get(key)
        if (entry is None or entry.revision > revision) and self._gaps.covers(key):
            return "dropped", None
        return entry, None

    def entry(self, key: str) -> KeyEntry | Unknown | None:
        """The entry that a key had, or None if it did not exist.

        If the versions of identical puts were dropped, the entry may carry the revision of an earlier put of the same
        content.
        """
        content, _ = self.find(key)
        if not isinstance(content, KeyEntry):
            return content
        versions = self._table.by_key.get(key, ())
        entry = next((each.replaced for each in versions if each.revision > self.revision), None) or content
        revision = entry.revision
        if revision > self.revision:
            earlier = [each.revision for each in versions if each.revision <= self.revision]
            gaps = self._table.gaps.of_key(key), self._table.session_gaps.of_key(key)
            revision = max(entry.create_revision, max(gaps).revision, *earlier)
        return entry.with_value(content.value, revision)


def same_content(first: KeyEntry | None, second: KeyEntry | None) -> bool:
    """Whether two entries have the same value and flags, or are both absent."""
    if first is None or second is None:
        return first is second
    return first.flags == second.flags and first.value == second.value
