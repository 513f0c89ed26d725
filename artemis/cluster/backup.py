"""Backups: a labelled snapshot in a file, and the initial state of a cluster that is restored from it.

A backup consists of magic bytes with the format number, a 4-byte big-endian length and that many bytes of msgpack (the
label), the snapshot, and 16 bytes of BLAKE2b over everything before. In format 2, the members follow the label in the
same way. That format begins with log format 13.

A restored cluster must not be mistaken for the original cluster, which kept running after the backup. Clients have seen
its later revisions, and one of its members may return with its data. So every counter continues far above the backup:

- Revisions: every watch and cache notices the gap and reads everything again.
- Lease ids: a client that registered after the backup cannot renew someone else's lease by accident.
- Log indexes: a returning member appears to have lost entries that it acknowledged, and stops before it takes part.
- Terms: the first term depends on the backup, so only members that were restored from the same file bootstrap together.

The first entry of the new cluster advances revisions and lease ids again, to distinguish this cluster from other
restores of the same backup (``Registry._rebase``).
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from hashlib import blake2b
from itertools import chain
from typing import NamedTuple, TypeVar

import msgspec

from artemis import snapshot
from artemis.cluster.upgrade_hold import PREVIOUS_FORMAT, capped_format
from artemis.commands import Entry
from artemis.common.byte_source import ByteSource
from artemis.errors import DataDamaged
from artemis.formats import BACKUP_MEMBERS
from artemis.registry import RESTORE_GAP, FrozenState, Registry

T = TypeVar("T")

MAGIC = b"ARTEMISB"
"""Followed by one byte with the format."""

FORMAT = 2
FORMAT_WITHOUT_MEMBERS = 1

_UPGRADE_ENTRIES_MAX = 100_000
"""Bounds the upgrade of an old backup. Any work that is left stays queued in the state, and the new cluster does it."""

_CHECKSUM_BYTES = 16
_LENGTH = struct.Struct(">I")
_START_BYTES = len(MAGIC) + 1


class Label(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Where a backup comes from."""

    cluster: str
    node_id: str
    version: str
    """Version of the program that saved the backup."""
    at_ms: int
    """Wall clock in milliseconds since 1970."""


class Member(msgspec.Struct, frozen=True, array_like=True):
    """A member of the cluster at the time of the backup."""

    node_id: str
    address: str | None
    """Its Raft address, if it has one."""
    votes: bool


class Backup(NamedTuple):
    """The content of a backup."""

    label: Label
    registry: Registry
    checksum: bytes
    members: tuple[Member, ...] = ()
    """Empty before log format 13, and in the file of ``artemis recover``."""


class Summary(msgspec.Struct, frozen=True):
    """Describes a backup. A node sends it with the backup, so that the receiver need not decode the state.

    Already released CLI versions save backups of any log format by reading only this summary and the file's checksum.
    So fields may be added here, but the existing ones, ``Label`` and the checksum must not change.
    """

    label: Label
    revision: int
    lease_clock_ms: int
    digest: str
    counts: dict[str, int]


class InitialState(NamedTuple):
    """The state of a new cluster, and the term of its log."""

    state: FrozenState
    term: int


_encoder = msgspec.msgpack.Encoder()


def encode(label: Label, frozen: FrozenState, members: Sequence[Member] = ()) -> Iterator[bytes]:
    """Encode a backup in chunks. Consumes ``frozen`` (``snapshot.encode``)."""
    checksum = blake2b(digest_size=_CHECKSUM_BYTES)
    if members and frozen.log_format >= BACKUP_MEMBERS:
        start = MAGIC + bytes((FORMAT,)) + _pack(label) + _pack(members)
    else:
        start = MAGIC + bytes((FORMAT_WITHOUT_MEMBERS,)) + _pack(label)
    for piece in chain((start,), snapshot.encode(frozen)):
        checksum.update(piece)
        yield piece
    yield checksum.digest()


def _pack(value: object) -> bytes:
    encoded = _encoder.encode(value)
    return _LENGTH.pack(len(encoded)) + encoded


def _unpack(source: ByteSource, offset: int, kind: type[T]) -> tuple[T, int]:
    """Return the value that ``_pack`` wrote at ``offset``, and the offset of its end."""
    (length,) = _LENGTH.unpack(source.read(offset, _LENGTH.size))
    offset += _LENGTH.size
    return msgspec.msgpack.decode(source.read(offset, length), type=kind), offset + length


def has_valid_checksum(pieces: Iterable[bytes]) -> bool:
    """Whether the bytes end with their checksum. Needs little memory, unlike ``decode``."""
    checksum, end = blake2b(digest_size=_CHECKSUM_BYTES), b""
    for piece in pieces:
        seen = end + piece
        checksum.update(memoryview(seen)[:-_CHECKSUM_BYTES])
        end = seen[-_CHECKSUM_BYTES:]
    return end == checksum.digest()


