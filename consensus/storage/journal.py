"""The write-ahead log of one node: term, vote and Raft entries, in memory and on disk.

PySyncObj expects every call to be durable at once. Here a call only changes memory and queues a record. ``begin_sync``
then writes all queued records with one fdatasync, outside the event loop (group commit). Each record increments the log
sequence number, ``lsn``. A vote or acknowledgement is held back until ``synced_lsn`` has reached its ``lsn``
(``durability``), so a crash loses only what no other node has been told.

Limits: the journal stores no commit index, because one that is ahead of the log would let a node treat new entries as
committed without a quorum. At start, only ``rollback_detection`` notices that the newest segment was deleted by hand. A
*mark* is a record that proves that everything before it was synced. One is written with the next batch, or after one to
two idle seconds. Until then, a flipped bit in the last batch looks like a torn write, and is truncated.

The lettered *hazards* are known failure modes of PySyncObj, listed in ``consensus/DESIGN.md``.
"""

from __future__ import annotations

import errno
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import Final, overload

from artemis.consensus.environment import Disk, DiskQueue, Random
from artemis.consensus.members import MEMBERS, Configuration, Configurations
from artemis.consensus.messages import LogEntry
from artemis.consensus.storage import recovery
from artemis.consensus.storage.records import COMMAND_BYTES_MAX, Admit, Base, Record, Reset, Start, Truncate, Vote
from artemis.consensus.storage.segments import JournalState, SegmentWriter

SEGMENT_BYTES: Final = 64 * 1024 * 1024

SLICE_ENTRIES_MAX: Final = 4096
"""Most entries in an open-ended slice. PySyncObj reads ``log[n:]`` for each batch and uses only its start. Copying all
of it would make the catch-up of a follower quadratic (0.8 ms per batch with 100,000 entries). The cap is also safe for
PySyncObj's only other open-ended slice, of which it uses the first two entries."""

FREE_ENTRIES_MAX: Final = 8192
"""Dropped entries freed at a time. Freeing 100,000 at once would stall the loop for 12 ms."""

_NO_INDEX: Final = 1 << 64

_START_RANDOM_BITS: Final = 20


def _next_start(number: int, random_bytes: bytes) -> Start:
    """Return a ``Start`` record with an incarnation above ``number``.

    An incarnation identifies one start of this node. Its random part keeps it distinct from that of an earlier start
    whose data was lost. Otherwise the outcomes of that start's proposals would be taken for those of new proposals.
    """
    return Start(number + 1 + int.from_bytes(random_bytes[:4], "big"))


@dataclass(frozen=True, slots=True)
class Recovery:
    """What ``Journal.open`` found on disk."""

    cut_bytes: int
    """Size of the torn write that was truncated. It was never acknowledged."""
    created: bool


