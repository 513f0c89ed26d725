"""Keys, their changes, and the step and condition with which a transaction writes them.

Values are confidential, so no ``repr`` shows one.
"""

from __future__ import annotations

from zlib import crc32

import msgspec

from artemis.access.actor import Actor
from artemis.part import Command, Precondition

SESSION_KEYS_MAX = 1_000
"""Maximum number of keys per session, because one log entry deletes them all when the session ends. Part of the log
format."""
RECEIPTS = "_bridge/"
"""Prefix of the *receipt* keys that ``artemis bridge`` writes in the same transaction as the keys it copies from
Consul. A key with the same revision as a receipt is an unmodified copy, which the bridge may replace or delete. Part of
the log format."""

_encode = msgspec.msgpack.Encoder().encode

_EVENT_OVERHEAD_BYTES = 64
_ERASED = -1
"""Placeholder checksum of an entry whose value was erased. The real checksum could reveal a short password."""


class KeyEntry(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A key with its value."""

    key: str
    value: bytes
    flags: int
    """64 bits that only clients interpret."""
    session_id: str | None
    """The session that owns the key. When the session ends, the key is deleted, unless it is ``locked`` and the session
    has Consul's ``release`` behaviour."""
    create_revision: int
    revision: int
    size: int
    """Bytes of the key and the value, as they count towards the quota."""
    checksum: int
    """Stored, so that deleting a prefix need not read the values."""
    lock_index: int = 0
    """Consul's count of acquisitions."""
    locked: bool = False
    """Whether the session has acquired the key as a Consul lock. If so, it stays the holder when others write the
    key."""

    @property
    def is_erased(self) -> bool:
        """Whether this is a result of ``without_value``. The current entry of a key never is."""
        return self.checksum == _ERASED

    def repeats(self, former: KeyEntry) -> bool:
        """Whether this entry comes from an identical put: only its revision differs from that of ``former``."""
        return (
            self.value == former.value
            and self.flags == former.flags
            and self.create_revision == former.create_revision
            and self.session_id == former.session_id
            and self.lock_index == former.lock_index
            and self.locked == former.locked
        )

    def without_value(self) -> KeyEntry:
        """A copy for a history that must not retain the value."""
        return msgspec.structs.replace(self, value=b"", checksum=_ERASED)

    def with_value(self, value: bytes, revision: int) -> KeyEntry:
        """A copy of the entry as if ``value`` had been put at ``revision``. ``size`` must already include the value."""
        lock = self.lock_index, self.locked
        checksum = entry_checksum(value, (self.key, self.flags, self.session_id, self.create_revision, revision, lock))
        return msgspec.structs.replace(self, value=value, revision=revision, checksum=checksum)

    def __repr__(self) -> str:
        return f"KeyEntry({self.key!r}, {len(self.value)} bytes, revision={self.revision})"


def entry_checksum(value: bytes, fields: tuple[str, int, str | None, int, int, tuple[int, bool]]) -> int:
    """``fields``: the key, flags, session, first and last revision, and the lock index with ``locked``."""
    return crc32(value, crc32(_encode(fields)))


class KeysChanged(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The writes of one transaction, or the deletions at the end of one session. They share a revision."""

    revision: int
    at_ms: int
    address: str | None
    """IP address of the client that made the change."""
    writes: tuple[KeyEntry | str, ...]
    """In order: an entry that was stored, or the name of a key that was deleted."""
    size: int
    """Bytes that count towards the size limit of the change history."""
    actor: Actor | None = None


def event_size(writes: list[KeyEntry | str]) -> int:
    sizes = [len(write) if isinstance(write, str) else write.size for write in writes]
    return sum(sizes) + _EVENT_OVERHEAD_BYTES * len(sizes)


class PutKey(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=1):
    key: str
    value: bytes
    flags: int = 0
    session_id: str | None = None

    @property
    def size(self) -> int:
        return len(self.key.encode()) + len(self.value)

    def __repr__(self) -> str:
        return f"PutKey({self.key!r}, {len(self.value)} bytes)"


class StoreKey(PutKey, frozen=True, tag=4):
    """A put that also sets the lock of the key. Never in the log: the state machine derives it from other commands."""

    lock_index: int = 0
    locked: bool = False


class DeleteKey(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=2):
    key: str


class DeletePrefix(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=3):
    prefix: str


KeyOperation = PutKey | DeleteKey | DeletePrefix


class WriteKeys(Command, frozen=True, tag=98):
    """A step of a transaction: apply the operations in order, at one revision."""

    since_format = 7
    operations: tuple[KeyOperation, ...]

    def fans_out(self) -> bool:
        return any(isinstance(operation, DeletePrefix) for operation in self.operations)

    def work(self) -> int:
        return len(self.operations)


class KeyVerb(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """One of Consul's operations on keys. ``artemis.keys.verbs`` has their rules."""

    verb: str
    key: str
    """A prefix for ``get-tree`` and ``delete-tree``."""
    value: bytes = b""
    flags: int = 0
    index: int = 0
    """The revision that the key must have."""
    session_id: str = ""

    @property
    def stores(self) -> bool:
        return self.verb in ("set", "cas", "lock", "unlock")

    @property
    def deletes(self) -> bool:
        return self.verb in ("delete", "delete-cas", "delete-tree")

    def __repr__(self) -> str:
        return f"KeyVerb({self.verb!r}, {self.key!r}, {len(self.value)} bytes)"


class ApplyVerbs(Command, frozen=True, tag=120):
    """A step of a transaction: apply the verbs in order, at one revision. If one fails, the transaction is aborted.

    No earlier step of the transaction may write keys.
    """

    since_format = 7
    verbs: tuple[KeyVerb, ...]

    def fans_out(self) -> bool:
        return any(each.verb == "delete-tree" for each in self.verbs)

    def work(self) -> int:
        return len(self.verbs)


class PrefixesUnchanged(Precondition, frozen=True, tag=120):
    """No key that starts with one of ``prefixes`` was written or deleted after ``revision``."""

    prefixes: tuple[str, ...]
    revision: int


class KeyHasRevision(Precondition, frozen=True, tag=91):
    """The key was last written at ``revision``. 0: it does not exist."""

    key: str
    revision: int
