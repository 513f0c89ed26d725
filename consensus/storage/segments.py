"""The segment files of the journal, and the writer that appends to the newest one.

A segment gets its final name only after its header is synced. An invalid header is therefore corruption, not a torn
write, as is an invalid record in any segment but the newest (``recovery``).
A segment is deleted when the log needs none of its entries.

A *mark* is a record that proves that everything before it was synced. Recovery uses marks to tell corruption from a
torn write.
"""

from __future__ import annotations

import errno
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Final

from artemis.consensus.environment import AppendFile, Disk
from artemis.consensus.storage import formats, records
from artemis.consensus.storage.records import Admit, Base, Record, Reset, SegmentHeader, Start, Truncate, Vote

TEMPORARY: Final = "journal.tmp"


def segment_name(segment: int) -> str:
    """Return the file name of a segment. Names sort in the order of their numbers."""
    return f"journal-{segment:012d}.log"


@dataclass(slots=True)
class Segment:
    """One segment file of the journal. ``size`` is in bytes."""

    number: int
    size: int
    max_index: int = 0
    """The highest index that the log may still need from this file, or 0."""


@dataclass(slots=True)
class JournalState:
    """The journal's metadata after some record: everything except the entries themselves."""

    cluster: str
    node_id: str
    journal_id: bytes
    term: int = 0
    voted_for: str | None = None
    incarnation: int = 0
    base_index: int = 0
    next_index: int = 0
    founders: tuple[tuple[str, bytes], ...] = ()
    version: int = records.FORMAT_VERSION
    """Version of the newest segment. It never decreases."""
    segments: list[Segment] = field(default_factory=list)

    def apply(self, batch: Sequence[Record]) -> None:
        """Update the state with records that were appended to the newest segment."""
        newest = self.segments[-1]
        for record in batch:
            if type(record) is tuple:
                newest.max_index = max(newest.max_index, record[1])
                self.next_index = record[1] + 1
                if not self.base_index:
                    self.base_index = record[1]
            else:
                self._apply_control(record)

    def _apply_control(self, record: Record) -> None:
        match record:
            case Truncate(index):
                self.next_index = index
                for segment in self.segments:
                    segment.max_index = min(segment.max_index, index - 1)
            case Base(index):
                self.base_index = index
            case Reset(entries):
                self.base_index = entries[0][1] if entries else 0
                self.next_index = entries[-1][1] + 1 if entries else 0
                for segment in self.segments:
                    segment.max_index = 0
                self.segments[-1].max_index = max(0, self.next_index - 1)
            case Vote(term, voted_for):
                self.term, self.voted_for = term, voted_for
            case Start(incarnation):
                self.incarnation = incarnation
            case Admit(founders):
                self.founders = founders
            case _:
                pass  # a mark changes nothing

    def obsolete_segments(self) -> int:
        """Return how many of the oldest segments can be deleted. The newest one is always kept."""
        count = 0
        while count < len(self.segments) - 1 and self.segments[count].max_index < max(1, self.base_index):
            count += 1
        return count

    def header(self, segment: int, previous_bytes: int) -> SegmentHeader:
        """Return the header for a new segment that starts with this state."""
        return SegmentHeader(
            cluster=self.cluster,
            node_id=self.node_id,
            journal_id=self.journal_id,
            segment=segment,
            previous_bytes=previous_bytes,
            term=self.term,
            voted_for=self.voted_for,
            incarnation=self.incarnation,
            base_index=self.base_index,
            next_index=self.next_index,
            founders=self.founders,
        )


