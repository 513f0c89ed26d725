"""Writes snapshot files: from the local state (``SnapshotWriter``) or from a leader (``SnapshotReceiver``).

Writing and receiving each run as a chain of small disk jobs. The queue runs jobs in order, so they need no locks.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final

from artemis.consensus.environment import AppendFile, Disk, DiskQueue
from artemis.consensus.storage.snapshot_file import SnapshotFramer, SnapshotHeader
from artemis.errors import DataDamaged

WRITING: Final = "snapshot-write.tmp"

SYNC_BYTES: Final = 8 * 1024 * 1024
"""Bytes between two syncs of an unfinished file. On ext4 the journal's fdatasync may wait for dirty pages of other
files, so they must not pile up."""

OnReceived = Callable[[tuple[SnapshotHeader, bytes] | BaseException], None]


class _TemporaryFile:
    """A new file, synced every ``SYNC_BYTES``. Only disk jobs use it."""

    def __init__(self, disk: Disk, name: str) -> None:
        self._disk = disk
        self._name = name
        self._file: AppendFile | None = None
        self._dirty_bytes = 0

    def write(self, data: bytes) -> None:
        if self._file is None:
            if self._name in self._disk.names():  # left by a failed attempt
                self._disk.remove(self._name)
            self._file = self._disk.append(self._name)
        self._file.write(data)
        self._dirty_bytes += len(data)
        if self._dirty_bytes >= SYNC_BYTES:
            self._file.sync()
            self._dirty_bytes = 0

    def seal(self) -> None:
        if self._file is not None:
            self._file.sync()
            self._file.close()

    def discard(self) -> None:
        if self._file is not None:
            with suppress(OSError):  # a leftover file only wastes space until the next start
                self._file.close()
                self._disk.remove(self._name)


class SnapshotWriter:
    """Writes one snapshot of the local state. See ``SnapshotStore.write``."""

    def __init__(
        self,
        disk: Disk,
        header: SnapshotHeader,
        chunks: Iterator[bytes],
        queue: DiskQueue,
        publish: Callable[[str, SnapshotHeader], bool],
        finished: Callable[[int | BaseException | None], None],
    ) -> None:
        self._header = header
        self._chunks = chunks
        self._queue = queue
        self._publish = publish
        self._finished = finished
        """Called with the size of the file, with None if a newer snapshot arrived meanwhile, or with the error."""
        self._framer = SnapshotFramer(header)
        self._file = _TemporaryFile(disk, WRITING)
        self._size = 0

    def begin(self) -> None:
        """Start writing."""
        self._queue.submit(lambda: self._write(self._framer.start), self._written)

    def _written(self, result: BaseException | None) -> None:
        if result is not None:
            self._queue.submit(self._file.discard, lambda _: self._finished(result))
            return
        chunk = next(self._chunks, None)
        if chunk is None:
            self._queue.submit(self._end, self._ended)
        else:
            self._queue.submit(lambda: self._write_chunk(chunk), self._written)

    def _write(self, data: bytes) -> None:
        self._file.write(data)
        self._size += len(data)

    def _write_chunk(self, chunk: bytes) -> None:
        self._framer.add(chunk)
        self._write(chunk)

    def _end(self) -> int | None:
        self._write(self._framer.end())
        self._file.seal()
        return self._size if self._publish(WRITING, self._header) else None

    def _ended(self, result: int | BaseException | None) -> None:
        if isinstance(result, BaseException):
            self._written(result)
        else:
            self._finished(result)


class SnapshotReceiver:
    """Receives the snapshot ``index``, ``term`` of ``total`` bytes from a leader. ``SnapshotStore`` creates it.

    Chunks arrive in order. Acknowledge each one when ``done`` reports it as written; then memory holds one chunk.
    """

    def __init__(
        self,
        disk: Disk,
        index: int,
        term: int,
        total: int,
        queue: DiskQueue,
        name: str,
        verify: Callable[[SnapshotReceiver, OnReceived], None],
    ) -> None:
        self.name = name
        self.index = index
        self.term = term
        self.total = total
        self.queue = queue
        self.next_offset = 0
        """Offset of the next chunk. Everything before it is written or queued."""
        self.failed = False
        self._verify = verify
        self.finishing = False
        self._file = _TemporaryFile(disk, name)

    def expects(self, index: int, term: int, total: int) -> bool:
        """Return whether this receiver can resume the transfer of the given snapshot."""
        return (self.index, self.term, self.total) == (index, term, total) and not (self.failed or self.finishing)

    def receive(self, offset: int, data: bytes, done: Callable[[int | BaseException], None]) -> bool:
        """Write ``data`` if it belongs at ``next_offset``. Else return False, and do not call ``done``.

        ``done`` gets the next offset when the data is written, or the error. After an error, start a new receiver.
        Raises ``DataDamaged`` for more bytes than announced.
        """
        if self.failed or self.finishing or offset != self.next_offset:
            return False
        if offset + len(data) > self.total:
            self.abandon()
            raise DataDamaged(f"snapshot {self.index}: more than the announced {self.total} bytes")
        self.next_offset = after = offset + len(data)

        def written(result: BaseException | None) -> None:
            if result is None and self.failed:  # abandoned for another snapshot meanwhile
                result = OSError(errno.ECANCELED, "abandoned for another snapshot")
            if result is None:
                done(after)
            else:
                self.abandon()
                done(result)

        self.queue.submit(lambda: self._write(data), written)
        return True

    def finish(self, done: OnReceived) -> None:
        """Check the complete snapshot, and make it the newest on disk. Raises ``RuntimeError`` if bytes are missing.

        ``done`` gets (header, state), or ``DataDamaged``; then request the snapshot again from offset 0. A snapshot
        that is not newer than the newest on disk is passed to ``done`` but not kept.
        """
        if self.failed or self.finishing or self.next_offset != self.total:
            raise RuntimeError("the snapshot is not complete")
        self.finishing = True

        def sealed(result: BaseException | None) -> None:
            if result is None:
                self._verify(self, done)
            else:
                self.abandon()
                done(result)

        self.queue.submit(self._file.seal, sealed)

    def abandon(self) -> None:
        """Cancel the transfer, and delete the partial file."""
        if not self.failed:
            self.failed = True
            self.queue.submit(self._file.discard, _raise_if_failed)

    def _write(self, data: bytes) -> None:
        if self.failed:  # set by the engine's thread; a stale value costs one useless write
            raise OSError(errno.EIO, "an earlier part of this snapshot could not be written")
        self._file.write(data)


def _raise_if_failed(result: BaseException | None) -> None:
    if result is not None:
        raise result