def decode(data: bytes | ByteSource) -> Backup:
    """Decode a backup. Raises ``DataDamaged`` if a single byte is missing or wrong."""
    source = ByteSource.of(data)
    start = bytes(source.read(0, _START_BYTES))
    if not start.startswith(MAGIC):
        raise DataDamaged("is not an Artemis backup" if start else "is empty")
    if len(start) == _START_BYTES and start[-1] not in (FORMAT_WITHOUT_MEMBERS, FORMAT):
        theirs = start[-1]
        raise DataDamaged(f"is damaged, or a newer version wrote it: its format is {theirs}, this one reads {FORMAT}")
    if not source.ends_with_checksum(_CHECKSUM_BYTES):
        raise DataDamaged("is damaged or incomplete: its checksum does not match")
    try:
        label, offset = _unpack(source, _START_BYTES, Label)
        members: tuple[Member, ...] = ()
        if start[-1] == FORMAT:
            members, offset = _unpack(source, offset, tuple[Member, ...])
    except (struct.error, msgspec.DecodeError, ValueError) as exc:
        raise DataDamaged(f"label: {exc}") from exc
    end = source.size - _CHECKSUM_BYTES
    try:
        registry = snapshot.decode(source.part(offset, end))
        return Backup(label, registry, bytes(source.read(end, _CHECKSUM_BYTES)), members)
    except DataDamaged as exc:  # the checksum is right, so another version wrote it
        raise DataDamaged(f"was saved by version {label.version}: {exc}") from exc


def summarize(label: Label, registry: Registry) -> Summary:
    """Describe the backup of ``registry``. The cost does not depend on the number of instances."""
    traffic = registry.traffic
    counts = {
        "services": registry.service_count,
        "instances": registry.instance_count,
        "operations": len(traffic.operations),
        "groups": len(traffic.routing.groups),
        "route_rules": len(traffic.routing.rules),
        "logical_instances": len(traffic.routing.logical),
        "tokens": len(registry.tokens),
        "keys": len(registry.keys.by_name),
        "locks": len(registry.locks.by_name),
    }
    if registry.teams.by_name:
        counts["teams"] = len(registry.teams.by_name)
    return Summary(label, registry.revision, registry.clock_ms, digest(registry), counts)


def digest(registry: Registry) -> str:
    """A digest of what a restore must bring back: instances, checks, imports, keys, tokens and operators' settings."""
    kept: tuple[int, ...] = (registry.digest, registry.traffic.checksum, registry.tokens.digest)
    if registry.checks.table.by_id:  # omitted if there are no checks, so the digest matches earlier versions
        kept += (registry.checks.table.definitions_digest,)
    if registry.imports.by_name:
        kept += (registry.imports.records_digest, registry.failover.policies_digest)
    if registry.consul_nodes.entries_digest:
        kept += (registry.consul_nodes.entries_digest,)
    if registry.keys.by_name:
        kept += (registry.keys.checksum,)
    if registry.issuers.by_name:
        kept += (registry.issuers.checksum,)
    if registry.teams.by_name:
        kept += (registry.teams.checksum,)
    return blake2b(_encoder.encode(kept), digest_size=8).hexdigest()


def initial_state(backup: Backup, hold: int | None = None) -> InitialState:
    """The state with which all members of a new cluster start. Consumes ``backup``.

    ``hold``: the log format at which the setting ``upgrade_hold`` pins the cluster, or None.
    """
    registry = backup.registry
    is_migrated = registry.log_format < PREVIOUS_FORMAT
    log_format = capped_format(hold, registry.log_format)
    if registry.log_format < log_format:
        _upgrade(registry, log_format, backup.label.at_ms)
    registry.start_new_cluster(backup.label.at_ms)
    # Members whose restored states differ must not bootstrap together, so the term covers what the state depends on:
    # the backup, the new format, and whether this version has migrated the data.
    variant = int.from_bytes(backup.checksum[:4]) + log_format + (RESTORE_GAP // 2 if is_migrated else 0)
    return InitialState(registry.freeze(), RESTORE_GAP + variant % RESTORE_GAP)


def _upgrade(registry: Registry, log_format: int, at_ms: int) -> None:
    """Apply the entries with which a running cluster enters a newer format. Some migrations take many entries."""
    # No time passes. The grace period covers all of the lease clock, so that nothing in the backup expires.
    entry = Entry(registry.clock_ms, (), log_format, at_ms, grace_ms=registry.clock_ms)
    for _ in range(_UPGRADE_ENTRIES_MAX):
        registry.apply(registry.applied_index + 1, entry)
        if not registry.unfinished:
            return