class SegmentWriter:
    """Appends to the newest segment. One thread uses it at a time. After a failed call, every later call fails.

    After a failed fdatasync, the bytes may still be readable from the page cache without ever reaching the disk. A
    second fdatasync would then succeed without them.
    """

    def __init__(self, disk: Disk, state: JournalState, segment_bytes: int) -> None:
        self._disk = disk
        self.state = state
        """The journal's state after the last written record."""
        self.segment_bytes = segment_bytes
        """Size in bytes at which the writer rotates to a new segment."""
        self._file: AppendFile = disk.append(segment_name(state.segments[-1].number))
        self._seed = records.checksum_seed(state.journal_id, state.segments[-1].number)
        self._failure: BaseException | None = None
        self._mark_due = False

    def append(self, batch: Sequence[Record]) -> int:
        """Write ``batch`` and sync it. Returns how many segments can be deleted. Raises ``OSError``.

        A new writer's first batch has no mark before it, because recovered bytes may not be on disk.
        """
        with self._poison_on_error():
            version = max(self.state.version, _version_for(batch))
            if version > self.state.version or self.state.segments[-1].size >= self.segment_bytes:
                self._rotate(version)
            self._write((records.MARK, *batch) if self._mark_due else batch)
            self.state.apply(batch)
            self._file.sync()
            self._mark_due = True
            return self.state.obsolete_segments()

    def write_mark(self) -> None:
        """Write a mark after the last batch, and sync it."""
        with self._poison_on_error():
            if self._mark_due:
                self._write((records.MARK,))
                self._file.sync()
                self._mark_due = False

    def drop_obsolete_segments(self) -> None:
        """Delete the segments whose entries are all compacted or truncated."""
        with self._poison_on_error():
            count = self.state.obsolete_segments()
            for segment in self.state.segments[:count]:
                self._disk.remove(segment_name(segment.number))
            del self.state.segments[:count]
            if count:
                self._disk.sync_directory()

    def abandon(self) -> None:
        """Close the file after a disk failure, ignoring further errors."""
        with suppress(OSError):
            self._file.close()

    def close(self) -> None:
        """Write a last mark if nothing failed, and close the file."""
        try:
            if self._failure is None:
                self.write_mark()
        finally:
            self._file.close()

    @contextmanager
    def _poison_on_error(self) -> Iterator[None]:
        if self._failure is not None:
            raise OSError(errno.EIO, f"journal unusable since an earlier failure: {self._failure}")
        try:
            yield
        except BaseException as exc:
            self._failure = exc
            raise

    def _write(self, batch: Sequence[Record]) -> None:
        segment = self.state.segments[-1]
        data = records.encode(batch, self._seed, segment.size)
        self._file.write(data)
        segment.size += len(data)

    def _rotate(self, version: int) -> None:
        # Sync first, because the new header declares the whole old segment durable. Right after a start, that segment
        # may hold unsynced bytes.
        self._file.sync()
        self._file.close()
        old = self.state.segments[-1]
        new = create_segment(self._disk, self.state.header(old.number + 1, old.size), version)
        self.state.version = version
        self.state.segments.append(new)
        self._seed = records.checksum_seed(self.state.journal_id, new.number)
        self._file = self._disk.append(segment_name(new.number))
        self._mark_due = False  # like a mark, the new header proves that all earlier records are synced


def _version_for(batch: Sequence[Record]) -> int:
    """Return the lowest version of a segment that may hold all entries of the batch."""
    version = records.FORMAT_VERSION
    for record in batch:
        if type(record) is tuple:
            version = max(version, formats.segment_version(record[0]))
        elif isinstance(record, Reset):
            version = max(version, _version_for(record.entries))
    return version


def create_segment(disk: Disk, header: SegmentHeader, version: int = records.FORMAT_VERSION) -> Segment:
    """Create a segment with only a header, durably."""
    data = records.encode_header(header, version)
    write_atomically(disk, segment_name(header.segment), data)
    return Segment(header.segment, len(data))


def write_atomically(disk: Disk, name: str, data: bytes, temporary: str = TEMPORARY) -> None:
    """Replace the contents of ``name`` by ``data``, atomically and durably. ``temporary`` must not exist."""
    file = disk.append(temporary)
    try:
        file.write(data)
        file.sync()
    finally:
        file.close()
    disk.rename(temporary, name)
    disk.sync_directory()
