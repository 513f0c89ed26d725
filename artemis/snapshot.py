"""Snapshots: the whole state as bytes.

A snapshot consists of magic bytes with the format number, rows, and 16 bytes of BLAKE2b over everything before. A row
is a 4-byte big-endian length and that many bytes of msgpack. Header rows come first, then a section for each part in
the order of ``PARTS``. Since format 6, a section starts with a row that holds its name. Equal states give equal bytes.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from hashlib import blake2b
from typing import TypeVar

import msgspec

from artemis import formats
from artemis.commands import LOG_FORMAT
from artemis.common.byte_source import PIECE_BYTES, ByteSource
from artemis.errors import DataDamaged
from artemis.part import StateLimits
from artemis.registry import FrozenState, Registry

MAGIC = b"artemis"
"""Followed by one byte with the format."""

SNAPSHOT_FORMAT = LOG_FORMAT
"""The newest snapshot format that this version can read and write.

A snapshot is written in the cluster's active log format, which may be older, so that every member can read it.
"""

OLDEST_SNAPSHOT_FORMAT = 2

CHUNK_BYTES = 64 * 1024
"""A chunk ends with the row that reaches this size."""

_HEAD = (
    "limits",
    "applied_index",
    "revision",
    "clock_ms",
    "next_lease_id",
    "digest",
    "changes_oldest",
    "service_count",
    "change_count",
    "request_count",
    "sessions",
    "members",
    "protection",
)
_CHECKSUM_BYTES = 16
_LENGTH = struct.Struct(">I")
_encoder = msgspec.msgpack.Encoder()

T = TypeVar("T")


def _header_rows(snapshot_format: int) -> list[tuple[str, ...]]:
    """The names of the values in each header row."""
    if snapshot_format < formats.QUOTA:
        return [_HEAD]
    if snapshot_format < formats.RESTORED_FLAG:
        return [_HEAD, ("log_format", "quota")]
    return [_HEAD, ("log_format", "quota", "restored")]


def encode(frozen: FrozenState) -> Iterator[bytes]:
    """Encode a snapshot in chunks of about ``CHUNK_BYTES``. Any thread may run this.

    Consumes ``frozen``, which may hold the last reference to 100,000 replaced records. Freeing them row by row avoids a
    pause of 100 ms at the end.
    """
    checksum = blake2b(digest_size=_CHECKSUM_BYTES)
    chunk = bytearray(MAGIC + bytes((frozen.log_format,)))
    for row in _rows(frozen):
        data = _encoder.encode(row)
        chunk += _LENGTH.pack(len(data))
        chunk += data
        if len(chunk) >= CHUNK_BYTES:
            checksum.update(chunk)
            yield bytes(chunk)
            chunk.clear()
    checksum.update(chunk)
    yield bytes(chunk) + checksum.digest()


def _rows(frozen: FrozenState) -> Iterator[object]:
    for names in _header_rows(frozen.log_format):
        yield [frozen.header[name] for name in names]
    for name, rows in frozen.sections.items():
        if frozen.log_format >= formats.NAMED_SECTIONS:
            yield name
        yield from rows


def free_incrementally(registry: Registry) -> Iterator[object]:
    """Free a replaced registry, one record with each ``next``. Freeing 100,000 records at once takes 100 ms.

    The first ``next`` costs a ``freeze``. The caller must drop all other references to the registry before that.
    """
    frozen = registry.freeze()
    del registry
    yield from _rows(frozen)


def decode(data: bytes | ByteSource) -> Registry:
    """Restore the registry from a snapshot. Raises ``DataDamaged`` if the snapshot is incomplete or corrupt."""
    source = ByteSource.of(data)
    if source.size <= len(MAGIC) + _CHECKSUM_BYTES:
        raise DataDamaged(f"snapshot: {source.size} bytes are too few")
    start = source.read(0, len(MAGIC) + 1)
    if start[:-1] != MAGIC:
        raise DataDamaged("snapshot: does not begin like one")
    snapshot_format = start[-1]
    if not OLDEST_SNAPSHOT_FORMAT <= snapshot_format <= SNAPSHOT_FORMAT:
        readable = f"{OLDEST_SNAPSHOT_FORMAT} to {SNAPSHOT_FORMAT}"
        raise DataDamaged(f"snapshot: its format is {snapshot_format}, this version reads {readable}")
    body = source.part(len(start), source.size - _CHECKSUM_BYTES)
    if not source.ends_with_checksum(_CHECKSUM_BYTES):
        raise DataDamaged("snapshot: checksum does not match")
    try:
        return _restore(_Reader(body, snapshot_format), snapshot_format)
    except (msgspec.DecodeError, ValueError) as exc:
        raise DataDamaged(f"snapshot: {exc}") from exc


class _Reader:
    """The ``SectionReader`` for a snapshot whose checksum is correct."""

    def __init__(self, body: ByteSource, snapshot_format: int) -> None:
        self._body = body
        self._window = memoryview(b"")
        """The piece of the body that is in memory."""
        self._window_at = 0
        self._offset = 0
        """Position of the next row in ``_window``."""
        self._decoders: dict[type, msgspec.msgpack.Decoder[object]] = {}
        self._header: dict[str, msgspec.Raw] = {}
        for names in _header_rows(snapshot_format):
            self._header.update(zip(names, self.row(list[msgspec.Raw]), strict=True))

    def header(self, name: str, kind: type[T]) -> T:
        return msgspec.msgpack.decode(self._header[name], type=kind)

    def row(self, kind: type[T]) -> T:
        if self._offset + _LENGTH.size > len(self._window):
            self._move_window(_LENGTH.size, "before its last row")
        size = _LENGTH.size + _LENGTH.unpack_from(self._window, self._offset)[0]
        if self._offset + size > len(self._window):
            self._move_window(size, "inside a row")
        start = self._offset + _LENGTH.size
        self._offset += size
        decoder = self._decoders.get(kind)
        if decoder is None:
            decoder = self._decoders[kind] = msgspec.msgpack.Decoder(kind)
        return decoder.decode(self._window[start : self._offset])  # type: ignore[return-value]

    def _move_window(self, size: int, where: str) -> None:
        """Start the window at the next row, with at least ``size`` bytes."""
        self._window_at, self._offset = self._window_at + self._offset, 0
        self._window = self._body.read(self._window_at, max(size, PIECE_BYTES))
        if len(self._window) < size:
            raise DataDamaged(f"snapshot: ends {where}")

    def finish(self) -> None:
        if left := self._body.size - self._window_at - self._offset:
            raise DataDamaged(f"snapshot: {left} bytes after its last row")


def _restore(reader: _Reader, snapshot_format: int) -> Registry:
    registry = Registry(reader.header("limits", StateLimits))
    registry.applied_index = reader.header("applied_index", int)
    registry.revision = reader.header("revision", int)
    registry.clock_ms = reader.header("clock_ms", int)
    registry.log_format = snapshot_format
    registry.restored = snapshot_format >= formats.RESTORED_FLAG and reader.header("restored", bool)
    for part in registry.active_parts():
        if snapshot_format >= formats.NAMED_SECTIONS and (name := reader.row(str)) != part.name:
            raise DataDamaged(f"snapshot: has the section {name!r} where this version expects {part.name!r}")
        part.restore(reader, registry)
    reader.finish()
    for part in registry.all_parts():
        part.after_restore(registry)
    return registry