class Journal:
    """The log, term and vote of one node. All calls come from the engine's thread. ``open`` and ``close`` block."""

    def __init__(self, disk: Disk, recovered: recovery.RecoveredLog, writer: SegmentWriter) -> None:
        state = recovered.state
        self._disk = disk
        self._writer = writer
        self._entries = recovered.entries
        self.first_index = self.last_index = 0
        """The indexes of the first and the last entry, or 0. Not properties: a commit reads them dozens of times."""
        self._update_indexes()
        self.entry_bytes = _command_bytes(recovered.entries)
        """Size of all commands in memory."""
        self._next_index = state.next_index
        self._term = state.term
        self._voted_for = state.voted_for
        self._dropped: list[LogEntry] = []
        """Compacted entries, kept so that they are freed in small steps (``FREE_ENTRIES_MAX``)."""
        self._pending: list[Record] = []
        # The lowest log index changed by queued records and by the running sync. Everything below is durable.
        self._pending_low = _NO_INDEX
        self._in_flight_low = _NO_INDEX
        self._queue: DiskQueue | None = None
        self._idle = True
        self._marked = True
        self.incarnation = state.incarnation
        self.journal_id = state.journal_id
        self.founders = dict(state.founders)
        """The journal id of each member at bootstrap. Empty until this member is admitted (``bootstrap``)."""
        self.configurations = Configurations()
        for command, index, _term in self._entries:
            if command[:1] == MEMBERS:
                self.configurations.append(index, command)
        self.recovery = Recovery(recovered.cut_bytes, recovered.created)
        self.lsn = 0
        """Log sequence number: how many records this process has queued."""
        self.synced_lsn = 0
        """The ``lsn`` up to which all records are durable."""
        self._vote_lsn = 0
        self.syncing = False
        self.failure: OSError | None = None
        """The disk error that prevents further writes, or None. Only ``repair`` clears it."""

    @classmethod
    def open(
        cls,
        disk: Disk,
        *,
        node_id: str,
        cluster: str,
        rng: Random,
        wall_ms: int,
        segment_bytes: int = SEGMENT_BYTES,
        precheck: recovery.Precheck | None = None,
    ) -> Journal:
        """Lock the directory, recover its data, and store a new incarnation.

        Raises ``DataDamaged``, ``InvalidInput`` (data of another node or cluster) or ``OSError`` (used by another
        process, or the disk fails). The lock is then released. ``precheck`` may refuse the data before it is changed.
        """
        disk.lock()
        try:
            random_bytes = rng.getrandbits(128).to_bytes(16, "big")
            recovered = recovery.recover(
                disk, cluster=cluster, node_id=node_id, new_journal_id=random_bytes, precheck=precheck
            )
            writer = SegmentWriter(disk, recovered.state, segment_bytes)
            # The new incarnation must exceed those of all earlier starts, even if the wall clock was set back.
            start = _next_start(max(recovered.state.incarnation, wall_ms << _START_RANDOM_BITS), random_bytes)
            # This sync includes bytes that a killed process had written but not synced.
            writer.append((start,))
            writer.write_mark()
            writer.drop_obsolete_segments()
            return cls(disk, recovered, writer)
        except BaseException:
            disk.unlock()
            raise

    # -- the methods that PySyncObj calls ----------------------------------------------------------------------------

    def add(self, command: bytes, idx: int, term: int) -> None:
        """Append one entry. Raises ``ValueError`` if it does not continue the log or is too large."""
        if idx != self._next_index and self._next_index:
            raise ValueError(f"entry {idx}: the log continues with {self._next_index}")
        size = len(command)
        if size > COMMAND_BYTES_MAX:
            raise ValueError(f"entry {idx}: a command of {size} bytes; at most {COMMAND_BYTES_MAX} are allowed")
        entry = (command, idx, term)
        self._entries.append(entry)
        self.first_index = self.first_index or idx
        self.last_index = idx
        self.entry_bytes += size
        self._next_index = idx + 1
        if idx < self._pending_low:
            self._pending_low = idx
        self._pending.append(entry)
        self.lsn += 1
        if command[:1] == MEMBERS:
            self.configurations.append(idx, command)

    def deleteEntriesFrom(self, entryFrom: int) -> None:
        """Delete the entries from position ``entryFrom`` on."""
        count = len(self._entries)
        if entryFrom == count:
            return
        if not 0 < entryFrom < count:
            raise ValueError(f"position {entryFrom} of {count} entries; at least one must stay, see deleteEntriesTo")
        index = self._entries[entryFrom][1]
        self.entry_bytes -= _command_bytes(self._entries[entryFrom:])
        del self._entries[entryFrom:]
        self._update_indexes()
        self._next_index = index
        self._enqueue(Truncate(index), low=index)
        self.configurations.truncate(index)

    def deleteEntriesTo(self, entryTo: int) -> None:
        """Delete the entries before position ``entryTo``. At least one must stay.

        After a restart, an empty log would look like lost data.
        """
        if not 0 <= entryTo < max(1, len(self._entries)):
            raise ValueError(f"position {entryTo} would leave nothing of {len(self._entries)} entries")
        if entryTo == 0:
            return
        dropped = self._entries[:entryTo]
        del self._entries[:entryTo]
        self._update_indexes()
        if len(dropped) < len(self._entries):  # sum up whichever part is shorter
            self.entry_bytes -= _command_bytes(dropped)
        else:
            self.entry_bytes = _command_bytes(self._entries)
        self._dropped += dropped
        self._enqueue(Base(self._entries[0][1]), low=_NO_INDEX)

    @overload
    def __getitem__(self, item: int) -> LogEntry: ...

    @overload
    def __getitem__(self, item: slice) -> list[LogEntry]: ...

    def __getitem__(self, item: int | slice) -> LogEntry | list[LogEntry]:
        if isinstance(item, int):
            return self._entries[item]
        if item.stop is None and (item.start or 0) >= 0:
            start = item.start or 0
            return self._entries[start : start + SLICE_ENTRIES_MAX]
        return self._entries[item]

    def __len__(self) -> int:
        return len(self._entries)

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:
        """Do nothing: the commit index is volatile in Raft, and stock PySyncObj stores wrong ones (hazards D7, H)."""

    def getRaftCommitIndex(self) -> int:
        """Return the index of the first entry, which is certainly committed."""
        return self.first_index or 1

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:
        """Store term and vote. Raises ``ValueError`` for an older term or a second vote in one term."""
        if (term, votedForNodeId) == (self._term, self._voted_for):
            return
        if term < self._term or (term == self._term and self._voted_for is not None):
            raise ValueError(
                f"vote for {votedForNodeId!r} in term {term} after one for {self._voted_for!r} in {self._term}"
            )
        self._term, self._voted_for = term, votedForNodeId
        self._enqueue(Vote(term, votedForNodeId), low=_NO_INDEX)
        self._vote_lsn = self.lsn

    def getCurrentTerm(self) -> int:
        """Return the current term."""
        return self._term

    def getVotedForNodeId(self) -> str | None:
        """Return the candidate that this node voted for in the current term, or None."""
        return self._voted_for

    def onOneSecondTimer(self) -> None:
        """Write a mark after the last batch if the journal has been idle since the previous call."""
        del self._dropped[-FREE_ENTRIES_MAX:]
        idle = self._idle and not self._pending and not self.syncing
        self._idle = True
        if idle and self._queue is not None and self.failure is None and not self._marked:
            self._marked = True
            self._queue.submit(self._writer.write_mark, self.on_maintenance_done)

    # -- for the engine ----------------------------------------------------------------------------------------------

    def _update_indexes(self) -> None:
        self.first_index = self._entries[0][1] if self._entries else 0
        self.last_index = self._entries[-1][1] if self._entries else 0

    @property
    def last_term(self) -> int:
        """Term of the last entry, or 0."""
        return self._entries[-1][2] if self._entries else 0

    def term_at(self, index: int) -> int | None:
        """Term of an entry, or None if the log does not hold it."""
        if 0 < self.first_index <= index <= self.last_index:
            return self._entries[index - self.first_index][2]
        return None

    def reset(self, entries: list[LogEntry], members: Configuration | None = None) -> None:
        """Replace the log by ``entries`` (two at most) after a snapshot was installed. Atomic, also in a crash.

        ``members``: the configuration in the snapshot.
        """
        for before, entry in pairwise(entries):
            if entry[1] != before[1] + 1:
                raise ValueError(f"entry {entry[1]} behind entry {before[1]}")
        if any(len(entry[0]) > COMMAND_BYTES_MAX for entry in entries) or len(entries) > 2:
            raise ValueError(f"at most two entries, each at most {COMMAND_BYTES_MAX} bytes")
        self._entries = list(entries)
        self._update_indexes()
        self.entry_bytes = _command_bytes(entries)
        self._next_index = entries[-1][1] + 1 if entries else 0
        self._enqueue(Reset(tuple(entries)), low=0)
        self.configurations.restart(self.last_index, members, keep_later=False)

    @property
    def disk_bytes(self) -> int:
        """Size of all files of the journal."""
        return sum([segment.size for segment in self._writer.state.segments])

    @property
    def segment_version(self) -> int:
        """The version of the newest segment, which is the newest log format ever written (``formats``)."""
        return self._writer.state.version

    @property
    def synced_index(self) -> int:
        """Index of the last entry that is durable, or 0."""
        last, low = self.last_index, min(self._pending_low, self._in_flight_low)
        return last if last < low else max(0, low - 1)

    @property
    def is_vote_synced(self) -> bool:
        """True if the current term and vote are durable."""
        return self.synced_lsn >= self._vote_lsn

    @property
    def is_sync_due(self) -> bool:
        """True if records wait to be written, and no sync is running."""
        return not self.syncing and bool(self._pending)

    def number_start(self, above: int) -> None:
        """Give this start a new incarnation above ``above`` and above the current one."""
        start = _next_start(max(above, self.incarnation), self.journal_id)
        self.incarnation = start.incarnation
        self._enqueue(start, low=_NO_INDEX)

    def admit(self, founders: dict[str, bytes]) -> None:
        """Record that this member is admitted to the cluster, and may vote and acknowledge."""
        self.founders = dict(founders)
        self._enqueue(Admit(tuple(sorted(founders.items()))), low=_NO_INDEX)

    def begin_sync(self, queue: DiskQueue, done: Callable[[OSError | None], None]) -> None:
        """Write all pending records as one job of ``queue``. ``done`` gets None, or the error.

        Does nothing if nothing is pending or a sync is running; call it again after ``done``. Always use one queue.
        """
        if self.syncing or not self._pending:
            return
        batch, self._pending = self._pending, []
        # ``_in_flight_low`` is not reset after a failed sync, so the entries of that sync do not count as synced.
        self._in_flight_low = min(self._in_flight_low, self._pending_low)
        self._pending_low = _NO_INDEX
        self.syncing = True
        self._idle = self._marked = False
        self._queue = queue
        queue.submit(partial(self._writer.append, batch), partial(self._synced, self.lsn, done))

    def repair(self, queue: DiskQueue, done: Callable[[Exception | None], None]) -> None:
        """Try to store everything in memory after a failure (``recovery.rebuild``).

        ``done`` gets None when the journal works again, else the error. Then call it again later.
        """
        if self.syncing:
            return
        self._pending = []
        self._in_flight_low, self._pending_low = min(self._in_flight_low, self._pending_low), _NO_INDEX
        self.syncing = True
        state, old = self._writer.state, self._writer
        target = JournalState(
            cluster=state.cluster,
            node_id=state.node_id,
            journal_id=self.journal_id,
            term=self._term,
            voted_for=self._voted_for,
            incarnation=self.incarnation,
            founders=tuple(sorted(self.founders.items())),
        )
        entries = list(self._entries)

        def job() -> SegmentWriter:
            old.abandon()
            return recovery.rebuild(self._disk, target, entries, old.segment_bytes)

        queue.submit(job, partial(self._repaired, self.lsn, done))

    def _repaired(
        self,
        lsn: int,
        done: Callable[[Exception | None], None],
        result: SegmentWriter | BaseException,
    ) -> None:
        self.syncing = False
        if isinstance(result, Exception):
            done(result)
            return
        if isinstance(result, BaseException):
            raise result
        self._writer = result
        self.failure = None
        self.synced_lsn = lsn
        self._in_flight_low = _NO_INDEX
        done(None)

    def close(self) -> None:
        """Write pending records if nothing failed, and unlock the directory. Close the disk queue first."""
        try:
            if self.failure is not None:
                self._writer.abandon()
                return
            if self._pending:
                self._writer.append(self._pending)
            self._writer.close()
        finally:
            self._disk.unlock()

    def _enqueue(self, record: Record, low: int) -> None:
        self._pending.append(record)
        self._pending_low = min(self._pending_low, low)
        self.lsn += 1

    def _synced(self, lsn: int, done: Callable[[OSError | None], None], result: int | BaseException) -> None:
        self.syncing = False
        self._idle = False  # otherwise a mark would follow every slow sync, and delay the next one
        if isinstance(result, BaseException):
            self._fail(result)
            done(self.failure)
            return
        self.synced_lsn = lsn
        self._in_flight_low = _NO_INDEX
        del self._dropped[-FREE_ENTRIES_MAX:]
        if result and self._queue is not None:
            self._queue.submit(self._writer.drop_obsolete_segments, self.on_maintenance_done)
        done(None)

    def on_maintenance_done(self, result: BaseException | None) -> None:
        """Record the result of a disk job other than a sync. After an error, the journal needs a repair."""
        if isinstance(result, BaseException):
            self._fail(result)

    def _fail(self, result: BaseException) -> None:
        if self.failure is None:
            self.failure = result if isinstance(result, OSError) else OSError(errno.EIO, f"journal: {result!r}")


def _command_bytes(entries: list[LogEntry]) -> int:
    return sum([len(entry[0]) for entry in entries])
