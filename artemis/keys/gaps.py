"""Records where versions of keys are missing, so that a history can say from when it is complete."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from artemis.sorted_names import common_prefix

# Part of the log format.
GAPS_MAX = 2_048
_GROUP_SIZE = 16

_END = "\0"
"""Appended to a key, this makes a prefix that covers no longer key."""


class Moment(NamedTuple):
    """A revision, with the wall clock of its log entry."""

    revision: int
    at_ms: int


BEGINNING = Moment(0, 0)


class Gaps:
    """The last write without a version, by key or prefix.

    Too many gaps are merged into those of common prefixes. A result may therefore be too late, but never too early.
    """

    def __init__(self, rows: Iterable[tuple[str, tuple[int, int]]] = ()) -> None:
        self.by_prefix = dict(rows)
        """Plain tuples, because nearly every write adds one. Read only."""

    def of_key(self, key: str) -> Moment:
        """The moment after which every write of ``key`` has a version."""
        return self.of_prefix(key + _END)

    def of_prefix(self, prefix: str) -> Moment:
        """The moment after which every write of a key that starts with ``prefix`` has a version."""
        found = [gap for name, gap in self.by_prefix.items() if name.startswith(prefix) or prefix.startswith(name)]
        return Moment(*max(found, default=BEGINNING))

    def add_key(self, key: str, gap: tuple[int, int]) -> None:
        self.add_prefix(key + _END, gap)

    def add_prefix(self, prefix: str, gap: tuple[int, int]) -> None:
        if gap > self.by_prefix.get(prefix, BEGINNING):
            self.by_prefix[prefix] = gap

    def compact(self) -> None:
        """Merge the most similar neighbours until at most ``GAPS_MAX`` remain. Unrelated keys are merged last."""
        while len(self.by_prefix) > GAPS_MAX:
            names = sorted(self.by_prefix)
            groups = [names[start : start + _GROUP_SIZE] for start in range(0, len(names), _GROUP_SIZE)]
            candidates = [(common_prefix(group[0], group[-1]), group) for group in groups]
            candidates.sort(key=lambda candidate: len(candidate[0]), reverse=True)
            for prefix, group in candidates[: len(candidates) // 2 + 1]:
                self.add_prefix(prefix, max(map(self.by_prefix.pop, group)))
