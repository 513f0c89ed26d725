"""Backups: a snapshot with a label, in a file that people keep, and the state with which a new cluster begins from it.

A backup is a magic with the format number, a 4-byte big-endian length and that many bytes of msgpack (the label), the
snapshot, and 16 bytes of BLAKE2b over everything before.

The new cluster must not be taken for the former one, which went on after the backup. Clients have seen its later
revisions, and a member of it may return with its data. So everything that is counted goes on far above the backup:

- Revisions: every watch and cache notices the gap, and reads anew.
- Lease ids: nobody renews the lease of a later registration that was lost.
- Entries of the log: the others know that a returning member had stored much more than it has. It stops before it takes
  part (``consensus/rollback_detection.py``).
- Terms: the first one depends on the backup, so only members that were restored from the same one found a cluster
  (``consensus/bootstrap.py``).

The first entry of the new cluster moves revisions and lease ids again, to tell it from other restores of the same
backup (``Registry._rebase``).
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from hashlib import blake2b
from itertools import chain
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from artemis import snapshot
from artemis.catalog.services import ServiceView
from artemis.commands import LOG_FORMAT
from artemis.errors import DataDamaged
from artemis.leases.protection import ProtectionState
from artemis.leases.table import deadline_after
from artemis.registry import RESTORE_GAP, Registry
from artemis.state import FrozenState

MAGIC = b"ARTEMISB"
"""Followed by one byte with the format."""

FORMAT = 1

JUMP = RESTORE_GAP

_CHECKSUM_BYTES = 16
_LENGTH = struct.Struct(">I")
_START_BYTES = len(MAGIC) + 1 + _LENGTH.size


class Label(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Where a backup comes from."""

    cluster: str
    node_id: str
    version: str
    """Version of the program."""
    at_ms: int
    """Wall clock in milliseconds since 1970."""


class Backup(NamedTuple):
    """The content of a backup."""

    label: Label
    registry: Registry
    checksum: bytes


class Beginning(NamedTuple):
    """The state of a new cluster, and the term of its log."""

    state: FrozenState
    term: int


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Label)


def encode(label: Label, frozen: FrozenState) -> Iterator[bytes]:
    """The backup in pieces. Consumes ``frozen`` (``snapshot.encode``)."""
    checksum = blake2b(digest_size=_CHECKSUM_BYTES)
    about = _encoder.encode(label)
    start = MAGIC + bytes((FORMAT,)) + _LENGTH.pack(len(about)) + about
    for piece in chain((start,), snapshot.encode(frozen)):
        checksum.update(piece)
        yield piece
    yield checksum.digest()


def is_whole(pieces: Iterable[bytes]) -> bool:
    """Whether the bytes end with their checksum. Needs little memory, unlike ``decode``."""
    checksum, end = blake2b(digest_size=_CHECKSUM_BYTES), b""
    for piece in pieces:
        seen = end + piece
        checksum.update(memoryview(seen)[:-_CHECKSUM_BYTES])
        end = seen[-_CHECKSUM_BYTES:]
    return end == checksum.digest()


def decode(data: bytes) -> Backup:
    """Raises ``DataDamaged`` if a single byte is missing or wrong."""
    if data[: len(MAGIC)] != MAGIC:
        raise DataDamaged("does not begin like a backup of Artemis" if data else "is empty")
    if data[len(MAGIC) : len(MAGIC) + 1] not in (b"", bytes((FORMAT,))):
        theirs = data[len(MAGIC)]
        raise DataDamaged(f"is damaged, or a newer version wrote it: its format is {theirs}, this one reads {FORMAT}")
    if not is_whole((data,)):
        raise DataDamaged("is damaged or incomplete: its checksum does not match")
    try:
        about = _START_BYTES + _LENGTH.unpack_from(data, len(MAGIC) + 1)[0]
        label = _decoder.decode(data[_START_BYTES:about])
    except (struct.error, msgspec.DecodeError, ValueError) as exc:
        raise DataDamaged(f"label: {exc}") from exc
    try:
        return Backup(label, snapshot.decode(data[about:-_CHECKSUM_BYTES]), data[-_CHECKSUM_BYTES:])
    except DataDamaged as exc:  # whole, so another version wrote it
        raise DataDamaged(f"was saved by version {label.version}: {exc}") from exc


def digest(registry: Registry) -> str:
    """A digest of what a restore must bring back: instances, tokens, and all that operators have set."""
    kept = (registry.digest, registry.management.digest % 2**64, registry.tokens.digest)
    return blake2b(_encoder.encode(kept), digest_size=8).hexdigest()


def beginning(backup: Backup) -> Beginning:
    """The state with which all members of a new cluster begin. ``backup`` must not be used again.

    Leases begin with their full TTL. Nobody has renewed them yet, so protection does not hold those that end.
    """
    frozen = backup.registry.freeze()
    revision, clock_ms = frozen.revision + JUMP, frozen.clock_ms
    services = []
    for service in frozen.services:
        view = ServiceView(service.service_id, service.revision, hidden=service.hidden)
        for record in service.all_records:
            deadline_ms = deadline_after(clock_ms, record.ttl_ms)
            view.add(replace(record, granted_ms=clock_ms, deadline_ms=deadline_ms))
        services.append(view)
    state = frozen._replace(
        applied_index=frozen.applied_index + JUMP,
        revision=revision,
        next_lease_id=frozen.next_lease_id + JUMP,
        services=services,
        deadlines_ms=[record.deadline_ms for service in services for record in service.all_records],
        held_until_ms={},
        protection=ProtectionState(frozen.protection.settings, None, {}, [], 0),
        changes_oldest=revision,
        changes=[],
        sessions={},
        members={},
        ended_since_ms=max(frozen.ended_since_ms, backup.label.at_ms),
        log_format=LOG_FORMAT,
        restored=True,
    )
    # Versions restore differently, so the format is part of the term: their members do not bootstrap together.
    return Beginning(state, JUMP + (int.from_bytes(backup.checksum[:4]) + LOG_FORMAT) % JUMP)
