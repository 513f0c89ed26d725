"""The history's files, and how much of the disk they may use. Every limit on their size comes from ``DiskBudget``.

``history-previous.sqlite`` does not count towards ``history_bytes``, and is deleted when the disk is short of space.
"""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

MIB = 1024 * 1024
FILE_NAME = "history.sqlite"
PREVIOUS_FILE_NAME = "history-previous.sqlite"
"""The last file that was set aside."""
PAGE_BYTES = 4_096
"""SQLite's page size."""
WAL_BYTES_MAX = 12 * MIB
SIZE_BYTES_MIN = MIB
"""With less room on the disk, the database is deleted."""
RESERVE_BYTES_MAX = 1024 * MIB
"""The history leaves this much free for the log and the snapshots, or a third of a smaller volume."""
LOG_REPAIR_BYTES = 72 * MIB
"""To recover from a failed write, a member copies the newest segment of its log: 64 MiB and one batch."""
SHRINK_TIMEOUT_S = 3.0
"""How long the history tries to shrink, or waits for room, before it is deleted."""
MEASURE_INTERVAL_S = 0.25
"""How often the free space is measured during a long write."""

_SUFFIXES = ("", "-wal", "-shm")


class DatabaseFiles:
    """The three files of one SQLite database."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def size_bytes(self) -> int:
        return sum(map(self._size_of, _SUFFIXES))

    def wal_bytes(self) -> int:
        return self._size_of("-wal")

    def inodes(self) -> list[int | None]:
        """The identities of the files, by which to notice that one was deleted or replaced."""
        return [None if status is None else status.st_ino for status in map(self._stat, _SUFFIXES)]

    def create(self) -> None:
        """Create an empty, private database, unless there is one."""
        if not self.path.exists():
            self.delete()  # the write-ahead log of a deleted database would damage the new one
            os.close(os.open(self.path, os.O_CREAT | os.O_WRONLY, 0o600))  # SQLite gives its other files this mode

    def move_to(self, other: DatabaseFiles) -> None:
        other.delete()
        for suffix in ("-wal", ""):
            with suppress(FileNotFoundError):
                os.rename(f"{self.path}{suffix}", f"{other.path}{suffix}")
        self.delete()

    def delete(self) -> None:
        """Delete the files, and free their space even if another process has them open."""
        for suffix in _SUFFIXES:
            path, status = Path(f"{self.path}{suffix}"), self._stat(suffix)
            # Readers map the small -shm file, and would crash if it shrank. A linked file is also somebody else's.
            if status is not None and suffix != "-shm" and status.st_nlink == 1 and not path.is_symlink():
                with suppress(OSError):
                    os.truncate(path, 0)
            path.unlink(missing_ok=True)

    def _size_of(self, suffix: str) -> int:
        status = self._stat(suffix)
        return 0 if status is None else status.st_size

    def _stat(self, suffix: str) -> os.stat_result | None:
        try:
            return os.stat(f"{self.path}{suffix}")
        except FileNotFoundError:
            return None


class Allowance(NamedTuple):
    """The space that the files may use together, and how it is divided."""

    size_bytes: int

    @property
    def wal_bytes(self) -> int:
        """For the write-ahead log. A transaction begins only while half of this is free, and must fit into that."""
        return min(self.size_bytes // 8, WAL_BYTES_MAX)

    @property
    def pages_bytes(self) -> int:
        """For the used pages. A transaction adds its pages before the next eviction, so some space is left for them."""
        return self.size_bytes - self.wal_bytes * 3 // 2

    @property
    def rows_max(self) -> int:
        """The most rows of one transaction. Each may change a page in three trees."""
        return max(4, min(500, self.wal_bytes // (6 * PAGE_BYTES)))

    @property
    def bodies_bytes_max(self) -> int:
        """The size of events at which a transaction ends."""
        return self.wal_bytes // 16


class DiskBudget:
    """Decides how large the history may be, from its setting and the free space. Its methods block."""

    def __init__(self, directory: Path | None, size_bytes: int, has_log_failed: Callable[[], bool]) -> None:
        """``directory``: None for a database in memory. ``size_bytes`` includes the write-ahead log.

        ``has_log_failed`` is called in the writer's thread.
        """
        self._has_log_failed = has_log_failed
        self.files = None if directory is None else DatabaseFiles(directory / FILE_NAME)
        self.allowance = Allowance(size_bytes)
        """As of the last measurement that left any room."""
        self.measured_bytes = 0
        """The last result of ``used_bytes``, which other threads can read without blocking."""
        self._setting_bytes = size_bytes
        self._measured_at = 0.0
        self._short_since: float | None = None
        """Since when the log has been short of space or the history has had no room, in monotonic seconds."""

    def used_bytes(self) -> int:
        self.measured_bytes = 0 if self.files is None else self.files.size_bytes()
        return self.measured_bytes

    def is_wal_full(self) -> bool:
        """Whether the write-ahead log must be emptied before the next transaction."""
        return self.files is not None and self.files.wal_bytes() > self.allowance.wal_bytes // 2

    def is_exceeded(self) -> bool:
        return self.used_bytes() > self.allowance.size_bytes

    def is_measurement_due(self) -> bool:
        return time.monotonic() - self._measured_at >= MEASURE_INTERVAL_S

    def measure(self) -> bool:
        """Update ``allowance``. Returns False if the database has to be deleted instead."""
        self._measured_at = now = time.monotonic()
        if self.files is None:
            return True
        space = _Space.of(self.files.path.parent, self._has_log_failed())
        if self.used_bytes() + space.spare_bytes < self._setting_bytes and previous_of(self.files).path.exists():
            previous_of(self.files).delete()
            space = _Space.of(self.files.path.parent, self._has_log_failed())

        used_bytes = self.used_bytes()
        room_bytes = min(self._setting_bytes, used_bytes + space.spare_bytes)
        has_room = room_bytes >= min(SIZE_BYTES_MIN, self._setting_bytes)
        if has_room:
            self.allowance = Allowance(room_bytes)
        elif space.is_log_short or not used_bytes:
            return False
        if has_room and not space.is_log_short:
            self._short_since = None
        elif self._short_since is None:
            self._short_since = now
        return self._short_since is None or now - self._short_since < SHRINK_TIMEOUT_S


class _Space(NamedTuple):
    """The free space of a volume, compared with what the rest of the member needs."""

    spare_bytes: int
    """Beyond the reserve. Negative if the history has to shrink."""
    is_log_short: bool
    """Whether writes fail, or soon may, so that the history cannot take its time."""

    @classmethod
    def of(cls, directory: Path, has_log_failed: bool) -> _Space:
        usage = shutil.disk_usage(directory)
        # A segment of more than half the volume cannot be copied in any case.
        repair_bytes = min(LOG_REPAIR_BYTES, usage.total // 2) if has_log_failed else 0
        reserve_bytes = max(repair_bytes, min(RESERVE_BYTES_MAX, usage.total // 3))
        return cls(usage.free - reserve_bytes, usage.free < max(repair_bytes, reserve_bytes // 2))


def previous_of(files: DatabaseFiles) -> DatabaseFiles:
    """Where a database is set aside."""
    return DatabaseFiles(files.path.with_name(PREVIOUS_FILE_NAME))


def make_room(directory: Path, needed_bytes: int) -> list[Path]:
    """Delete the history if that is what it takes to have ``needed_bytes`` free. Returns the deleted databases.

    For a member that has not started yet, and so cannot shrink its history.
    """
    current = DatabaseFiles(directory / FILE_NAME)
    missing_bytes = needed_bytes - shutil.disk_usage(directory).free
    databases = [each for each in (previous_of(current), current) if each.size_bytes()]
    if missing_bytes > sum(each.size_bytes() for each in databases):
        return []
    deleted = []
    for files in databases:
        if missing_bytes > 0:
            missing_bytes -= files.size_bytes()
            files.delete()
            deleted.append(files.path)
    return deleted
