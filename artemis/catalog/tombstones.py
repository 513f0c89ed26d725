"""Registrations that have ended, for the question why an instance is not there.

Changes (``artemis.changes``) soon make room for others. An end is kept until its instance registers again, or until
there are too many. The bounds are the same on all nodes, so another value needs a new log format.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable

import msgspec

from artemis.model import Cause, InstanceKey

ROWS_MAX = 20_000
BYTES_MAX = 4 * 1024 * 1024
"""Size of all encoded rows. They take up to four times as much memory."""

_encoder = msgspec.msgpack.Encoder()


class Tombstone(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """How the last registration of an instance ended."""

    key: InstanceKey
    ip: str | None
    because: Cause
    at_ms: int
    """Wall clock in milliseconds since 1970."""
    silent_ms: int
    """Time since its last renewal or registration, on the lease clock."""
    address: str | None
    """IP address of the client that unregistered it."""


class Tombstones(OrderedDict[InstanceKey, Tombstone]):
    """The last end of each instance that is not registered now, the oldest first. Change it with ``add`` and
    ``forget`` only."""

    def __init__(self, complete_since_ms: int = 0, rows: Iterable[Tombstone] = ()) -> None:
        super().__init__()
        self.complete_since_ms = complete_since_ms
        """Wall clock from which every end is known. 0: from the beginning."""
        self.size_bytes = 0
        """Size of all encoded rows. Read only."""
        for row in rows:
            self.add(row)

    def add(self, row: Tombstone) -> None:
        """Add the end of a registration. The oldest rows make room."""
        self[row.key] = row
        self.size_bytes += len(_encoder.encode(row))
        while len(self) > ROWS_MAX or self.size_bytes > BYTES_MAX:
            _, oldest = self.popitem(last=False)
            self.size_bytes -= len(_encoder.encode(oldest))
            self.complete_since_ms = max(self.complete_since_ms, oldest.at_ms)

    def forget(self, key: InstanceKey) -> None:
        """The instance is registered again."""
        row = self.pop(key, None)
        if row is not None:
            self.size_bytes -= len(_encoder.encode(row))
