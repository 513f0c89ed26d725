"""A sorted set of names, for listing by prefix in pages."""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable, Sequence


def common_prefix(first: str, last: str) -> str:
    """The longest prefix of both names, which all names between them have too."""
    # A binary search, because comparing slices is much faster than comparing characters in a loop.
    lengths = range(1, len(first) + 1)
    return first[: bisect_left(lengths, True, key=lambda length: first[:length] != last[:length])]


class SortedNames:
    """Strings in order of code point, which is also the order of their UTF-8 bytes.

    One list is enough: adding to 200,000 names moves at most 1.6 MB of pointers.
    """

    __slots__ = ("_names",)

    def __init__(self, names: Iterable[str] = ()) -> None:
        self._names = sorted(names)

    def add(self, name: str) -> None:
        """Add a name that is not in the set."""
        insort(self._names, name)

    def remove(self, name: str) -> None:
        """Remove a name that is in the set."""
        del self._names[bisect_left(self._names, name)]

    def update(self, added: Sequence[str], removed: Sequence[str]) -> None:
        """Add and remove many names in one pass. ``add`` and ``remove`` would shift the list once per name."""
        names = self._names
        result: list[str] = []
        start = 0
        for name in sorted([*added, *removed]):
            position = bisect_left(names, name, start)
            result += names[start:position]
            if position < len(names) and names[position] == name:
                start = position + 1
            else:
                result.append(name)
                start = position
        names[:start] = result

    def with_prefix(self, prefix: str, after: str = "", most: int | None = None) -> list[str]:
        """Up to ``most`` names that start with ``prefix`` and are greater than ``after``."""
        start, end = self._range(prefix)
        start = max(start, bisect_right(self._names, after))
        return self._names[start : end if most is None else min(end, start + most)]

    def last_with_prefix(self, prefix: str) -> str | None:
        start, end = self._range(prefix)
        return self._names[end - 1] if start < end else None

    def remove_prefix(self, prefix: str) -> list[str]:
        """Remove and return the names that start with ``prefix``."""
        start, end = self._range(prefix)
        removed = self._names[start:end]
        del self._names[start:end]
        return removed

    def _range(self, prefix: str) -> tuple[int, int]:
        start = bisect_left(self._names, prefix)
        return start, bisect_right(self._names, prefix, start, key=lambda name: name[: len(prefix)])
