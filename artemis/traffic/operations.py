"""Operations: the named reasons for which instances, servers, zones and groups are drained (pulled out)."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Iterable

from msgspec.structs import astuple

from artemis.catalog.copies import add_count
from artemis.model import canonical
from artemis.traffic.model import Operations, Target, TrafficOperation
from artemis.traffic.table import Table

ENDS_MAX = 20
"""Maximum number of targets whose operations expire per log entry. Part of the log format since format 5."""


def is_selected(operation: TrafficOperation, name: str | None, owner: str | None) -> bool:
    """Whether ``operation`` is the pull-out by ``owner`` or, without one, has this name. No name matches all."""
    return name in (None, operation.name) if owner is None else operation.is_pull_out_by(owner)


class OperationTable(Table[Target, Operations]):
    """Operations by target in canonical form. A target without operations has no row."""

    def __init__(self) -> None:
        super().__init__()
        self._ends: list[tuple[int, tuple[str, ...], Target]] = []
        """The earliest expiry of each target that has one, sorted."""
        self.regions = Counter[str]()
        """Number of targets in each canonical region. Read only."""

    @property
    def next_end_ms(self) -> int | None:
        """The earliest time on the lease clock at which an operation expires."""
        return self._ends[0][0] if self._ends else None

    def begin(self, target: Target, operation: TrafficOperation, owner: str | None) -> None:
        """Add an operation, in place of those that ``end`` would remove. ``target``: as the client spelled it."""
        key = target.canonical
        row = self.get(key) or Operations(target, ())
        replaced = [is_selected(each, operation.name, owner) for each in row.operations]
        operations = [each for each, is_replaced in zip(row.operations, replaced, strict=True) if not is_replaced]
        operations.insert(replaced.index(True) if any(replaced) else len(operations), operation)
        self.put(key, Operations(row.target, tuple(operations)))

    def end(self, target: Target, name: str | None, owner: str | None) -> None:
        """Remove the operations of a target that ``is_selected`` accepts."""
        key = target.canonical
        row = self.get(key)
        if row is None:
            return
        left = tuple(operation for operation in row.operations if not is_selected(operation, name, owner))
        if left:
            self.put(key, Operations(row.target, left))
        else:
            self.drop(key)

    def due(self, clock_ms: int, most: int | None) -> list[tuple[Target, TrafficOperation]]:
        """The operations that have expired at ``clock_ms`` on the lease clock.

        If ``most`` is given, only that many targets are examined, the earliest expiry first.
        """
        return [
            (row.target, operation)
            for row in self._rows_to_check(most)
            for operation in row.operations
            if operation.until_ms is not None and operation.until_ms <= clock_ms
        ]

    def _rows_to_check(self, most: int | None) -> Iterable[Operations]:
        if most is None:
            return self.values()
        return [self[key] for _, _, key in self._ends[:most]]

    def _count(self, key: Target, row: Operations | None, sign: int) -> None:
        super()._count(key, row, sign)
        if row is not None:
            add_count(self.regions, canonical(row.target.region_id), sign)
        if row is not None and (ends := [each.until_ms for each in row.operations if each.until_ms is not None]):
            if sign > 0:
                insort(self._ends, (min(ends), astuple(key), key))
            else:
                del self._ends[bisect_left(self._ends, (min(ends), astuple(key)))]
