"""Tombstones: how each instance that is no longer registered was removed, for ``artemis why``.

The bounded change history soon forgets a removal. A tombstone stays until its instance registers again, or until there
are too many. The bounds are part of the log format.
"""

from __future__ import annotations

from collections import OrderedDict
from itertools import chain

import msgspec

from artemis import formats
from artemis.access.actor import Actor
from artemis.catalog.machines import machine_of
from artemis.leases.table import renewed_ms
from artemis.model import Cause, InstanceKey, Record
from artemis.part import Part, Section, SectionReader, State

ROWS_MAX = 20_000
BYTES_MAX = 4 * 1024 * 1024
"""Limit for all encoded tombstones. In memory they take up to four times as much."""

_encoder = msgspec.msgpack.Encoder()


class Tombstone(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """How the last registration of an instance ended."""

    key: InstanceKey
    ip: str | None
    """Since format 6, the host of its URL if the instance had no ``ip``."""
    because: Cause
    at_ms: int
    """Wall clock in milliseconds since 1970."""
    silent_ms: int
    """Time between the instance's last renewal or registration and its removal. 0 if it had no lease."""
    address: str | None
    """IP address of the client that unregistered the instance."""
    revision: int = 0
    """Revision of the removal, which orders the tombstone among other history events. 0 before format 9."""
    actor: Actor | None = None
    crash: str | None = None
    """How the instance's program crashed, if an unregistration said so, also a late one. Since format 12."""

    def stored(self) -> tuple[object, ...]:
        """The fields to encode. The last ones are left out unless they are set, because older formats lack them."""
        fields = msgspec.structs.astuple(self)
        if self.crash is not None:
            return fields
        if not self.revision:
            return fields[:-3]
        return fields[:-2] if self.actor is None else fields[:-1]

    @property
    def size(self) -> int:
        """Size as it counts towards ``BYTES_MAX``."""
        return len(_encoder.encode(self.stored()))


class Tombstones(Part):
    """The part that holds the tombstones."""

    name = "tombstones"
    since_format = 4

    def __init__(self, state: State) -> None:
        self.by_key = OrderedDict[InstanceKey, Tombstone]()
        """The oldest first."""
        self.complete_since_ms = 0
        """Wall clock from which every removal is known. 0: since the cluster was created."""
        self.size_bytes = 0
        self.losses: dict[str, Tombstone] = {}
        """By service, the latest removal if nobody unregistered that instance, the oldest first. Only the entries of
        services without instances are sure to be the same on every node. From log format 9,
        ``artemis.outages.losses`` is used instead."""

    def on_register(self, key: InstanceKey) -> None:
        self.losses.pop(key.service_id, None)
        if self.by_key and (tombstone := self.by_key.pop(key, None)) is not None:
            self.size_bytes -= tombstone.size

    def on_remove(self, record: Record, cause: Cause, state: State) -> None:
        if state.log_format >= self.since_format:
            silent_ms = 0 if record.permanent else state.clock_ms - max(renewed_ms(record), record.granted_ms)
            instance = record.instance
            ip = instance.ip
            if not ip and state.log_format >= formats.MACHINE_IN_TOMBSTONE:
                ip = machine_of(instance) or ip
            revision = state.revision + 1 if state.log_format >= formats.REVISION_IN_TOMBSTONE else 0
            tombstone = Tombstone(
                record.key, ip, cause, state.at_ms, silent_ms, state.address, revision, state.actor, state.crash
            )
            self._add(tombstone)

    def on_unregister_missing(self, key: InstanceKey, state: State) -> None:
        # The supervisor of a hung program notices the crash only after the instance has expired.
        tombstone = self.by_key.get(key)
        if state.crash is None or state.log_format < formats.OUTAGES:
            return
        if tombstone is not None and tombstone.because != "unregistered":
            self.size_bytes -= tombstone.size
            self._put(msgspec.structs.replace(tombstone, crash=state.crash))

    def _add(self, tombstone: Tombstone) -> None:
        service_id = tombstone.key.service_id
        self.losses.pop(service_id, None)
        if tombstone.because in ("expired", "check-removed"):
            self.losses[service_id] = tombstone
        self._put(tombstone)

    def _put(self, tombstone: Tombstone) -> None:
        self.by_key[tombstone.key] = tombstone
        self.size_bytes += tombstone.size
        while len(self.by_key) > ROWS_MAX or self.size_bytes > BYTES_MAX:
            _, oldest = self.by_key.popitem(last=False)
            loss = self.losses.get(oldest.key.service_id)
            if loss is not None and loss.key == oldest.key:
                del self.losses[oldest.key.service_id]
            self.size_bytes -= oldest.size
            self.complete_since_ms = max(self.complete_since_ms, oldest.at_ms)

    def freeze(self, state: State) -> Section:
        rows = map(Tombstone.stored, list(self.by_key.values()))
        return Section(chain([(self.complete_since_ms, len(self.by_key))], rows))

    def restore(self, reader: SectionReader, state: State) -> None:
        self.complete_since_ms, count = reader.row(tuple[int, int])
        for _ in range(count):
            self._add(reader.row(Tombstone))

    def on_new_cluster(self, saved_at_ms: int, state: State) -> None:
        self.complete_since_ms = max(self.complete_since_ms, saved_at_ms)
