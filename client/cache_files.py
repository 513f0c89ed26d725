"""The files in a client's ``cache_dir``, for processes that start during an outage.

Each file is a checksum line followed by its content, and is replaced atomically. The modification time records when a
node last confirmed the content.
"""

from __future__ import annotations

import os
import threading
import time
import zlib
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote

SUFFIX = ".artemis"
_KEYS_SUFFIX = ".keys" + SUFFIX
_CHECKSUM_BYTES = 9
DIRECTORY_BYTES_MAX = 64 * 1024 * 1024
"""Limit on the total size of the cache files. The oldest are evicted."""
SERVICE_FILES_MAX = 10_000
"""Limit on the number of files of services. A gateway may call ever new ones."""
_FILES_PER_WRITE = 100
"""For each so many files in a directory, one write skips listing it. So a write costs about the same at any size."""

_room: dict[Path, tuple[int, int]] = {}
"""By directory, the writes and the bytes that this process may add before it lists the files again."""


class CacheFile:
    """One file of a cache directory. Processes may share it if they use the same registry."""

    def __init__(self, directory: str | os.PathLike[str], name: str, *, holds_keys: bool = False) -> None:
        """``holds_keys``: the file caches entries of the key-value store.

        Such a file is readable only by its owner. It is also fsynced, because an application may be unable to start
        without it.
        """
        self._holds_keys = holds_keys
        # Long names are truncated, and a checksum keeps them distinct.
        stem = f"{quote(name, safe='')[:100]}-{zlib.crc32(name.encode()):08x}"
        self.path = Path(directory) / (stem + (_KEYS_SUFFIX if holds_keys else SUFFIX))

    def read(self) -> tuple[bytes, float]:
        """Return the content and its age in seconds. Raises ``OSError``, or ``ValueError`` if the file is damaged."""
        with self.path.open("rb") as file:
            age_s = max(0.0, time.time() - os.fstat(file.fileno()).st_mtime)
            checksum = file.readline(64)
            content = file.read(DIRECTORY_BYTES_MAX)
        if checksum != _checksum_line(content):
            raise ValueError("wrong checksum")
        return content, age_s

    def write(self, content: bytes) -> None:
        """Replace the file, and evict the oldest ones if the directory is too large. Raises ``OSError``."""
        self.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        temporary = self.path.with_name(f"{self.path.stem}-{os.getpid()}-{threading.get_ident()}{SUFFIX}")
        mode = 0o600 if self._holds_keys else 0o666
        temporary.unlink(missing_ok=True)  # a file that a crash has left behind would keep its owner and mode
        try:
            with open(temporary, "xb", opener=lambda path, flags: os.open(path, flags, mode)) as file:
                file.write(_checksum_line(content) + content)
                if self._holds_keys:
                    file.flush()
                    os.fsync(file.fileno())
            temporary.replace(self.path)
        finally:
            temporary.unlink(missing_ok=True)
        writes, free_bytes = _room.pop(self.path.parent, (0, 0))
        if writes and (free_bytes := free_bytes - len(content) - _CHECKSUM_BYTES) >= 0:
            _room[self.path.parent] = writes - 1, free_bytes
        else:
            self._remove_oldest()

    def touch(self) -> None:
        """Record that a node has just confirmed the content. Raises ``OSError``."""
        with suppress(FileNotFoundError):  # evicted, or deleted from outside
            os.utime(self.path)

    def _remove_oldest(self) -> None:
        with suppress(FileNotFoundError):  # another process removed it first
            files = [(path.stat(), path) for path in self.path.parent.glob("*" + SUFFIX)]
            remaining_bytes, remaining_services = DIRECTORY_BYTES_MAX, SERVICE_FILES_MAX
            for found, path in sorted(files, key=lambda file: file[0].st_mtime, reverse=True):
                is_service = not path.name.endswith(_KEYS_SUFFIX)
                remaining_bytes -= found.st_size
                remaining_services -= is_service
                if remaining_bytes < 0 or (is_service and remaining_services < 0):
                    path.unlink()
            if len(files) >= _FILES_PER_WRITE:
                _room[self.path.parent] = len(files) // _FILES_PER_WRITE, remaining_bytes


def _checksum_line(content: bytes) -> bytes:
    return b"%08x\n" % zlib.crc32(content)
