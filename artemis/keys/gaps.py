"""Records where versions of keys are missing, so that a history can say from when it is complete."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from artemis.common.sorted_names import common_prefix

# Part of the log format.
GAPS_MAX = 2_048
_GROUP_SIZE = 16

_END = "\0"
"""Terminator appended to a key, so that as a prefix it matches only that key."""


class Moment(NamedTuple):
    """A revision, with the wall clock of its log entry."""

    revision: int
    at_ms: int


BEGINNING = Moment(0, 0)


class Gaps:
    """For each key or prefix, its *gap*: the latest write whose version is not retained.

    Beyond ``GAPS_MAX``, gaps are merged under common prefixes. A reported gap may therefore be later than the true one,
    but never earlier.
    """

    def __init__(self, rows: Iterable[tuple[str, tuple[int, int]]] = ()) -> None:
        self.by_prefix = dict(rows)
        """Gaps as plain tuples, which are cheaper than ``Moment``: nearly every write adds a gap. Read only."""

    def of_key(self, key: str) -> Moment:
        """The moment after which every write of ``key`` has a version."""
        return self.of_prefix(key + _END)

    def of_prefix(self, prefix: str) -> Moment:
        """The moment after which every write of a key that starts with ``prefix`` has a version."""
        found = [gap for name, gap in self.by_prefix.items() if name.startswith(prefix) or prefix.startswith(name)]
        return Moment(*max(found, default=BEGINNING))

    def of_name(self, key: str) -> Moment:
        """The gap that is recorded for exactly this key, without those of its prefixes."""
        return Moment(*self.by_prefix.get(key + _END, BEGINNING))

    def overlapping(self, prefix: str) -> Iterator[tuple[str, bool, Moment]]:
        """Yield (name, is_key, moment) for each gap that may affect a key under ``prefix``."""
        for name, gap in self.by_prefix.items():
            if name.startswith(prefix) or prefix.startswith(name):
                yield name.removesuffix(_END), name.endswith(_END), Moment(*gap)

    def add_key(self, key: str, gap: tuple[int, int]) -> None:
        name = key + _END  # add_prefix, inlined because nearly every write comes through here
        if gap > self.by_prefix.get(name, BEGINNING):
            self.by_prefix[name] = gap

    def add_prefix(self, prefix: str, gap: tuple[int, int]) -> None:
        if gap > self.by_prefix.get(prefix, BEGINNING):
            self.by_prefix[prefix] = gap

    def compact(self, *, spare_recent: bool) -> None:
        """Merge the most similar neighbours until at most ``GAPS_MAX`` remain. Unrelated keys are merged last.

        ``spare_recent``: merge only the older half of the gaps. A merged gap takes the latest revision of its group, so
        merging a busy key would make the history of its neighbours look incomplete until now.
        """
        while len(self.by_prefix) > GAPS_MAX:
            names = sorted(self.by_prefix)
            if spare_recent:
                names = sorted(sorted(names, key=self.by_prefix.__getitem__)[: len(names) // 2])
            groups = [names[start : start + _GROUP_SIZE] for start in range(0, len(names), _GROUP_SIZE)]
            candidates = [(common_prefix(group[0], group[-1]), group) for group in groups]
            candidates.sort(key=lambda candidate: len(candidate[0]), reverse=True)
            for prefix, group in candidates[: len(candidates) // 2 + 1]:
                self.add_prefix(prefix, max(map(self.by_prefix.pop, group)))


class GapIndex:
    """Tests with one binary search whether a key has a gap after a revision. ``Gaps.of_key`` scans all gaps instead."""

    def __init__(self, gaps: Iterable[Gaps], revision: int) -> None:
        self._prefixes: list[str] = []
        """Sorted, and no prefix starts with another. So only the prefix that sorts just before a key can match the
        key."""
        for name in sorted([name for each in gaps for name, gap in each.by_prefix.items() if gap[0] > revision]):
            if not (self._prefixes and name.startswith(self._prefixes[-1])):
                self._prefixes.append(name)

    def covers(self, key: str) -> bool:
        position = bisect_right(self._prefixes, key + _END)
        return position > 0 and (key + _END).startswith(self._prefixes[position - 1])
