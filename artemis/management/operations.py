"""Operations: the reasons why instances, servers, zones and groups are out of traffic."""

from __future__ import annotations

from collections.abc import Iterable

from artemis.management.model import Operation, Operations, Target
from artemis.management.table import Table


class OperationTable(Table[Target, Operations]):
    """Operations by target in canonical form. A target without operations has no row."""

    def __init__(self, rows: Iterable[tuple[Target, Operations]] = ()) -> None:
        super().__init__(rows)
        self.next_end_ms: int | None = None
        """The earliest time on the lease clock at which an operation ends by itself. Read only."""
        self._find_next_end()

    def begin(self, target: Target, operation: Operation) -> None:
        """Add an operation. One with the same name is replaced. ``target``: as the client spelled it."""
        key = target.canonical
        held = self.get(key) or Operations(target, ())
        timed = operation.until_ms is not None or _timed(held)
        if any(each.name == operation.name for each in held.operations):
            operations = tuple(operation if each.name == operation.name else each for each in held.operations)
        else:
            operations = (*held.operations, operation)
        self.put(key, Operations(held.target, operations))
        if timed:
            self._find_next_end()

    def end(self, target: Target, name: str | None) -> None:
        """Remove an operation, if it exists. None: all of the target."""
        key = target.canonical
        held = self.get(key)
        if held is None:
            return
        left = tuple(operation for operation in held.operations if name not in (None, operation.name))
        if left:
            self.put(key, Operations(held.target, left))
        else:
            self.drop(key)
        if _timed(held):
            self._find_next_end()

    def due(self, clock_ms: int) -> list[tuple[Target, Operation]]:
        """The operations whose time is up at lease time ``clock_ms``."""
        if self.next_end_ms is None or clock_ms < self.next_end_ms:
            return []
        return [
            (held.target, operation)
            for held in self.values()
            for operation in held.operations
            if operation.until_ms is not None and operation.until_ms <= clock_ms
        ]

    def _find_next_end(self) -> None:
        ends = [each.until_ms for held in self.values() for each in held.operations if each.until_ms is not None]
        self.next_end_ms = min(ends, default=None)


def _timed(held: Operations) -> bool:
    """Whether an operation ends by itself."""
    return any(operation.until_ms is not None for operation in held.operations)
