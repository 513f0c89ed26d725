"""Replays the journal's segments: at start (``recover``), and after a disk failure (``rebuild``).

At start, a torn write at the end is truncated, and any other corruption is refused. A power cut may undo the deletion
of some old segments (1 is back, 2 is gone, 3 exists), so replay starts after the last gap and checks that no needed
entry is missing.

After a failed write or fsync, the newest segment cannot be trusted. The kernel may have marked pages clean that never
reached the disk, and a second fsync would succeed without them. So all files are replayed as at start, and the newest
segment is rewritten and synced. Then everything that exists only in memory is appended as one batch.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final, TypeAlias

from artemis.consensus.environment import Disk
from artemis.consensus.messages import LogEntry
from artemis.consensus.storage import records
from artemis.consensus.storage.formats import UnsupportedFormat
from artemis.consensus.storage.records import (
    Admit,
    Base,
    DecodeFailure,
    Mark,
    Record,
    Reset,
    SegmentHeader,
    Start,
    Truncate,
    Vote,
)
from artemis.consensus.storage.segments import (
    TEMPORARY,
    JournalState,
    Segment,
    SegmentWriter,
    create_segment,
    segment_name,
    write_atomically,
)
from artemis.errors import DataDamaged, InvalidInput

REPLACE: Final = (
    "empty the directory and start this member once with --rejoin. Restore a backup only in a cluster of one: it lacks"
    " the writes acknowledged since"
)


_NAME: Final = re.compile(r"journal-(\d{12})\.log")
_START_BYTES: Final = 64 * 1024
_SNAPSHOT: Final = re.compile(r"snapshot-.*\.bin")

Precheck: TypeAlias = Callable[[Disk, list[LogEntry]], None]
"""Inspects a data directory and its log before recovery writes anything, and raises to refuse them."""


@dataclass(slots=True)
class RecoveredLog:
    """The result of replaying all segments. ``cut_bytes`` is the size of the torn write that was truncated."""

    state: JournalState
    entries: list[LogEntry]
    cut_bytes: int
    created: bool


def recover(
    disk: Disk, *, cluster: str, node_id: str, new_journal_id: bytes, precheck: Precheck | None = None
) -> RecoveredLog:
    """Replay all segments and truncate a torn write.

    Raises ``DataDamaged``, ``InvalidInput`` or ``OSError``.
    """
    names = disk.names()
    numbers = sorted(int(found[1]) for name in names if (found := _NAME.fullmatch(name)))
    if not numbers:
        _refuse_snapshot_without_journal(names)
        _clean_up(disk, names)
        state = JournalState(cluster, node_id, new_journal_id)
        state.segments.append(create_segment(disk, state.header(1, 0)))
        return RecoveredLog(state, [], 0, created=True)
    run = _after_last_gap(numbers)
    replay = _Replay(disk, run[-1])
    for number in run:
        replay.segment(number, cluster, node_id)
    replay.finish()
    if precheck is not None:
        precheck(disk, replay.entries)
    _clean_up(disk, names)
    # Rewritten, not just truncated: after a failed sync the page cache may hold bytes that no later sync writes. A
    # restarted node would rely on them, acknowledge later entries, and lose both in a power cut.
    write_atomically(disk, segment_name(run[-1]), replay.newest_bytes)
    for number in numbers[: len(numbers) - len(run)]:
        disk.remove(segment_name(number))
    return RecoveredLog(replay.state, replay.entries, replay.cut_bytes, created=False)


def recovery_bytes(directory: Path) -> int:
    """The free space that ``recover`` needs for its copy of the newest segment, and a start for its first records."""
    sizes = {path.name: path.stat().st_size for path in directory.glob("*") if _is_journal_file(path.name)}
    left_over_bytes = sizes.pop(TEMPORARY, 0)  # deleted before the copy is made
    return (sizes[max(sizes)] if sizes else 0) - left_over_bytes + _START_BYTES


def _is_journal_file(name: str) -> bool:
    return name == TEMPORARY or _NAME.fullmatch(name) is not None


def _clean_up(disk: Disk, names: list[str]) -> None:
    """Finish what a killed process left half done."""
    if TEMPORARY in names:
        disk.remove(TEMPORARY)
    # A process may have been killed between rename and directory sync. A power cut would then delete the segment, with
    # everything appended to it from now on.
    disk.sync_directory()


def _after_last_gap(numbers: list[int]) -> list[int]:
    start = len(numbers) - 1
    while start and numbers[start - 1] == numbers[start] - 1:
        start -= 1
    return numbers[start:]


def _refuse_snapshot_without_journal(names: list[str]) -> None:
    """Refuse a snapshot without a journal: a single node would continue from it and lose all later entries."""
    for name in names:
        if _SNAPSHOT.fullmatch(name):
            raise DataDamaged(
                f"{name} is there, but the journal is missing: keep a copy of what is left; then {REPLACE}"
            )


class _Replay:
    """Applies the records of all segments to an empty log."""

    def __init__(self, disk: Disk, newest: int) -> None:
        self._disk = disk
        self._newest = newest
        self._first = 0
        self.state = JournalState("", "", b"")
        self.entries: list[LogEntry] = []
        self.cut_bytes = 0
        self.newest_bytes = b""
        """The content of the newest segment, without a torn write at its end."""

    def segment(self, number: int, cluster: str, node_id: str) -> None:
        name = segment_name(number)
        data = self._disk.read(name)
        decoded = records.decode_header(data)
        if isinstance(decoded, DecodeFailure):
            raise UnsupportedFormat(name, decoded.reason) if decoded.intact else damaged(name, 0, decoded.reason)
        header, offset = decoded
        if header.segment != number:
            raise damaged(name, 0, f"it is segment {header.segment} under another name")
        if header.cluster != cluster:
            raise InvalidInput(
                "cluster_name", f"the data directory belongs to cluster {header.cluster!r}, not {cluster!r}"
            )
        if header.node_id != node_id:
            raise InvalidInput("node_id", f"the data directory belongs to node {header.node_id!r}, not {node_id!r}")
        self._enter(name, header)
        self.state.version = records.version_of(data)
        segment = Segment(number, len(data))
        self.state.segments.append(segment)
        seed = records.checksum_seed(header.journal_id, number)
        while offset < len(data):
            record = records.decode(data, seed, offset)
            if isinstance(record, DecodeFailure):
                self._cut_or_refuse(name, data, seed, offset, record)
                segment.size = offset
                break
            self._apply(name, offset, record[0])
            offset = record[1]
        self.newest_bytes = data[: segment.size]

    def finish(self) -> None:
        """Check that the replayed entries reach back to the first one that is not compacted."""
        if self._first != self.state.base_index:
            raise damaged(
                segment_name(self.state.segments[0].number),
                0,
                f"entries {self.state.base_index} to {self._first - 1} are missing: an older segment is gone",
            )

    def _enter(self, name: str, header: SegmentHeader) -> None:
        before = self.state
        # The first header supplies the state of the deleted segments. Later ones must match the replayed state.
        if not before.segments:
            self.state = JournalState(
                cluster=header.cluster,
                node_id=header.node_id,
                journal_id=header.journal_id,
                term=header.term,
                voted_for=header.voted_for,
                incarnation=header.incarnation,
                base_index=header.base_index,
                next_index=header.next_index,
                founders=header.founders,
            )
            self._first = header.next_index
        elif header != before.header(before.segments[-1].number + 1, before.segments[-1].size):
            raise damaged(name, 0, "the segment does not continue the one before it, whose end is missing or changed")

    def _cut_or_refuse(self, name: str, data: bytes, seed: int, offset: int, failure: DecodeFailure) -> None:
        if failure.intact:
            raise UnsupportedFormat(f"{name} at byte {offset}", failure.reason)
        if segment_name(self._newest) != name:
            raise damaged(name, offset, failure.reason + ", and newer segments follow")
        mark = records.find_mark(data, seed, offset)
        if mark is not None:
            raise damaged(name, offset, f"{failure.reason}, but the mark at {mark} says it was synced")
        self.cut_bytes = len(data) - offset

    def _apply(self, name: str, offset: int, record: Record) -> None:
        if type(record) is tuple:
            if self.state.next_index not in (0, record[1]):
                raise damaged(name, offset, f"entry {record[1]} where {self.state.next_index} must be")
            if not self.entries and not self.state.next_index:
                self._first = record[1]
            self.entries.append(record)
        else:
            self._apply_control(name, offset, record)
        self.state.apply((record,))

    def _apply_control(self, name: str, offset: int, record: Record) -> None:
        match record:
            case Truncate(index) | Base(index):
                if not self.state.base_index <= index <= self.state.next_index:
                    raise damaged(name, offset, f"{record} outside the log that ends before {self.state.next_index}")
                keep = max(0, index - self._first)
                if isinstance(record, Truncate):
                    del self.entries[keep:]
                    self._first = min(self._first, index)
                else:
                    del self.entries[:keep]
                    self._first = max(self._first, index)
            case Reset(entries):
                self.entries = list(entries)
                self._first = entries[0][1] if entries else 0
            case Start() | Vote() | Admit() | Mark():
                pass
            case _:
                raise damaged(name, offset, f"unexpected {record!r}")


def damaged(name: str, offset: int, reason: str) -> DataDamaged:
    """Build the error for a corrupt segment, with advice for the operator."""
    return DataDamaged(
        f"{name} at byte {offset}: {reason}. The node does not start on damaged data: acknowledged writes may be "
        f"missing from it. Check the disk and keep a copy of the data directory; then {REPLACE}"
    )


def rebuild(disk: Disk, target: JournalState, entries: list[LogEntry], segment_bytes: int) -> SegmentWriter:
    """Make the disk hold ``target`` and ``entries``, which are a copy of the in-memory journal.

    Raises ``OSError`` if the disk still fails, ``DataDamaged`` if data is lost.
    """
    found = recover(disk, cluster=target.cluster, node_id=target.node_id, new_journal_id=target.journal_id)
    writer = SegmentWriter(disk, found.state, segment_bytes)
    try:
        writer.append(_missing_state(found.state, target) + _missing_entries(found.entries, entries))
        return writer
    except BaseException:
        writer.close()
        raise


def _missing_state(state: JournalState, target: JournalState) -> list[Record]:
    """Return the records that give the journal on disk the incarnation, vote and founders of ``target``."""
    records: list[Record] = [Start(target.incarnation)]
    if (state.term, state.voted_for) != (target.term, target.voted_for):
        records.append(Vote(target.term, target.voted_for))
    if state.founders != target.founders:
        records.append(Admit(target.founders))
    return records


def _missing_entries(on_disk: list[LogEntry], wanted: list[LogEntry]) -> list[Record]:
    # Without an overlap, start over. A ``Reset`` holds at most two entries, which bounds its size.
    if not wanted or not on_disk or wanted[0][1] > on_disk[-1][1] or wanted[0][1] < on_disk[0][1]:
        return [Reset(tuple(wanted[:2])), *wanted[2:]]
    skipped = wanted[0][1] - on_disk[0][1]
    same = 0
    kept = on_disk[skipped:]
    while same < min(len(kept), len(wanted)) and kept[same] == wanted[same]:
        same += 1
    records: list[Record] = []
    if same < len(kept):
        records.append(Truncate(kept[same][1]))
    records += wanted[same:]
    if skipped:
        records.append(Base(wanted[0][1]))
    return records
