"""Keeps the history's database within its age and its size. Runs in the writer's thread.

Every deletion raises a low *watermark*: the time from which a subject, or the whole history, is complete. Each
transaction deletes a limited number of rows, which bounds the write-ahead log.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from artemis.api.service.history.disk import PAGE_BYTES, DiskBudget
from artemis.api.service.history.errors import StoreDamaged
from artemis.api.service.history.model import Flag
from artemis.api.service.history.outages.table import OutageTable
from artemis.api.service.history.schema import HOUR_S, IS_LARGE_SUBJECT, MINUTE_S

if TYPE_CHECKING:
    from sqlite3 import Connection

RETENTION_HOURS = 30 * 24
BUCKET_HOURS = {MINUTE_S: 25, HOUR_S: RETENTION_HOURS}
"""How long the buckets of each width are retained."""
BUCKET_BYTES = 24
"""The approximate size of a bucket. Buckets may use a quarter of the database."""
NEWEST_PROTECTED = 100
"""The minor events among this many newest of a subject are not evicted before its older ones."""

_POSITION = "subject, at, source, number"


class _Size(NamedTuple):
    file_bytes: int
    used_bytes: int
    buckets: int


class Retention:
    """Deletes old rows of one connection."""

    def __init__(
        self, connection: Connection, budget: DiskBudget, outages: OutageTable, before_transaction: Callable[[], None]
    ) -> None:
        """``before_transaction`` may change the budget's allowance, or end the eviction with an exception."""
        self._connection = connection
        self._budget = budget
        self._before_transaction = before_transaction
        self._outages = outages

    @property
    def _rows_max(self) -> int:
        return self._budget.allowance.rows_max

    def expire(self, now_ms: int, clock: int) -> None:
        """Delete what is too old both by the wall clock and by the database's own ``clock``."""
        condition = "at < ? AND clock < ?", (now_ms - RETENTION_HOURS * HOUR_S * 1000, clock - RETENTION_HOURS)
        if clock > RETENTION_HOURS:
            while self._delete_oldest(*condition):
                pass
            self._outages.expire(*condition[1])
        for width, hours in BUCKET_HOURS.items():
            if clock > hours:
                self._delete_buckets(width, now_ms // 1000 - hours * HOUR_S - width, clock - hours)
        self._forget_empty_subjects()

    def fit(self) -> None:
        """Evict until the database fits into its allowance. Each step gives the pages that it has freed back."""
        while True:
            size, allowance = self._size(), self._budget.allowance
            # Free pages are reused, so a file that is only one transaction too large is left as it is.
            excess_bytes = size.file_bytes - allowance.pages_bytes
            if min(excess_bytes, size.file_bytes - size.used_bytes) > allowance.rows_max * PAGE_BYTES:
                if not self._release_pages(size):
                    return
            elif size.buckets * BUCKET_BYTES > allowance.pages_bytes // 4:
                self._evict_buckets()
            elif size.used_bytes <= allowance.pages_bytes or not self._evict():
                return

    def _evict(self) -> bool:
        return self._outages.fit() or self._evict_from_largest() or self._evict_oldest()

    def _size(self) -> _Size:
        ((pages, free_pages, buckets),) = self._connection.execute(
            "SELECT page_count, freelist_count, (SELECT value FROM meta WHERE name = 'level_count')"
            " FROM pragma_page_count, pragma_freelist_count"
        )
        # SQLite notices this only when it next needs a page. Until then, ``fit`` would evict every row.
        if not 0 <= free_pages < pages:
            raise StoreDamaged(f"its file was damaged ({free_pages} of {pages} pages are free)")
        return _Size(pages * PAGE_BYTES, (pages - free_pages) * PAGE_BYTES, buckets or 0)

    def _release_pages(self, before: _Size) -> bool:
        """Give some free pages back to the file system. Returns whether the file has shrunk."""
        self._before_transaction()
        self._connection.executescript(f"PRAGMA incremental_vacuum({self._rows_max})")
        return self._size().file_bytes < before.file_bytes

    def _evict_oldest(self) -> bool:
        """Evict some of the oldest events of all subjects. Returns whether there were any."""
        has_evicted = self._delete_oldest("1", ()) > 0
        self._forget_empty_subjects()
        return has_evicted

    def _evict_from_largest(self) -> bool:
        """Evict up to a quarter of the events of the largest subjects. False if all subjects are small."""
        largest = self._connection.execute(
            f"SELECT id, events, bytes FROM subjects INDEXED BY large_subjects WHERE {IS_LARGE_SUBJECT}"
            " ORDER BY bytes DESC LIMIT 32"
        ).fetchall()
        for subject_id, events, subject_bytes in largest:
            if subject_bytes < largest[0][2] * 3 // 4 or self._size().used_bytes <= self._budget.allowance.pages_bytes:
                break
            count = min(self._rows_max, max(1, events // 4))
            if not self._evict_minor(subject_id, count):
                oldest = f"SELECT {_POSITION} FROM events WHERE subject = ? ORDER BY at, source, number LIMIT ?"
                self._write(f"DELETE FROM events WHERE ({_POSITION}) IN ({oldest})", (subject_id, count))
        return bool(largest)

    def _evict_minor(self, subject_id: int, count: int) -> int:
        """Evict up to ``count`` of a subject's oldest minor events, and return how many there were."""
        boundary = self._value(
            "SELECT at FROM events WHERE subject = ? ORDER BY at DESC LIMIT 1 OFFSET ?", (subject_id, NEWEST_PROTECTED)
        )
        start = self._value("SELECT minor_until FROM subjects WHERE id = ?", (subject_id,))
        oldest = (
            f"SELECT {_POSITION} FROM events WHERE subject = ? AND at BETWEEN ? AND ? AND flags & {Flag.MINOR}"
            " ORDER BY at, source, number LIMIT ?"
        )
        arguments = subject_id, start, boundary, count
        reached = self._value(f"SELECT max(at) FROM ({oldest})", arguments)
        deleted = self._write(f"DELETE FROM events WHERE ({_POSITION}) IN ({oldest})", arguments)
        # Remember how far the search got, so that the next one does not visit the same major events again.
        reached = reached if deleted == count else boundary
        self._write("UPDATE subjects SET minor_until = ? WHERE id = ?", (reached, subject_id))
        return deleted

    def _delete_oldest(self, condition: str, arguments: Sequence[int]) -> int:
        """Delete some of the oldest events of all subjects that meet ``condition``, and return how many."""
        oldest = (
            f"SELECT {_POSITION} FROM events INDEXED BY events_by_time WHERE {condition}"
            f" ORDER BY at, source, number LIMIT {self._rows_max}"
        )
        return self._write(f"DELETE FROM events WHERE ({_POSITION}) IN ({oldest})", arguments)

    def _forget_empty_subjects(self) -> None:
        """Delete the subjects without events. The watermark of the whole history then stands in for theirs."""
        empty = f"SELECT id FROM subjects INDEXED BY empty_subjects WHERE events = 0 ORDER BY id LIMIT {self._rows_max}"
        while watermark := self._value(f"SELECT max(horizon) + 1 FROM subjects WHERE id IN ({empty})"):
            self._write("UPDATE meta SET value = max(value, ?) WHERE name = 'horizon'", (watermark - 1,))
            self._write(f"DELETE FROM levels WHERE subject IN ({empty})", ())
            self._write(f"DELETE FROM subjects WHERE id IN ({empty})", ())

    def _evict_buckets(self) -> None:
        """Evict the oldest quarter of the buckets of the width that has more."""
        width, count = self._connection.execute(
            "SELECT width, count(*) FROM levels GROUP BY width ORDER BY 2 DESC, 1 LIMIT 1"
        ).fetchone()
        by_start = "SELECT start FROM levels WHERE width = ? ORDER BY start LIMIT 1 OFFSET ?"
        self._delete_buckets(width, self._value(by_start, (width, count // 4)) + 1, 2**62)

    def _delete_buckets(self, width: int, before_s: int, before_clock: int) -> None:
        condition, arguments = "width = ? AND start < ? AND clock < ?", (width, before_s, before_clock)
        following = f"SELECT subject FROM levels WHERE subject > ? AND {condition} ORDER BY subject LIMIT ?"
        done = 0
        while last := self._value(f"SELECT max(subject) FROM ({following})", (done, *arguments, self._rows_max)):
            self._write(
                f"DELETE FROM levels WHERE subject > ? AND subject <= ? AND {condition}", (done, last, *arguments)
            )
            done = last

    def _value(self, query: str, arguments: Sequence[Any] = ()) -> int:
        """The one number that a query returns. 0 if there is none."""
        rows = self._connection.execute(query, arguments).fetchall()
        return (rows[0][0] or 0) if rows else 0

    def _write(self, statement: str, arguments: Sequence[Any]) -> int:
        self._before_transaction()
        return self._connection.execute(statement, arguments).rowcount
