"""Remembers which wall clock time belonged to a time on the lease clock.

Leases store only lease clock times. That clock pauses without a quorum and in an idle cluster, so its offset to the
wall clock grows. With today's offset, a registration or renewal before a pause would be reported too late by the length
of the pause. The state therefore has a mark for each change of the offset. No lease depends on the marks.
"""

from __future__ import annotations

from bisect import bisect_right
from operator import attrgetter
from typing import NamedTuple

from artemis import formats
from artemis.part import Part, Section, SectionReader, State

TOLERANCE_MS = 100
"""A smaller change of the offset gets no mark."""
MARKS_MAX = 128


class Mark(NamedTuple):
    """The two clocks of one log entry."""

    clock_ms: int
    at_ms: int

    @property
    def offset_ms(self) -> int:
        return self.at_ms - self.clock_ms


class WallTimes(Part):
    """The part that holds the marks."""

    name = "wall-times"
    since_format = formats.WALL_TIMES

    def __init__(self, state: State) -> None:
        self._marks: list[Mark] = []
        """The oldest first."""
        self.is_recording = True
        """False for the virtual lease clock of ``artemis.client.testing``, which the wall clock does not follow."""

    def on_clock_advanced(self, state: State) -> None:
        """Note the first entry with a new lease clock time. Later ones with that time may have waited for a quorum."""
        if state.log_format < self.since_format or not (state.at_ms and self.is_recording):
            return
        marks = self._marks
        if marks and abs(state.at_ms - state.clock_ms - marks[-1].offset_ms) < TOLERANCE_MS:
            return
        marks.append(Mark(state.clock_ms, state.at_ms))
        if len(marks) > MARKS_MAX:
            # Forget the shortest pause. The times after it then appear too early by that much, and never too recent.
            offsets = [mark.offset_ms for mark in marks]
            del marks[min(range(1, MARKS_MAX), key=lambda index: abs(offsets[index] - offsets[index - 1]))]

    def at_ms(self, clock_ms: int) -> int | None:
        """The wall clock time at which the lease clock had this value. None if there is no mark yet."""
        return clock_ms + self._offset_ms(clock_ms) if self._marks else None

    def between_ms(self, earlier_ms: int, later_ms: int) -> int:
        """The time on the wall clock between two times on the lease clock."""
        marks = self._marks
        if len(marks) < 2 or earlier_ms >= marks[-1].clock_ms:  # most heartbeats come here
            return later_ms - earlier_ms
        return later_ms + self._offset_ms(later_ms) - earlier_ms - self._offset_ms(earlier_ms)

    def _offset_ms(self, clock_ms: int) -> int:
        index = bisect_right(self._marks, clock_ms, key=attrgetter("clock_ms")) - 1
        return self._marks[max(0, index)].offset_ms

    def earlier_ms(self, at_ms: int, elapsed_ms: int) -> int:
        """The wall clock time that lies ``elapsed_ms`` on the lease clock before the entry with the time ``at_ms``."""
        mark = next((mark for mark in reversed(self._marks) if mark.at_ms <= at_ms), None)
        if mark is None:
            return at_ms - elapsed_ms
        return self.at_ms(at_ms - mark.offset_ms - elapsed_ms) or 0

    def freeze(self, state: State) -> Section:
        return Section([list(self._marks)])

    def restore(self, reader: SectionReader, state: State) -> None:
        self._marks = reader.row(list[Mark])
