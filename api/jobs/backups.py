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
from typing import TypeVar

from artemis import backup
from artemis.api.config.settings import BackupSettings
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.errors import DataDamaged

T = TypeVar("T")

logger = logging.getLogger(__name__)

VERSION = version("artemis-registry")
READ_BYTES = 1 << 20
READY_POLL_SECONDS = 1.0
RETRY_SECONDS = 60.0
"""Delay after a failed backup."""


def write(path: Path, pieces: Iterable[bytes], check: Callable[[Path], T]) -> T:
    """Write a private temporary file, ``check`` it, and rename it to ``path``.

    Returns the result of ``check``. If anything raises, an existing file at ``path`` is left intact.
    """
    temporary = path.with_name(f"{path.name}.tmp")
    try:
        with open(os.open(temporary, os.O_CREAT | os.O_TRUNC | os.O_WRONLY, 0o600), "wb") as file:
            file.writelines(pieces)
            file.flush()
            os.fsync(file.fileno())
        result = check(temporary)
        temporary.rename(path)
    except BaseException:
        with suppress(OSError):
            temporary.unlink()
        raise
    directory = os.open(path.parent, os.O_RDONLY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)
    return result


def _check(path: Path) -> None:
    with path.open("rb") as file:
        if not backup.has_valid_checksum(iter(partial(file.read, READ_BYTES), b"")):
            raise DataDamaged(f"{path}: the data read back differs from what was written")


def label_of(node: ReplicatedRegistry, cluster: str, now_ms: int) -> backup.Label:
    """Return the metadata for a backup that ``node`` takes now."""
    status = node.status()
    return backup.Label(cluster, status.node_id, VERSION, now_ms)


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
        self.interval_s = settings.every_s
        self._node = node
        self._keep = settings.keep
        self._directory = directory
        self._cluster = cluster
        self._now_ms = now_ms
        # Members may share the directory, so each manages only the files with its own prefix.
        self._prefix = f"{cluster}-{node.status().node_id}-"
        files = self._files()
        self._last_saved_s = files[-1].stat().st_mtime if files else 0.0
        self._started_s = now_ms() / 1000

    @property
    def age_s(self) -> float:
        """Seconds since the last backup or, if there is none, since this process started."""
        return max(0.0, self._now_ms() / 1000 - (self._last_saved_s or self._started_s))

    async def run(self) -> None:
        """Write a backup whenever one is due, until cancelled."""
        while True:
            if self._last_saved_s and self.age_s < self.interval_s:
                await asyncio.sleep(self.interval_s - self.age_s)
            elif not self._node.status().ready:
                await asyncio.sleep(READY_POLL_SECONDS)
            elif not await self.save():
                await asyncio.sleep(RETRY_SECONDS)

    async def save(self) -> bool:
        """Write a backup now, and return whether that succeeded."""
        now_ms = self._now_ms()
        label, frozen = label_of(self._node, self._cluster, now_ms), self._node.registry.freeze()
        time = datetime.fromtimestamp(now_ms / 1000, UTC).strftime("%Y%m%dT%H%M%SZ")
        path = self._directory / f"{self._prefix}{time}.backup"
        try:
            await asyncio.to_thread(self._write, path, backup.encode(label, frozen))
        except (OSError, DataDamaged) as exc:
            self.failures += 1
            logger.error("backup not written: %s", exc)
            return False
        self._last_saved_s = now_ms / 1000
        logger.info("backup %s written", path)
        return True

    def _write(self, path: Path, pieces: Iterable[bytes]) -> None:
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        for leftover in self._directory.glob(f"{self._prefix}*.tmp"):  # from a process that was killed
            leftover.unlink()
        write(path, pieces, _check)
        for old in self._files()[: -self._keep]:
            old.unlink()

    def _files(self) -> list[Path]:
        """Return this member's backups, oldest first."""
        return sorted(self._directory.glob(f"{self._prefix}????????T??????Z.backup"))
