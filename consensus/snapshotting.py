"""Taking, sending and installing snapshots.

- Taking: when the log has grown enough, the state is frozen (shallow copies) and encoded in slices between other work.
  The log is compacted only after the complete file has been renamed into place.
- Sending: one chunk at a time, each after the reply to the previous one, so that heartbeats never queue behind a
  snapshot.
- Installing: only after every byte is verified and on disk, and never over a newer state. The reply waits until the
  reset journal is on disk too (hazard E).

The lettered *hazards* are known failure modes of PySyncObj, listed in ``consensus/DESIGN.md``.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, field

from artemis import snapshot
from artemis.consensus.applied_state import AppliedState
from artemis.consensus.digests import StateDigests
from artemis.consensus.durability import Outbox
from artemis.consensus.environment import Clock, DiskQueue
from artemis.consensus.messages import RejoinIndex, SnapshotChunk, SnapshotReply
from artemis.consensus.raft.core import RaftCore
from artemis.consensus.settings import Limits
from artemis.consensus.storage.recovery import REPLACE
from artemis.consensus.storage.snapshot_store import SnapshotHeader, SnapshotReader, SnapshotStore
from artemis.consensus.timer import Timer
from artemis.errors import DataDamaged
from artemis.registry import Registry

log = logging.getLogger("artemis.consensus")

RESEND_S = 2.0
"""Resend interval of an unacknowledged chunk, whose reply may have been lost with its connection."""

RETRY_S = 10.0
"""Delay after a snapshot that could not be written, for example because the disk is full."""


@dataclass(slots=True)
class _Transfer:
    """A snapshot that is being sent to one follower."""

    reader: SnapshotReader
    rejoins: bytes | None = None
    """If the follower is rejoining after data loss, its journal ID."""
    offset: int = 0
    sent_at: float = 0.0


@dataclass(eq=False, repr=False)
class SnapshotManager:
    """Takes snapshots of this node's state, sends them to followers, and installs those of a leader."""

    core: RaftCore
    state: AppliedState
    outbox: Outbox
    clock: Clock
    timer: Timer
    digests: StateDigests
    store: SnapshotStore
    queue: DiskQueue
    limits: Limits
    replace_state: Callable[[Registry, int], None]
    """Called with the registry and the index of an installed snapshot."""
    on_installed: Callable[[int], None]
    """Called with the index of each received snapshot once this node has its state."""
    _transfers: dict[str, _Transfer] = field(default_factory=dict)
    _installing: tuple[int, int] | None = None
    _not_before: float = float("-inf")
    _pending_rejoins: dict[str, tuple[int, bytes]] = field(default_factory=dict)
    """Rejoining members that wait for a newer snapshot: (lowest index, journal id)."""

    @property
    def index(self) -> int:
        """The last entry in the newest snapshot, or 0."""
        return self.store.latest.index if self.store.latest else 0

    # -- start -------------------------------------------------------------------------------------------------------

    def recover(self) -> None:
        """Load the newest snapshot at startup. Raises ``DataDamaged`` if there is a gap between it and the journal."""
        journal = self.core.journal
        if self.store.latest is None:
            if journal.first_index > 1:
                raise DataDamaged(
                    f"the journal begins at entry {journal.first_index} and the snapshot before it is missing:"
                    f" restore that file, or {REPLACE}"
                )
            return
        header, state = self.store.load()
        if journal.first_index >= header.index:
            raise DataDamaged(
                f"the journal begins at entry {journal.first_index}, the newest snapshot ends at {header.index}:"
                f" entries between them are missing; restore those files, or {REPLACE}"
            )
        if journal.term_at(header.index) != header.term:
            # The process was killed after it installed the snapshot and before it reset the journal. The journal is
            # older, or differs from what is committed.
            journal.reset([header.previous, header.last], header.members)
        journal.configurations.restart(header.index, header.members, keep_later=True)
        self.core.restore(header.index)
        self.replace_state(snapshot.decode(state), header.index)

    # -- taking ------------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Take a snapshot if the log has grown enough, and repeat unanswered chunks."""
        now = self.clock()
        grown = self.core.applied_index - self.index
        too_long = grown >= self.limits.snapshot_log_entries
        if (too_long or (self._log_too_big() and grown > 1) or self._pending_rejoins) and now >= self._not_before:
            self.take()
        for peer, transfer in self._transfers.items():
            if now - transfer.sent_at >= RESEND_S:
                self._send_chunk(peer, transfer)

    def take(self) -> None:
        """Take a snapshot now, unless one is being written, nothing is new, or the state is known to be wrong."""
        index = self.core.applied_index
        if self.digests.quarantined is not None or self.store.writing or index <= self.index or index < 2:
            return
        position = index - self.core.journal.first_index
        if position < 1:
            return
        previous, last = self.core.journal[position - 1], self.core.journal[position]
        members = self.core.journal.configurations.since(index)[0]
        header = SnapshotHeader(self.store.cluster, index, last[2], previous, last, members)
        self.store.write(header, snapshot.encode(self.state.registry.freeze()), self.queue, self._on_written)

    def _on_written(self, result: SnapshotHeader | BaseException) -> None:
        if isinstance(result, BaseException):
            log.error("snapshot not written, the log keeps growing: %s", result)
            self._not_before = self.clock() + RETRY_S
            return
        log.info("snapshot up to entry %d written", result.index)
        for peer, (index, journal_id) in list(self._pending_rejoins.items()):
            self.send_from(peer, index, journal_id)
        keep_from = result.index - 1 - self._trailing(result.index - 1)
        if not self._log_too_big():
            # A follower that is receiving a snapshot needs the entries after it. Without them it would need the next
            # snapshot too, and so on if snapshots are taken faster than they are sent.
            keep_from = min([keep_from, *(transfer.reader.header.index - 1 for transfer in self._transfers.values())])
        if keep_from > self.core.journal.first_index:
            self.core.drop_prefix(keep_from)
            self.timer.wake()

    def _log_too_big(self) -> bool:
        return self.core.journal.entry_bytes >= max(self.limits.snapshot_log_bytes, self.store.size_bytes)

    def _trailing(self, index: int) -> int:
        """Return how many entries below ``index`` to keep, so that briefly disconnected followers need no snapshot."""
        journal, room = self.core.journal, self.limits.snapshot_log_bytes // 4
        most = min(self.limits.snapshot_trailing_entries, index - journal.first_index)
        for count in range(most):
            room -= len(journal[index - 1 - count - journal.first_index][0])
            if room < 0:
                return count
        return max(0, most)

    # -- sending, as leader ------------------------------------------------------------------------------------------

    def send(self, peer: str) -> None:
        """Send ``peer`` the newest snapshot, because the log no longer holds the entries that it needs."""
        if peer in self._transfers or self.store.latest is None:
            return
        self._start(peer, _Transfer(self.store.reader()))

    def _start(self, peer: str, transfer: _Transfer) -> None:
        self._transfers[peer] = transfer
        self.core.replication.in_snapshot.add(peer)
        log.info(
            "sending snapshot up to entry %d (%d bytes) to %s",
            transfer.reader.header.index,
            transfer.reader.total,
            peer,
        )
        self._send_chunk(peer, transfer)

    def send_from(self, peer: str, index: int, journal_id: bytes) -> None:
        """Send the rejoining ``peer`` a snapshot that ends at ``index`` or later."""
        self._end_transfer(peer)
        if self.index >= index:
            self._pending_rejoins.pop(peer, None)
            self._start(peer, _Transfer(self.store.reader(), rejoins=journal_id))
        else:
            self._pending_rejoins[peer] = (index, journal_id)
            self.take()

    def is_serving_rejoin(self, peer: str, journal_id: bytes) -> bool:
        """True if ``peer`` already gets a snapshot for this rejoin."""
        wanted, transfer = self._pending_rejoins.get(peer), self._transfers.get(peer)
        return (wanted is not None and wanted[1] == journal_id) or (
            transfer is not None and transfer.rejoins == journal_id
        )

    def on_reply(self, peer: str, reply: SnapshotReply) -> None:
        """Send the next chunk, or finish."""
        transfer = self._transfers.get(peer)
        if transfer is None or reply.index != transfer.reader.header.index:
            return
        if reply.next_offset >= transfer.reader.total:
            self._end_transfer(peer)
            self.core.replication.on_snapshot_installed(peer, reply.index)
            return
        transfer.offset = reply.next_offset
        self._send_chunk(peer, transfer)

    def on_disconnected(self, peer: str) -> None:
        """Abort the transfer to ``peer``. A later transfer resumes after the chunks that the follower already has."""
        self._pending_rejoins.pop(peer, None)
        self._end_transfer(peer)

    def stop_sending(self) -> None:
        """Abort all transfers, because the leadership ended."""
        self._pending_rejoins.clear()
        for peer in list(self._transfers):
            self._end_transfer(peer)

    def _end_transfer(self, peer: str) -> None:
        transfer = self._transfers.pop(peer, None)
        if transfer is not None:
            self.core.replication.in_snapshot.discard(peer)
            transfer.reader.release(self.queue)

    def _send_chunk(self, peer: str, transfer: _Transfer) -> None:
        transfer.sent_at = self.clock()
        offset, header = transfer.offset, transfer.reader.header

        def sent(data: bytes | BaseException) -> None:
            if self._transfers.get(peer) is not transfer or transfer.offset != offset:
                return
            if isinstance(data, BaseException):
                log.error("snapshot %d cannot be read: %s", header.index, data)
                self._end_transfer(peer)
                return
            term = self.core.term
            if transfer.rejoins is not None:
                # Repeated with each chunk, because the connection may have lost the previous ``RejoinIndex``.
                self.outbox.send(peer, RejoinIndex(term, header.index, transfer.rejoins))
            self.outbox.send(peer, SnapshotChunk(term, header.index, header.term, transfer.reader.total, offset, data))

        self.queue.submit(lambda: transfer.reader.read(offset, self.limits.snapshot_chunk_bytes), sent)

    # -- receiving, as follower --------------------------------------------------------------------------------------

    def on_chunk(self, peer: str, chunk: SnapshotChunk) -> None:
        """Store a chunk. Install the snapshot after the last one."""
        if self._has_entry(chunk.index, chunk.index_term):
            # Installing an older snapshot would undo applied entries (hazard E4). Still report it as installed: a
            # rejoining member that restarted after installing this snapshot has yet to complete its join.
            self.on_installed(chunk.index)
            self.outbox.send_when_durable(peer, SnapshotReply(self.core.term, chunk.index, chunk.total))
            return
        if self._installing is not None:
            return
        receiver = self.store.start_receive(chunk.index, chunk.index_term, chunk.total, self.queue)

        def written(result: int | BaseException) -> None:
            if isinstance(result, BaseException):
                log.error("snapshot %d cannot be stored: %s", chunk.index, result)
            elif result < chunk.total:
                self.outbox.send(peer, SnapshotReply(self.core.term, chunk.index, result))
            else:
                self._installing = (chunk.index, chunk.index_term)
                receiver.finish(verified)

        def verified(result: tuple[SnapshotHeader, bytes] | BaseException) -> None:
            if isinstance(result, BaseException):
                self._reject_snapshot(peer, chunk, result)
                return
            header, state = result

            def decoded(registry: Registry | BaseException) -> None:
                if isinstance(registry, BaseException):
                    self._reject_snapshot(peer, chunk, registry)
                else:
                    self._install(peer, chunk, header, registry)

            self.queue.submit(lambda: snapshot.decode(state), decoded)

        if not receiver.receive(chunk.offset, chunk.data, written):
            reply = SnapshotReply(self.core.term, chunk.index, receiver.next_offset)
            self.outbox.send(peer, reply)

    def _has_entry(self, index: int, term: int) -> bool:
        return index <= self.core.commit_index or self.core.journal.term_at(index) == term

    def _reject_snapshot(self, peer: str, chunk: SnapshotChunk, error: BaseException) -> None:
        log.error("snapshot %d from %s is not installed: %s", chunk.index, peer, error)
        self._installing = None
        self.outbox.send(peer, SnapshotReply(self.core.term, chunk.index, 0))

    def _install(self, peer: str, chunk: SnapshotChunk, header: SnapshotHeader, registry: Registry) -> None:
        self._installing = None
        if not self._has_entry(header.index, header.term):
            log.info("installed snapshot up to entry %d from %s", header.index, peer)
            self.core.journal.reset([header.previous, header.last], header.members)
            self.core.restore(header.index)
            self.replace_state(registry, header.index)
        self.on_installed(header.index)
        self.outbox.send_when_durable(peer, SnapshotReply(self.core.term, header.index, chunk.total))
        self.timer.wake()
