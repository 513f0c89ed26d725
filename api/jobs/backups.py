"""Backup files: ``write`` stores one atomically, and ``BackupSchedule`` maintains a directory of them."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import BinaryIO, TypeVar

from artemis.api.config.settings import BackupSettings
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.cluster import backup
from artemis.errors import DataDamaged

T = TypeVar("T")

logger = logging.getLogger(__name__)

VERSION = version("artemis-registry")
READ_BYTES = 1 << 20
READY_POLL_S = 1.0
RETRY_S = 60.0
"""Delay after a failed backup."""
SUMMARY_HEADER = "x-artemis-backup-summary"
"""The response header of a backup that holds its ``backup.Summary`` as JSON."""

_DESCRIPTORS = Path("/proc/self/fd")


def write(path: Path, pieces: Iterable[bytes], check: Callable[[BinaryIO], T]) -> T:
    """Write a private temporary file, ``check`` it from its beginning, and rename it to ``path``.

    Returns the result of ``check``. If anything raises, an existing file at ``path`` is left intact.
    """
    temporary = path.with_name(f"{path.name}.tmp")
    try:
        temporary.unlink(missing_ok=True)
        unnamed = _open_unnamed(path.parent)
        with open(unnamed or os.open(temporary, os.O_CREAT | os.O_EXCL | os.O_RDWR, 0o600), "r+b") as file:
            file.writelines(pieces)
            file.flush()
            os.fsync(file.fileno())
            file.seek(0)
            result = check(file)
            if unnamed:
                # Passing ``src_dir_fd`` makes Python call linkat, which can follow the symlink in /proc. The kernel
                # ignores that argument, because the source path is absolute.
                os.link(f"{_DESCRIPTORS}/{unnamed}", temporary, src_dir_fd=unnamed, follow_symlinks=True)
        temporary.replace(path)
    except BaseException:
        with suppress(OSError):
            temporary.unlink()
        raise
    if hasattr(os, "O_DIRECTORY"):  # Windows cannot open a directory
        directory = os.open(path.parent, os.O_RDONLY)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)
    return result


def _open_unnamed(directory: Path) -> int | None:
    """Open a file without a name, of which nothing remains if this process is killed. None if that is unsupported."""
    if hasattr(os, "O_TMPFILE") and _DESCRIPTORS.is_dir():
        with suppress(OSError):
            return os.open(directory, os.O_TMPFILE | os.O_RDWR, 0o600)
    return None


def verify(file: BinaryIO) -> None:
    """Raise ``DataDamaged`` unless ``file`` ends with the checksum of a backup."""
    if not backup.has_valid_checksum(iter(partial(file.read, READ_BYTES), b"")):
        raise DataDamaged("the backup is damaged or incomplete: its checksum does not match")


def label_of(node: ReplicatedRegistry, cluster: str, now_ms: int) -> backup.Label:
    """Return the metadata for a backup that ``node`` takes now."""
    status = node.status()
    return backup.Label(cluster, status.node_id, VERSION, now_ms)


def members_of(node: ReplicatedRegistry) -> list[backup.Member]:
    """Return the members for a backup that ``node`` takes now."""
    return [backup.Member(each.node_id, each.address, each.votes) for each in node.members().members]


class BackupSchedule:
    """Periodically writes a node's state to a directory, and deletes old backups."""

    def __init__(
        self,
        node: ReplicatedRegistry,
        settings: BackupSettings,
        directory: Path,
        cluster: str,
        now_ms: Callable[[], int],
    ) -> None:
        self.failures = 0
        self._last_error: str | None = None
        self.interval_s = settings.every_s
        self._node = node
        self._keep = settings.keep
        self._directory = directory
        self._cluster = cluster
        self._now_ms = now_ms
        # Members may share the directory, so each manages only the files with its own prefix.
        self._prefix = f"{cluster}-{node.status().node_id}-"
        self._written: list[Path] = []
        """The remaining backups of this process, oldest first."""
        self._started_s = now_ms() / 1000
        self._last_saved_s = 0.0

    @property
    def age_s(self) -> float:
        """Seconds since the last backup or, if there is none, since this process started."""
        return max(0.0, self._now_ms() / 1000 - (self._last_saved_s or self._started_s))

    def warnings(self) -> list[str]:
        """Return a warning if the last backup failed."""
        return [] if self._last_error is None else [f"backups to {self._directory} are failing: {self._last_error}"]

    async def run(self) -> None:
        """Write a backup whenever one is due, until cancelled."""
        # In a thread, because the backup disk may hang.
        self._last_saved_s = await asyncio.to_thread(self._find_last_saved_s)
        while True:
            # ``abs`` makes a backup due if the clock was set far back. Waiting for it to catch up could take months.
            if self._last_saved_s and abs(self._now_ms() / 1000 - self._last_saved_s) < self.interval_s:
                await asyncio.sleep(self.interval_s - self.age_s)
            elif not self._node.status().ready:
                await asyncio.sleep(READY_POLL_S)
            elif not await self.save():
                await asyncio.sleep(RETRY_S)

    def _find_last_saved_s(self) -> float:
        """Return the time of the newest backup in the directory, or 0."""
        try:
            times_s = [file.stat().st_mtime for file in self._files()]
        except OSError:
            return 0.0  # so a backup is due, and its failure is reported
        # Ignore files dated an interval or more ahead: a wrong clock must not postpone the next backup.
        plausible_s = [each for each in times_s if each < self._started_s + self.interval_s]
        return plausible_s[-1] if plausible_s else 0.0

    async def save(self) -> bool:
        """Write a backup now, and return whether that succeeded."""
        now_ms = self._now_ms()
        label, frozen = label_of(self._node, self._cluster, now_ms), self._node.registry.freeze()
        time = datetime.fromtimestamp(now_ms / 1000, UTC).strftime("%Y%m%dT%H%M%SZ")
        path = self._directory / f"{self._prefix}{time}.backup"
        try:
            await asyncio.to_thread(self._write, path, backup.encode(label, frozen, members_of(self._node)))
        except (OSError, DataDamaged) as exc:
            self.failures += 1
            self._last_error = getattr(exc, "strerror", None) or str(exc)
            logger.error("backup not written: %s", exc)
            return False
        self._last_saved_s, self._last_error = now_ms / 1000, None
        logger.info("backup %s written", path)
        return True

    def _write(self, path: Path, pieces: Iterable[bytes]) -> None:
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        for leftover in self._directory.glob(f"{self._prefix}*.tmp"):  # from a process that was killed
            leftover.unlink()
        # Before the write too, so that a lower backup_keep makes room on a full disk. A failure is reported below.
        with suppress(OSError):
            self._delete_surplus()
        write(path, pieces, verify)
        self._written = [*(each for each in self._written if each != path), path]
        self._delete_surplus()

    def _delete_surplus(self) -> None:
        """Delete all but the newest ``backup_keep`` backups."""
        for old in self._files()[: -self._keep]:
            old.unlink()
        self._written = self._written[-self._keep :]

    def _files(self) -> list[Path]:
        """Return this member's backups, oldest first.

        File names contain a wall-clock time, which may have been wrong. So only the files of earlier processes are
        sorted by name. This process's files follow in the order in which they were written.
        """
        found = set(self._directory.glob(f"{self._prefix}????????T??????Z.backup"))
        return sorted(found.difference(self._written)) + [path for path in self._written if path in found]
