"""``environment.Disk`` on a real directory, and ``environment.DiskQueue`` on a thread.

An open file can be written and synced after it was deleted, and a restart would then find nothing. So each sync checks
that the file is still in its place, and ``FileDisk.verify`` checks the other files that a restart needs. After a failed
check the directory is never changed again: it may hold other data by now.
"""

from __future__ import annotations

import asyncio
import errno
import fcntl
import os
import re
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from queue import SimpleQueue
from typing import Final, TypeVar

from artemis.consensus.environment import AppendFile

T = TypeVar("T")

_LOCK: Final = "lock"
_DATA_FILE: Final = re.compile(r"journal-.*[.]log|snapshot-.*[.]bin")


def _sync_data(descriptor: int) -> None:
    """Return when bytes and file size are on the medium."""
    if sys.platform == "darwin":  # there fsync only reaches the drive's cache
        fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
    else:
        os.fdatasync(descriptor)


def _is_in_place(path: str, known: os.stat_result, size: int) -> bool:
    """Whether ``path`` still leads to the file ``known``, and the file has at least ``size`` bytes."""
    try:
        found = os.stat(path)
    except (FileNotFoundError, NotADirectoryError):
        return False
    return os.path.samestat(found, known) and found.st_size >= size


class _File:
    """``environment.AppendFile`` on a descriptor."""

    def __init__(self, descriptor: int, path: str, on_lost: Callable[[str], None]) -> None:
        """``on_lost`` gets the path if a sync finds the file deleted, replaced or truncated. It must raise."""
        self._descriptor = descriptor
        self._path = path
        self._on_lost = on_lost
        self._opened = os.fstat(descriptor)
        self._size = self._opened.st_size

    def write(self, data: bytes) -> None:
        rest = memoryview(data)
        while rest:  # a signal or a nearly full disk makes a write short
            written = os.write(self._descriptor, rest)
            self._size += written
            rest = rest[written:]

    def sync(self) -> None:
        _sync_data(self._descriptor)
        if not _is_in_place(self._path, self._opened, self._size):
            self._on_lost(self._path)

    def close(self) -> None:
        if self._descriptor >= 0:
            descriptor, self._descriptor = self._descriptor, -1
            os.close(descriptor)


class FileDisk:
    """The files of one directory. Creates the directory with mode 0700 if necessary."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self.path = Path(path)
        self._lock = -1
        self._data_files: dict[str, os.stat_result] = {}
        """The segments and snapshots by path, while the directory is locked."""
        self._lost: str | None = None
        if not self.path.is_dir():
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            _sync_directory(self.path.parent)

    def verify(self) -> None:
        """Raise ``OSError`` if another program has ever deleted, moved, replaced or truncated a data file."""
        if self._lost is not None:
            raise OSError(self._lost)
        for path, known in self._data_files.copy().items():
            # The other disk thread may remove a file meanwhile. That thread drops the file from ``_data_files`` first,
            # so check that the entry is still there.
            if not _is_in_place(path, known, known.st_size) and self._data_files.get(path) is known:
                self._on_lost(path)

    def _on_lost(self, path: str) -> None:
        message = f"{path} was deleted, moved, replaced or truncated while this node was running"
        if path in self._data_files:  # a temporary file can be written again
            message += ". Unless a quorum still has its data, run artemis snapshot save --stale before any restart"
            self._lost = message
        raise OSError(message)

    def _remember(self, name: str) -> None:
        if self._lock >= 0 and _DATA_FILE.fullmatch(name):
            path = self._file(name)
            self._data_files[str(path)] = path.stat()

    def _forget(self, name: str) -> None:
        self._data_files.pop(str(self._file(name)), None)

    def names(self) -> list[str]:
        """List all files except the lock."""
        self.verify()
        return sorted(entry.name for entry in os.scandir(self.path) if entry.name != _LOCK)

    def read(self, name: str) -> bytes:
        """Read the whole file."""
        return self._file(name).read_bytes()

    def read_range(self, name: str, offset: int, size: int) -> bytes:
        """Read ``size`` bytes from ``offset``, or fewer at the end."""
        with self._file(name).open("rb") as file:
            file.seek(offset)
            return file.read(size)

    def size(self, name: str) -> int:
        """Size of the file in bytes."""
        return self._file(name).stat().st_size

    def append(self, name: str) -> AppendFile:
        """Open the file for appending. Create it if necessary."""
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC
        path = str(self._file(name))
        self.verify()
        return _File(os.open(path, flags, 0o600), path, self._on_lost)

    def rename(self, old: str, new: str) -> None:
        """Rename a file."""
        self._forget(old)
        self._forget(new)
        self._file(old).rename(self._file(new))
        self._remember(new)

    def remove(self, name: str) -> None:
        """Delete a file."""
        self.verify()
        self._forget(name)
        self._file(name).unlink()

    def sync_directory(self) -> None:
        """Make created, renamed and deleted names durable."""
        _sync_directory(self.path)

    def lock(self) -> None:
        """Lock the directory. Raises ``BlockingIOError`` with the process id of the holder."""
        descriptor = os.open(self.path / _LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.ftruncate(descriptor, 0)
            os.write(descriptor, b"%d\n" % os.getpid())
        except BlockingIOError as exc:
            holder = os.read(descriptor, 32).decode("ascii", "replace").strip() or "unknown"
            os.close(descriptor)
            raise BlockingIOError(
                errno.EWOULDBLOCK, f"in use by another process (pid {holder}); stop it first", str(self.path)
            ) from exc
        except OSError:
            os.close(descriptor)
            raise
        self._lock = descriptor
        for name in self.names():
            self._remember(name)

    def unlock(self) -> None:
        """Release the lock."""
        self._data_files.clear()
        if self._lock >= 0:
            descriptor, self._lock = self._lock, -1
            os.close(descriptor)

    def _file(self, name: str) -> Path:
        if "/" in name or name in ("", ".", "..", _LOCK):
            raise ValueError(f"{name!r} is not a plain file name")
        return self.path / name


def _sync_directory(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


class ThreadDiskQueue:
    """Runs disk jobs in order on one thread. Results are delivered in ``loop``.

    After ``close``, or when the loop is closed, no ``done`` is called and no job runs, as if the process had ended.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._jobs: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._closed = False
        # A daemon, so that a process which ends without ``close`` does not wait for its disk.
        self._thread = threading.Thread(target=self._run, name="disk", daemon=True)
        self._thread.start()

    def submit(self, job: Callable[[], T], done: Callable[[T | BaseException], None]) -> None:
        """Run ``job``, then call ``done`` in the loop with its result or exception."""
        if self._closed:
            return

        def run() -> None:
            result: T | BaseException
            try:
                result = job()
            except BaseException as exc:  # noqa: BLE001 - a task boundary: the engine's thread gets the exception
                result = exc
            self._deliver(lambda: done(result))

        self._jobs.put(run)

    def close(self) -> None:
        """Finish the queued jobs, and block until then."""
        if not self._closed:
            self._closed = True
            self._jobs.put(None)
            self._thread.join()

    def _run(self) -> None:
        while (run := self._jobs.get()) is not None:
            run()

    def _deliver(self, completion: Callable[[], None]) -> None:
        if self._closed:
            return
        try:
            self._loop.call_soon_threadsafe(self._complete, completion)
        except RuntimeError:
            if not self._loop.is_closed():
                raise

    def _complete(self, completion: Callable[[], None]) -> None:
        if not self._closed:
            completion()
