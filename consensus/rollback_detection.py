"""How far each other member has stored the log, so that one which returns with less is noticed.

A member that starts from an older copy of its data directory has forgotten acknowledgements. It could help to elect a
leader that lacks acknowledged writes, and cannot notice that itself. So the others remember for it:

- Every member sends a digest of its state about once per second (``digests``), when the entries up to there are on its
  disk. A leader also knows it from the acknowledgements.
- Only committed entries count. A member keeps those for ever, while a new leader may truncate others.
- The first message on each new link tells the receiver how far it was (``RejoinIndex``). Links keep the order, so a
  returning member reads it before any vote request, pre-vote or entry of the same sender. ``Bootstrap`` stops it if its
  log ends earlier.

The indexes are stored once per second at most, in a file of their own, which older versions ignore. This member's own
one is among them: if an older copy has helped to elect a leader after all, a member that still holds the lost entries
refuses to delete them. ``DESIGN.md`` lists what is not noticed.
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

STORE_SECONDS: Final = 1.0
"""Shortest time between two writes of the file. A member that is killed forgets what it learned since."""

GENERATION: Final = 1 << 32
"""Terms of a restored cluster are its generation times this and more (``bootstrap``). Others have generation 0."""

RETRY_SECONDS: Final = 10.0
"""Pause after a write that failed, for example because the disk is full."""

DURABLE_FORMAT: Final = 3
"""Members that read this log format send a digest when its entries are on their disk. Older ones may send it before."""

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(tuple[bytes, dict[str, int]])


def _checksum(content: bytes) -> bytes:
    return int(google_crc32c.value(content)).to_bytes(4, "big")


def encode(journal_id: bytes, indexes: dict[str, int]) -> bytes:
    """The content of the file: CRC32C, format and msgpack."""
    content = bytes((FORMAT_VERSION,)) + _encoder.encode((journal_id, indexes))
    return _checksum(content) + content


def decode(data: bytes) -> tuple[bytes, dict[str, int]]:
    """Return the id of the journal beside the file, and the indexes. Raises ``DataDamaged``."""
    checksum, content = data[:4], data[4:]
    if not content or _checksum(content) != checksum:
        raise DataDamaged("the checksum does not match")
    if content[0] != FORMAT_VERSION:
        raise DataDamaged(f"its format is {content[0]}, this version reads {FORMAT_VERSION}")
    return _decoder.decode(content[1:])


def load(disk: Disk, journal_id: bytes) -> dict[str, int]:
    """Read the indexes stored beside this journal. Without the file, or with one of another journal, there are none."""
    if FILE not in disk.names():
        return {}
    try:
        owner, indexes = decode(disk.read(FILE))
    except DataDamaged as exc:
        # The log does not depend on it, and the other members tell their indexes again within a second.
        log.warning("%s is ignored: %s", FILE, exc)
        return {}
    return indexes if owner == journal_id else {}


@dataclass(eq=False, repr=False)
class RollbackDetector:
    """The last committed entry that is known to be on the disk of each member."""

    core: RaftCore
    outbox: Outbox
    clock: Clock
    disk: Disk
    queue: DiskQueue
    indexes: dict[str, int] = field(init=False)
    """By member."""
    _stored: dict[str, int] = field(init=False)
    _writing: bool = False
    _not_before: float = float("-inf")

    def __post_init__(self) -> None:
        self.indexes = load(self.disk, self.core.journal.journal_id)
        self._stored = dict(self.indexes)

    def recover(self) -> None:
        """Continue with what was committed before this start. Raises ``DataDamaged`` if the log ends earlier."""
        index, last = self.indexes.get(self.core.node_id, 0), self.core.journal.last_index
        if index > last:
            raise DataDamaged(f"the log ends at entry {last}, and this member had stored entry {index}: {REPLACE}")
        self.core.recommit(index)

    def on_report(self, peer: str, message: StateDigest) -> None:
        """``peer`` has applied entry ``message.index``, and has stored the log up to there."""
        # Links are open to nodes that want to join. One of them may hold the log of another cluster.
        member = self.core.configuration.find(peer)
        is_admitted = peer in self.core.journal.founders or (member is not None and bool(member.journal_id))
        if is_admitted and message.format >= DURABLE_FORMAT:
            self._record(peer, message.index)

    def on_connected(self, peer: str) -> None:
        """The link to ``peer`` is up. Call it before anything else is sent."""
        self._update_from_core()
        index = self.indexes.get(peer, 0)
        if index or self.core.term >= GENERATION:
            self.outbox.send(peer, RejoinIndex(self.core.term, index, b""))

    def tick(self) -> None:
        """Store the indexes if they have changed. Call it several times per second."""
        if self._writing or self.clock() < self._not_before:
            return
        self._update_from_core()
        if self.indexes == self._stored:
            return
        self._writing = True
        self._not_before = self.clock() + STORE_SECONDS
        indexes = dict(self.indexes)

        def written(result: BaseException | None) -> None:
            self._writing = False
            if result is None:
                self._stored = indexes
            else:
                log.warning("%s is not written: %s", FILE, result)
                self._not_before = self.clock() + RETRY_SECONDS

        self.queue.submit(lambda: self._write(indexes), written)

    def close(self) -> None:
        """Store the indexes now. Close the disk queue first."""
        self._update_from_core()
        if self.indexes != self._stored:
            try:
                self._write(self.indexes)
            except OSError as exc:
                log.warning("%s is not written: %s", FILE, exc)

    def _write(self, indexes: dict[str, int]) -> None:
        if TEMPORARY in self.disk.names():  # of an attempt that failed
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
