"""Sort orders for the paginated lists of services, instances and machines.

A sorted list puts one sort key in front of each row's cursor. The ids that follow break ties, so paging returns each
row once, as long as its sort key does not change.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from operator import itemgetter
from typing import NamedTuple, TypeVar

from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, Slicer, chunks, weight
from artemis.model import canonical

Cursor = tuple[str, ...]
"""The position of a row in a list: its sort key, if the list is sorted by a column, and its canonical ids."""
T = TypeVar("T")

KEY_CHARACTERS_MAX = 99
"""Only the beginning of a value is compared, which bounds the size of a cursor."""
_NUMBER = re.compile(r"0*([0-9]+)")


class Sort(NamedTuple):
    """A column to sort by, and the direction."""

    column: str
    descending: bool = False

    def key(self, value: str | int | None) -> str:
        """The sort key of a value. Numbers inside text compare by value (2.9 < 2.10), and empty values come last."""
        if value in (None, ""):
            return "0" if self.descending else "2"
        text = canonical(str(value)[:KEY_CHARACTERS_MAX])
        return "1" + _NUMBER.sub(lambda number: f"{len(number[1]):02}{number[1]}", text)


def health_rank(up: int, expected: int, registered: int, warning: int) -> str:
    """A sort value that puts the least healthy row first: by ``up / expected``, then by ``up / registered``.

    ``expected`` excludes pulled-out (drained) instances; if it is 0, ``registered`` is used. In a tie, the row with
    more instances that have a ``warning`` comes first.
    """
    if not registered:
        return ""
    shares = (up, expected or registered), (up, registered), (up - warning, registered)
    return " ".join(str(1_000_000 * part // whole) for part, whole in shares)


async def first_rows(
    groups: Iterable[Sequence[T]],
    cursor_of: Callable[[T], Cursor | None],
    after: Cursor,
    count: int,
    *,
    descending: bool,
) -> list[tuple[Cursor, T]]:
    """The first ``count`` rows that follow ``after``, with their cursors. Rows without a cursor are skipped.

    Visits every row, but keeps only ``count`` of them and yields to the event loop between batches.
    """
    best: list[tuple[Cursor, T]] = []
    slicer = Slicer(MEDIUM_BATCH_SIZE)

    def precedes(first: Cursor, second: Cursor) -> bool:
        return first > second if descending else first < second

    for rows in groups:
        for chunk in chunks(rows, MEDIUM_BATCH_SIZE):
            for row in chunk:
                at = cursor_of(row)
                if at is not None and (not after or precedes(after, at)):
                    best.append((at, row))
            if len(best) > 2 * count:
                best = sorted(best, key=itemgetter(0), reverse=descending)[:count]
            await slicer.spend(sum(map(weight, chunk)))
    return sorted(best, key=itemgetter(0), reverse=descending)[:count]
