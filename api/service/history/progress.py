"""How far a database has followed the log, and which periods it has missed. It is stored as one JSON array."""

from __future__ import annotations

from msgspec import Struct
from msgspec.structs import replace

from artemis.api.service.history.model import Gap, LeaderEvent, Mark

GAPS_MAX = 50
"""Older gaps are merged into one."""


class Progress(Struct, array_like=True):
    """What the recorder needs to continue after a restart. A file of 0.8.0 lacks the fields after ``leader``."""

    cluster_id: str = ""
    mark: Mark | None = None
    """None until the first import is complete."""
    started_ms: int = 0
    """When recording began."""
    uptime_s: int = 0
    """For how long the database has been open in all."""
    gaps: tuple[Gap, ...] = ()
    """The oldest first."""
    leader: LeaderEvent | None = None
    sweep_index: int = 0
    """The log entry of the oldest action whose effects were not complete at ``mark``. 0 if there was none."""

    @property
    def skipped_index(self) -> int:
        """The last log entry that a restarted member need not look at."""
        if self.mark is None:
            return 0
        return self.sweep_index - 1 if self.sweep_index else self.mark.index

    def add_gap(self, gap: Gap) -> None:
        gaps = [*self.gaps, gap]
        if len(gaps) > GAPS_MAX:
            first, second = gaps[:2]
            imported_since_ms = max(first.imported_since_ms, second.imported_since_ms)
            gaps[:2] = [replace(second, since_ms=first.since_ms, imported_since_ms=imported_since_ms)]
        self.gaps = tuple(gaps)

    def resume_at(self, at_ms: int) -> None:
        """Note the time of the first entry after an import. It precedes the import, if the entry is replayed."""
        self.started_ms = min(self.started_ms, at_ms)
        if self.gaps and (last := self.gaps[-1]).since_ms <= at_ms < last.until_ms:
            self.gaps = (*self.gaps[:-1], replace(last, until_ms=at_ms))
