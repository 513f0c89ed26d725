"""Counters that all processes of a node read without a system call.

The memory has one row for each process, and only that process writes to it, so there are no locks. A row holds a table
for each ``Usage``: the total, and the amounts of clients by their hash. Two clients with the same hash share a slot.
"""

from __future__ import annotations

import mmap
import os

from artemis.api.load.processes import Usage
from artemis.api.node.workers.anonymous_file import create_anonymous_file

TABLES_MAX = 64
TABLE_CELLS = 65_536
ROW_CELLS = TABLES_MAX * TABLE_CELLS
ROW_BYTES = 8 * ROW_CELLS
"""The virtual size of a row. Only the pages in use take memory, at most 512 KiB for each table."""

# The first table of a row holds these cells instead of clients.
SEQUENCE = 0
"""In row 0, which belongs to the consensus process: how many times state or settings have changed."""
ALIVE_MS = 1
"""In row 0: when the consensus process last ran, on ``request_age.CLOCK``."""
BACKLOG_EMPTY_MS = 2
"""In row 0: when the accept backlog was last seen empty, on ``request_age.CLOCK``."""
AUDIT_IS_FULL = 3
"""In row 0: 1 while changes must be refused because they could not be audited."""
REACHED_TICK = 4
"""In the row of a worker: the number of the last periodic status message (``Tick``) that the worker has processed."""


class SharedMemory:
    """The mapping of one process, which writes to ``row``."""

    def __init__(self, file: int, row: int) -> None:
        self.file = file
        self._memory = mmap.mmap(file, 0)
        self.cells = memoryview(self._memory).cast("q")
        self.own = self.row(row)
        self._usages: dict[str, Usage] = {}

    @classmethod
    def create(cls, workers: int) -> SharedMemory:
        file = create_anonymous_file("artemis-limits")
        os.ftruncate(file, (1 + workers) * ROW_BYTES)
        return cls(file, 0)

    def row(self, row: int) -> memoryview:
        return self.cells[row * ROW_CELLS : (row + 1) * ROW_CELLS]

    def clear(self, row: int) -> None:
        """Zero the row of a process that has exited, so that its usage no longer counts towards the limits."""
        start = row * ROW_BYTES
        try:
            self._memory.madvise(mmap.MADV_REMOVE, start, ROW_BYTES)
        except OSError:
            # The file system cannot punch holes, so write zeros. Skip pages that are zero already, because writing
            # would allocate them.
            zeros = bytes(mmap.PAGESIZE)
            for page in range(start, start + ROW_BYTES, mmap.PAGESIZE):
                if self._memory[page : page + mmap.PAGESIZE] != zeros:
                    self._memory[page : page + mmap.PAGESIZE] = zeros

    def usage(self, name: str) -> Usage:
        """Return the shared counter ``name``.

        Tables are assigned in order of first use. All processes build the same application, so they agree on the order.
        """
        if name not in self._usages:
            table = len(self._usages) + 1
            assert table < TABLES_MAX
            self._usages[name] = _SharedUsage(self, table * TABLE_CELLS)
        return self._usages[name]


class _SharedUsage(Usage):
    def __init__(self, memory: SharedMemory, start: int) -> None:
        super().__init__()
        self._cells, self._own, self._start = memory.cells, memory.own, start

    def total(self) -> int:
        return sum(self._cells[self._start :: ROW_CELLS])

    def of(self, client: bytes | None) -> int:
        return sum(self._cells[self._slot(client) :: ROW_CELLS])

    def add(self, client: bytes | None, amount: int) -> None:
        super().add(client, amount)
        self._own[self._start] += amount
        self._own[self._slot(client)] += amount

    def _slot(self, client: bytes | None) -> int:
        # The workers of a node share a random PYTHONHASHSEED, so a client cannot choose whose slot it shares.
        return self._start + (1 if client is None else 2 + hash(client) % (TABLE_CELLS - 2))
