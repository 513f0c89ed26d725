"""Manages the snapshot files of a node. A new snapshot is written to a temporary file, synced, and renamed.

Files are named ``snapshot-<index>-<term>.bin``, and ``snapshot-….tmp`` until they are complete. Only the newest is
used. Older ones are kept while a reader sends them to a follower. If the newest is corrupt, the node does not start
(``DataDamaged``), even if there is an older one: the log between them may be deleted.

Give every call the same ``DiskQueue``, but not the journal's: acknowledgements must not wait for large files.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterable
from typing import Final

from artemis.common.byte_source import ByteSource
from artemis.consensus.environment import Disk, DiskQueue
from artemis.consensus.messages import LogEntry
from artemis.consensus.storage import formats, snapshot_file
from artemis.consensus.storage.recovery import REPLACE
from artemis.consensus.storage.snapshot_file import SnapshotFramer, SnapshotHeader, state_of
from artemis.consensus.storage.snapshot_writer import WRITING, OnReceived, SnapshotReceiver, SnapshotWriter
from artemis.errors import DataDamaged, InvalidInput

log = logging.getLogger("artemis.consensus")

__all__ = ["SnapshotHeader", "SnapshotReader", "SnapshotReceiver", "SnapshotStore", "check_formats"]

_NAME: Final = re.compile(r"snapshot-\d{20}-\d{20}\.bin")
_TEMPORARY: Final = re.compile(r"snapshot-.*\.tmp")


def _file_name(header: SnapshotHeader) -> str:
    return f"snapshot-{header.index:020d}-{header.term:020d}.bin"


def check_formats(disk: Disk, entries: list[LogEntry]) -> None:
    """Raise ``UnsupportedFormat`` if a newer version wrote a log entry or the latest snapshot. Changes nothing."""
    formats.check_entries(entries)
    if snapshots := [name for name in disk.names() if _NAME.fullmatch(name)]:
        snapshot_file.check_format(disk, max(snapshots))


class SnapshotReader:
    """Reads a snapshot for a follower. The file is kept until ``release``, even if there are newer ones."""

    def __init__(self, store: SnapshotStore, disk: Disk, header: SnapshotHeader, total: int) -> None:
        self.header = header
        self.total = total
        """Size of the file in bytes. The whole file is sent, and the receiver checks it."""
        self._store = store
        self._disk = disk
        self._name = _file_name(header)
        self._released = False

    def read(self, offset: int, size: int) -> bytes:
        """Read at most ``size`` bytes. Blocks, so call it in a disk job."""
        return self._disk.read_range(self._name, offset, size)

    def release(self, queue: DiskQueue) -> None:
        """Allow the file to be deleted once it is not the newest. Later calls do nothing."""
        if not self._released:
            self._released = True
            self._store.reader_released(self._name, queue)


class SnapshotStore:
    """The snapshots of one node. All calls come from the engine's thread. ``open`` and ``load`` block."""

    def __init__(self, disk: Disk, cluster: str, latest: SnapshotHeader | None, total: int) -> None:
        self.latest = latest
        self._disk = disk
        self.cluster = cluster
        self.size_bytes = total
        """Size of the newest snapshot, or 0."""
        self._newest_index = latest.index if latest else 0  # index of the newest file; used only on the disk thread
        self._readers: dict[str, int] = {}
        self._writer: SnapshotWriter | None = None
        self._receiver: SnapshotReceiver | None = None
        self._received = 0

    @classmethod
    def open(cls, disk: Disk, cluster: str) -> SnapshotStore:
        """Check the newest snapshot, and delete older and unfinished ones.

        The directory must be locked (``Journal.open`` does that). Raises ``DataDamaged``, or ``InvalidInput`` for a
        snapshot of another cluster.
        """
        names = disk.names()
        disk.sync_directory()  # a killed process may not have made its last rename durable
        snapshots = sorted(name for name in names if _NAME.fullmatch(name))
        latest, total = None, 0
        if snapshots:
            latest = _load_verified(disk, snapshots[-1], cluster, keep_state=False)[0]
            total = disk.size(snapshots[-1])
        for name in (*snapshots[:-1], *(name for name in names if _TEMPORARY.fullmatch(name))):
            disk.remove(name)
        return cls(disk, cluster, latest, total)

    @classmethod
    def create(cls, disk: Disk, header: SnapshotHeader, chunks: Iterable[bytes]) -> None:
        """Write the first snapshot of a directory. Blocks."""
        framer, file = SnapshotFramer(header), disk.append(WRITING)
        try:
            file.write(framer.start)
            for chunk in chunks:
                framer.add(chunk)
                file.write(chunk)
            file.write(framer.end())
            file.sync()
        finally:
            file.close()
        disk.rename(WRITING, _file_name(header))
        disk.sync_directory()

    def load(self) -> tuple[SnapshotHeader, bytes]:
        """Read the newest snapshot and check it again. Raises ``LookupError`` if there is none."""
        return _load_verified(self._disk, _file_name(self._latest_or_raise()), self.cluster, keep_state=True)

    def stream(self) -> tuple[SnapshotHeader, ByteSource]:
        """Like ``load``, but the state is read on demand. For offline use: a newer snapshot would delete the file."""
        name = _file_name(self._latest_or_raise())
        return _load_verified(self._disk, name, self.cluster, keep_state=False)[0], state_of(self._disk, name)

    @property
    def writing(self) -> bool:
        """True while a snapshot is being written."""
        return self._writer is not None

    def write(
        self,
        header: SnapshotHeader,
        chunks: Iterable[bytes],
        queue: DiskQueue,
        done: Callable[[SnapshotHeader | BaseException], None],
    ) -> None:
        """Write a snapshot of the state ``chunks``. Raises ``RuntimeError`` if one is being written.

        Each chunk is taken from the iterator on the engine's thread after the one before is written. So the state is
        encoded in slices between other work. Exceptions of the iterator are not caught: they are bugs.

        ``done`` gets ``header`` when the state is on disk, in this snapshot or in a newer one that arrived meanwhile.
        The log may then be deleted up to ``header.index`` and no further. After an error the old snapshot remains.
        """
        if self._writer is not None:
            raise RuntimeError("a snapshot is being written")
        if header.cluster != self.cluster:
            raise InvalidInput("cluster", f"must be {self.cluster!r}, not {header.cluster!r}")

        def finished(result: int | BaseException | None) -> None:
            self._writer = None
            if isinstance(result, BaseException):
                done(result)
                return
            if result is not None:
                self._published(header, result, queue)
            done(header)

        self._writer = SnapshotWriter(self._disk, header, iter(chunks), queue, self._publish, finished)
        self._writer.begin()

    def reader(self) -> SnapshotReader:
        """Open the newest snapshot for sending. Raises ``LookupError`` if there is none."""
        header = self._latest_or_raise()
        name = _file_name(header)
        self._readers[name] = self._readers.get(name, 0) + 1
        return SnapshotReader(self, self._disk, header, self.size_bytes)

    def reader_released(self, name: str, queue: DiskQueue) -> None:
        """Unpin the file ``name``, and delete it if it is obsolete and no other reader uses it."""
        self._readers[name] -= 1
        if not self._readers[name]:
            del self._readers[name]
            if name != _file_name(self._latest_or_raise()):
                self._remove(name, queue)

    def start_receive(self, index: int, term: int, total: int, queue: DiskQueue) -> SnapshotReceiver:
        """Start or resume receiving a snapshot of ``total`` bytes, at the returned receiver's ``next_offset``.

        A partial transfer of a different snapshot is deleted.
        """
        current = self._receiver
        if current is not None and current.expects(index, term, total):
            return current
        if current is not None and not current.finishing:
            current.abandon()
        self._received += 1
        name = f"snapshot-receive-{self._received}.tmp"  # the previous file may still be under verification
        self._receiver = SnapshotReceiver(self._disk, index, term, total, queue, name, self._verify_received)
        return self._receiver

    def _verify_received(self, receiver: SnapshotReceiver, done: OnReceived) -> None:
        """Check a complete file, and make it the newest snapshot."""

        def job() -> tuple[SnapshotHeader, bytes, bool]:
            header, state = _verified(self._disk, receiver.name, self.cluster, keep_state=True)
            if (header.index, header.term) != (receiver.index, receiver.term):
                raise DataDamaged(
                    f"a snapshot of index {header.index}, term {header.term} came instead of the announced one of "
                    f"index {receiver.index}, term {receiver.term}"
                )
            return header, state, self._publish(receiver.name, header)

        def finished(result: tuple[SnapshotHeader, bytes, bool] | BaseException) -> None:
            if self._receiver is receiver:
                self._receiver = None
            if isinstance(result, BaseException):
                receiver.abandon()
                done(result)
                return
            header, state, kept = result
            if kept:
                self._published(header, receiver.total, receiver.queue)
            done((header, state))

        receiver.queue.submit(job, finished)

    def _publish(self, temporary: str, header: SnapshotHeader) -> bool:
        """Disk job: give a synced file its final name. If it is not newer than the newest snapshot, delete it instead
        and return False."""
        if header.index <= self._newest_index:
            self._disk.remove(temporary)
            return False
        self._disk.rename(temporary, _file_name(header))
        self._disk.sync_directory()
        self._newest_index = header.index
        return True

    def _published(self, header: SnapshotHeader, total: int, queue: DiskQueue) -> None:
        old, self.latest, self.size_bytes = self.latest, header, total
        if old is not None and _file_name(old) not in self._readers:
            self._remove(_file_name(old), queue)

    def _remove(self, name: str, queue: DiskQueue) -> None:
        def removed(result: BaseException | None) -> None:
            if isinstance(result, OSError):  # the file only wastes space, until the next start
                log.warning("old snapshot %s is not deleted: %s", name, result)
            elif result is not None:
                raise result

        queue.submit(lambda: self._disk.remove(name), removed)

    def _latest_or_raise(self) -> SnapshotHeader:
        if self.latest is None:
            raise LookupError("there is no snapshot")
        return self.latest


def _verified(disk: Disk, name: str, cluster: str, *, keep_state: bool) -> tuple[SnapshotHeader, bytes]:
    header, state = snapshot_file.verify(disk, name, keep_state=keep_state)
    if header.cluster != cluster:
        raise InvalidInput("cluster_name", f"{name} belongs to cluster {header.cluster!r}, not {cluster!r}")
    return header, state


def _load_verified(disk: Disk, name: str, cluster: str, *, keep_state: bool) -> tuple[SnapshotHeader, bytes]:
    try:
        header, state = _verified(disk, name, cluster, keep_state=keep_state)
        if name != _file_name(header):
            raise DataDamaged(f"{name}: its header belongs to {_file_name(header)}")
    except DataDamaged as exc:
        raise DataDamaged(
            f"{exc}. The log before the snapshot is gone, so the node does not start without it: keep a copy of the "
            f"data directory; then {REPLACE}"
        ) from exc
    return header, state
