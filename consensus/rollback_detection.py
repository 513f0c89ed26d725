"""Detects a member whose data directory was rolled back, by remembering how much of the log each member has stored.

A member that starts from an older copy of its data directory has forgotten acknowledgements. It could help elect a
leader that lacks acknowledged writes, and it cannot detect that by itself. So the other members remember its progress:

- Every member sends a digest of its state about once per second (``digests``), after the entries up to that index are
  on its disk. The leader also learns each follower's progress from acknowledgements.
- Only committed entries count. A member never loses those, whereas a new leader may truncate uncommitted ones.
- At the start of each new connection, the sender tells the receiver how far the receiver's log had reached
  (``RejoinIndex``). Connections preserve order, so a returning member reads this before any vote request, pre-vote or
  entry from the same sender. ``Bootstrap`` stops the member if its log ends earlier.

The indexes are persisted at most once per second, in a separate file. They include this
member's own index: if a rolled-back member has helped elect a leader after all, a member that still holds the lost
entries refuses to truncate them. ``DESIGN.md`` lists the rollbacks that cannot be detected.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, field
from typing import Final

import google_crc32c
import msgspec

from artemis.consensus.durability import Outbox
from artemis.consensus.environment import Clock, Disk, DiskQueue
from artemis.consensus.messages import RejoinIndex, StateDigest
from artemis.consensus.raft.core import RaftCore
from artemis.consensus.storage.recovery import REPLACE
from artemis.consensus.storage.segments import write_atomically
from artemis.errors import DataDamaged

log = logging.getLogger("artemis.consensus")

FILE: Final = "acknowledged.bin"
TEMPORARY: Final = "acknowledged.tmp"
FORMAT_VERSION: Final = 1

STORE_S: Final = 1.0
"""Minimum interval between writes of the file. A killed member forgets what it learned since the last write."""

GENERATION: Final = 1 << 32
"""A cluster that is restored from a backup gets a pseudo-random *generation* number, and its terms start at that number
times this value (``bootstrap``). A cluster that was never restored has generation 0."""

RETRY_S: Final = 10.0
"""Delay after a failed write, for example on a full disk."""


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(tuple[bytes, dict[str, int]])


def _checksum(content: bytes) -> bytes:
    return int(google_crc32c.value(content)).to_bytes(4, "big")


def encode(journal_id: bytes, indexes: dict[str, int]) -> bytes:
    """Encode the file: CRC32C, format version, then the journal id and the indexes as msgpack."""
    content = bytes((FORMAT_VERSION,)) + _encoder.encode((journal_id, indexes))
    return _checksum(content) + content


def decode(data: bytes) -> tuple[bytes, dict[str, int]]:
    """Return the id of the journal that the file belongs to, and the indexes. Raises ``DataDamaged``."""
    checksum, content = data[:4], data[4:]
    if not content or _checksum(content) != checksum:
        raise DataDamaged("the checksum does not match")
    if content[0] != FORMAT_VERSION:
        raise DataDamaged(f"its format is {content[0]}, this version reads {FORMAT_VERSION}")
    return _decoder.decode(content[1:])


def load(disk: Disk, journal_id: bytes) -> dict[str, int]:
    """Read the stored indexes. The result is empty if the file is missing, damaged, or belongs to another journal."""
    if FILE not in disk.names():
        return {}
    try:
        owner, indexes = decode(disk.read(FILE))
    except DataDamaged as exc:
        # The log does not depend on this file, and the other members report their indexes again within a second.
        log.warning("%s is ignored: %s", FILE, exc)
        return {}
    return indexes if owner == journal_id else {}


@dataclass(eq=False, repr=False)
class RollbackDetector:
    """Tracks the last committed entry that is known to be on each member's disk."""

    core: RaftCore
    outbox: Outbox
    clock: Clock
    disk: Disk
    queue: DiskQueue
    indexes: dict[str, int] = field(init=False)
    """Log index by node id, including this node."""
    _stored: dict[str, int] = field(init=False)
    _writing: bool = False
    _not_before: float = float("-inf")

    def __post_init__(self) -> None:
        self.indexes = load(self.disk, self.core.journal.journal_id)
        self._stored = dict(self.indexes)

    def recover(self) -> None:
        """Restore the commit index that the previous run persisted. Raises ``DataDamaged`` if the log ends before
        it."""
        index, last = self.indexes.get(self.core.node_id, 0), self.core.journal.last_index
        if index > last:
            raise DataDamaged(f"the log ends at entry {last}, and this member had stored entry {index}: {REPLACE}")
        self.core.recommit(index)

    def on_report(self, peer: str, message: StateDigest) -> None:
        """Record from a digest that ``peer`` has applied and stored the log up to ``message.index``."""
        # Nodes that want to join can connect too, and one of them may hold the log of another cluster.
        member = self.core.configuration.find(peer)
        if peer in self.core.journal.founders or (member is not None and member.journal_id):
            self._record(peer, message.index)

    def on_connected(self, peer: str) -> None:
        """Tell ``peer`` how far its log had reached. Must run before any Raft message is sent on the connection."""
        self._update_from_core()
        index = self.indexes.get(peer, 0)
        # A restored cluster always sends the message, because its term carries the generation.
        if index or self.core.term >= GENERATION:
            self.outbox.send(peer, RejoinIndex(self.core.term, index, b""))

    def tick(self) -> None:
        """Persist the indexes if they have changed. Call several times per second."""
        if self._writing or self.clock() < self._not_before:
            return
        self._update_from_core()
        if self.indexes == self._stored:
            return
        self._writing = True
        self._not_before = self.clock() + STORE_S
        indexes = dict(self.indexes)

        def written(result: BaseException | None) -> None:
            self._writing = False
            if result is None:
                self._stored = indexes
            else:
                log.warning("%s is not written: %s", FILE, result)
                self._not_before = self.clock() + RETRY_S

        self.queue.submit(lambda: self._write(indexes), written)

    def close(self) -> None:
        """Persist the indexes synchronously. The disk queue must be closed first."""
        self._update_from_core()
        if self.indexes != self._stored:
            try:
                self._write(self.indexes)
            except OSError as exc:
                log.warning("%s is not written: %s", FILE, exc)

    def _write(self, indexes: dict[str, int]) -> None:
        if TEMPORARY in self.disk.names():  # left by a failed attempt
            self.disk.remove(TEMPORARY)
        write_atomically(self.disk, FILE, encode(self.core.journal.journal_id, indexes), TEMPORARY)

    def _update_from_core(self) -> None:
        core = self.core
        if not core.alone:
            self._record(core.node_id, min(core.journal.synced_index, core.commit_index))
        if core.role == "leader":
            for peer in core.peers():
                self._record(peer, min(core.match_index(peer), core.commit_index))

    def _record(self, peer: str, index: int) -> None:
        if index > self.indexes.get(peer, 0):
            self.indexes[peer] = index
