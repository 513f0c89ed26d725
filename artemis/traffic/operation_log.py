"""The operation log: who changed what on the management plane, when and why. Bounded in rows and bytes."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping

import msgspec

from artemis.traffic.model import Author, LogBounds, LogKind, LogRow, Subject

ROW_OVERHEAD_BYTES = 200
"""Size that each row counts in addition to its encoded fields."""

_encoder = msgspec.msgpack.Encoder()


class LogState(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The log without its rows, for snapshots."""

    bounds: LogBounds = LogBounds()
    next_ids: Mapping[LogKind, int] = {}
    complete_since_ms: int = 0


class OperationLog:
    """Rows in the order in which they were written. The oldest are dropped first."""

    __slots__ = ("_bytes", "_next_ids", "_rows", "_sizes", "bounds", "complete_since_ms", "on_written")

    def __init__(self, state: LogState | None = None) -> None:
        state = LogState() if state is None else state
        self.bounds = state.bounds
        """Read only."""
        self._next_ids = dict(state.next_ids)
        self._rows: deque[LogRow] = deque()
        self._sizes: deque[int] = deque()
        self._bytes = 0
        self.complete_since_ms = state.complete_since_ms
        """Wall clock of the newest row that was dropped, in milliseconds since 1970. 0: none was dropped. Read only."""
        self.on_written: Callable[[int, LogRow], None] | None = None
        """Called with the number and the content of each new row, for ``State.observer``."""

    def __len__(self) -> int:
        return len(self._rows)

    @property
    def size_bytes(self) -> int:
        """Size of all rows, as it counts towards the bound."""
        return self._bytes

    @property
    def dropped_count(self) -> int:
        """Number of rows that were dropped.

        This count plus a row's index in ``rows()`` is a position that stays the same when older rows are dropped.
        """
        return self.written_count - len(self._rows)

    @property
    def written_count(self) -> int:
        """Number of rows that were ever written."""
        return sum(self._next_ids.values()) - len(self._next_ids)

    def write(self, subject: Subject, operation: str, by: Author, *, complete: bool | None = None) -> None:
        """Add a row with the next id of its kind."""
        row = LogRow(0, subject, operation, by, complete)
        number = self._next_ids.get(row.kind, 1)
        self._next_ids[row.kind] = number + 1
        row = msgspec.structs.replace(row, id=number)
        self.append(row)
        if self.on_written is not None:
            self.on_written(self.written_count - 1, row)

    def set_bounds(self, bounds: LogBounds) -> None:
        """Change the bounds, and drop the rows that no longer fit."""
        self.bounds = bounds
        self._trim()

    def state(self) -> LogState:
        """The bounds and counters of the log, for a snapshot."""
        return LogState(self.bounds, dict(sorted(self._next_ids.items())), self.complete_since_ms)

    def rows(self) -> list[LogRow]:
        """A copy of all rows, the oldest first."""
        return list(self._rows)

    def append(self, row: LogRow) -> None:
        """Add a row that already has its id."""
        size = len(_encoder.encode(row)) + ROW_OVERHEAD_BYTES
        self._rows.append(row)
        self._sizes.append(size)
        self._bytes += size
        self._trim()

    def _trim(self) -> None:
        while self._rows and (len(self._rows) > self.bounds.rows or self._bytes > self.bounds.bytes):
            self._bytes -= self._sizes.popleft()
            self.complete_since_ms = max(self.complete_since_ms, self._rows.popleft().by.at_ms)
