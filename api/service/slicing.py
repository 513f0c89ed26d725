"""Splits long work into slices, so that no request blocks the event loop.

Work is counted, not timed, which keeps simulated runs deterministic. The unit is one row of ordinary size (``weight``).
The batch size says how many units fit into a slice of a few milliseconds. Other work runs between slices, so the rows
must be a copy or a frozen view. Between slices, a read is aborted if it has timed out or its client has left
(``work.py``).
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import TypeVar

from artemis.api.service.work import pause
from artemis.changes import InstanceChange
from artemis.model import Record

LIGHT_BATCH_SIZE = 2_000
"""For rows that take about 2 µs each: decoding, comparing, re-encoding a stored instance."""
MEDIUM_BATCH_SIZE = 500
"""For rows that take about 10 µs each: building a dictionary and encoding it."""
HEAVY_BATCH_SIZE = 100
"""For rows that take about 40 µs each: translating an instance for another system, fuzzy matching."""

BATCH_BYTES = 256 * 1024
"""The encoded size at which a batch ends, for rows whose encoding can be much larger than their weight suggests."""

JOINED_BYTES_MAX = 8 * 1024 * 1024
"""Larger results are joined in a thread, because fresh memory costs up to 3 ms per megabyte in page faults."""

INSTANCE_BYTES = 256
"""Size of an ordinary instance. One with 5,000 metadata entries costs as much as hundreds."""

T = TypeVar("T")


def weight(row: object) -> int:
    """The work that a row causes, in units of one ordinary row."""
    if not isinstance(row, (Record, InstanceChange)):
        return 1
    foreign = row.foreign
    return 1 + (len(row.encoded) if foreign is None else len(row.encoded) + len(foreign.data)) // INSTANCE_BYTES


def total_weight(records: Sequence[Record]) -> int:
    """The sum of the weights of ``records``.

    Only the first ``LIGHT_BATCH_SIZE + 1`` records count, because they already exceed any slice.
    """
    return sum(map(weight, records[: LIGHT_BATCH_SIZE + 1]))


def chunks(rows: Sequence[T], batch_size: int) -> Iterator[Sequence[T]]:
    """Split ``rows`` into chunks, each of which ends as soon as its weight reaches ``batch_size``."""
    start = work = 0
    for position, row in enumerate(rows):
        if work >= batch_size:
            yield rows[start:position]
            start, work = position, 0
        work += weight(row)
    if rows:
        yield rows[start:]


async def slices(rows: Sequence[T], batch_size: int = LIGHT_BATCH_SIZE) -> AsyncIterator[Sequence[T]]:
    """Iterate over the ``chunks`` of ``rows``, yielding to the event loop between them."""
    for number, chunk in enumerate(chunks(rows, batch_size)):
        if number:
            await pause()
        yield chunk


async def joined(pieces: Sequence[bytes]) -> bytes:
    """Join ``pieces`` without blocking the event loop. CPython releases the GIL while it joins large ``bytes``."""
    if sum(map(len, pieces)) <= JOINED_BYTES_MAX:
        return b"".join(pieces)
    return await asyncio.to_thread(b"".join, pieces)


class SlowlyFreedList(list[T]):
    """A list whose rows are freed in slices when it is dropped. Freeing 100,000 decoded instances takes over 100 ms."""

    def __del__(self) -> None:
        if len(self) > LIGHT_BATCH_SIZE:
            with contextlib.suppress(RuntimeError):  # there is no event loop to block
                asyncio.get_running_loop().call_soon(_free, self[:])


def _free(rows: list[T]) -> None:
    del rows[-LIGHT_BATCH_SIZE:]
    if rows:
        asyncio.get_running_loop().call_soon(_free, rows)


class Slicer:
    """Counts the work of a loop that ``slices`` does not fit: nested, lazy, or with an early exit."""

    def __init__(self, batch_size: int = LIGHT_BATCH_SIZE) -> None:
        self._batch_size = batch_size
        self._work = 0

    async def spend(self, work: int = 1) -> bool:
        """Add ``work`` to the current slice. If that fills it, yield to the event loop and return True."""
        self._work += work
        if self._work < self._batch_size:
            return False
        self._work = 0
        await pause()
        return True
