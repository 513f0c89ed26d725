"""Encoding of journal records, and the rules that tell a torn write from corruption.

A segment file is a sequence of records, each ``payload length (u32) | kind (u8) | CRC32C (u32) | payload``,
little-endian.

Rule 1: the checksum also covers the record's position (journal id, segment number, file offset). Intact bytes at the
wrong position are therefore not a record: a stale block that reappears after a power cut, or journal bytes that a
client stored inside a command.

Rule 2: a ``Mark`` is written only after an fsync of everything before it has returned. Undecodable bytes are a torn
write if, and only if, no valid mark follows them. Otherwise they were durable, may have been acknowledged, and must
not be truncated:

    [entry 7] sync -> acknowledged   [mark] [entry 8] power cut, entry 8 half written
     ^ a flipped bit here: the mark proves that it was on disk, so refuse to start
                                      ^ a flipped bit or half a record here: never acknowledged, so truncate
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

import google_crc32c
import msgspec

from artemis.commands import LOG_FORMAT
from artemis.consensus.messages import LogEntry
from artemis.consensus.storage.formats import FIRST_SEGMENT_VERSION, is_known_segment_version

RECORD_BYTES_MAX: Final = 64 * 1024 * 1024
"""Largest payload. A larger length field is corrupt, which is known without reading further."""

COMMAND_BYTES_MAX: Final = 16 * 1024 * 1024
"""Largest command of one entry. Two must fit into a ``Reset`` record; peers send none above 8 MiB."""

FORMAT_VERSION: Final = FIRST_SEGMENT_VERSION
"""Version of the record layout. Segments with higher versions have the same layout and newer entries (``formats``)."""
_MAGIC: Final = b"ARTEMISJ"

_HEADER, _ENTRY, _TRUNCATE, _VOTE, _BASE, _RESET, _START, _MARK, _ADMIT = range(1, 10)

_FRAME = struct.Struct("<IBI")
_ENTRY_FRAME = struct.Struct("<IBIQQ")
_POSITION = struct.Struct("<QIB")
_ENTRY_POSITION = struct.Struct("<QIBQQ")
_INDEX_TERM = struct.Struct("<QQ")
_NUMBER = struct.Struct("<Q")
_VERSION = struct.Struct("<H")
_MARK_START: Final = struct.pack("<IB", 0, _MARK)

_crc32c: Callable[[int, bytes], int] = google_crc32c.extend


class SegmentHeader(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """First record of a segment. Repeats all state except the entries, so that older segments can be deleted."""

    cluster: str
    node_id: str
    journal_id: bytes
    segment: int
    previous_bytes: int
    """Size of the previous segment, which was fully synced before this one was created. 0 for the first segment."""
    term: int
    voted_for: str | None
    incarnation: int
    base_index: int
    """Index of the first entry that is not compacted. 0 for an empty log, which may start at any index."""
    next_index: int
    """Index of the next entry to append. 0 for an empty log."""
    founders: tuple[tuple[str, bytes], ...]
    """The ``founders`` of the last ``Admit`` record. Empty until this member is admitted."""


@dataclass(frozen=True, slots=True)
class Truncate:
    """Deletes the entries from ``index`` on, which conflict with the leader's log."""

    index: int


@dataclass(frozen=True, slots=True)
class Vote:
    """Stores Raft's ``currentTerm`` and ``votedFor``."""

    term: int
    voted_for: str | None


@dataclass(frozen=True, slots=True)
class Base:
    """Compacts the log: deletes the entries below ``index``, which a durable snapshot covers."""

    index: int


@dataclass(frozen=True, slots=True)
class Reset:
    """Replaces the whole log by these entries. A single record, so that the replacement is atomic in a crash."""

    entries: tuple[LogEntry, ...]


@dataclass(frozen=True, slots=True)
class Start:
    """Stores the incarnation number that identifies one start of this node."""

    incarnation: int


@dataclass(frozen=True, slots=True)
class Admit:
    """Records that this member may vote and acknowledge: it has lost no earlier votes or entries.

    ``founders``: the journal id of each member when the cluster was bootstrapped, as (node id, journal id).
    """

    founders: tuple[tuple[str, bytes], ...]


@dataclass(frozen=True, slots=True)
class Mark:
    """Sync marker: proves that all earlier records were durable before this one was written."""


Record = LogEntry | Truncate | Vote | Base | Reset | Start | Admit | Mark
MARK: Final = Mark()


@dataclass(frozen=True, slots=True)
class DecodeFailure:
    """The reason why the bytes at some offset are not a valid record."""

    reason: str
    intact: bool = False
    """The checksum matches, so a newer version wrote these bytes. They must never be cut as a torn write."""


_vote_decoder = msgspec.msgpack.Decoder(tuple[int, str | None])
_reset_decoder = msgspec.msgpack.Decoder(tuple[LogEntry, ...])
_founders_decoder = msgspec.msgpack.Decoder(tuple[tuple[str, bytes], ...])
_header_decoder = msgspec.msgpack.Decoder(SegmentHeader)
_encoder = msgspec.msgpack.Encoder()


def checksum_seed(journal_id: bytes, segment: int) -> int:
    """Return the initial CRC value for the records of one segment of one journal."""
    return _crc32c(0, journal_id + _NUMBER.pack(segment))


def encode_header(header: SegmentHeader, version: int = FORMAT_VERSION) -> bytes:
    """Encode the first record of a segment."""
    payload = _MAGIC + _VERSION.pack(version) + _encoder.encode(header)
    return _frame(_HEADER, payload, seed=0, offset=0)


def decode_header(data: bytes) -> tuple[SegmentHeader, int] | DecodeFailure:
    """Decode the header at the start of a segment. Returns it with the offset of the next record."""
    framed = _unframe(data, 0, 0)
    if isinstance(framed, DecodeFailure):
        return framed
    kind, payload, end = framed
    if kind != _HEADER or payload[:8] != _MAGIC:
        return DecodeFailure("this is not an Artemis journal")
    if not is_known_segment_version(version := version_of(data)):
        return DecodeFailure(f"its format is {version}, this version reads formats up to {LOG_FORMAT}", intact=True)
    try:
        return _header_decoder.decode(payload[10:]), end
    except (msgspec.DecodeError, ValueError) as exc:
        return DecodeFailure(f"header: {exc}", intact=True)


def version_of(data: bytes) -> int:
    """Return the version of a segment whose header has a valid checksum."""
    return int(_VERSION.unpack_from(data, _FRAME.size + len(_MAGIC))[0])


def encode(records: Iterable[Record], seed: int, offset: int) -> bytes:
    """Encode records that will be written at ``offset`` of the segment with this checksum seed."""
    parts: list[bytes] = []
    for record in records:
        if type(record) is tuple:  # hot path: nearly all records are entries, so avoid calls and copies
            command, index, term = record
            size = 16 + len(command)
            checksum = _crc32c(_crc32c(seed, _ENTRY_POSITION.pack(offset, size, _ENTRY, index, term)), command)
            parts.append(_ENTRY_FRAME.pack(size, _ENTRY, checksum, index, term))
            parts.append(command)
            offset += 9 + size
        else:
            framed = _encode_control(record, seed, offset)
            parts.append(framed)
            offset += len(framed)
    return b"".join(parts)


def decode(data: bytes, seed: int, offset: int) -> tuple[Record, int] | DecodeFailure:
    """Decode the record at ``offset`` of a segment. Returns it with the offset of the next record."""
    framed = _unframe(data, seed, offset)
    if isinstance(framed, DecodeFailure):
        return framed
    kind, payload, end = framed
    try:
        if kind == _ENTRY:
            index, term = _INDEX_TERM.unpack_from(payload)
            return (payload[16:], index, term), end
        return _decode_control(kind, payload), end
    except (struct.error, msgspec.DecodeError, ValueError) as exc:
        return DecodeFailure(f"record of kind {kind}: {exc}", intact=True)


def find_mark(data: bytes, seed: int, offset: int) -> int | None:
    """Return the offset of the first valid mark at or after ``offset``, or None.

    Searches bytes instead of following length fields, which cannot be trusted after a corrupt record.
    """
    at = data.find(_MARK_START, offset)
    while at >= 0:
        if not isinstance(_unframe(data, seed, at), DecodeFailure):
            return at
        at = data.find(_MARK_START, at + 1)
    return None


def _frame(kind: int, payload: bytes, seed: int, offset: int) -> bytes:
    size = len(payload)
    checksum = _crc32c(_crc32c(seed, _POSITION.pack(offset, size, kind)), payload)
    return _FRAME.pack(size, kind, checksum) + payload


def _unframe(data: bytes, seed: int, offset: int) -> tuple[int, bytes, int] | DecodeFailure:
    start = offset + 9
    if start > len(data):
        return DecodeFailure("the file ends inside a record")
    size, kind, checksum = _FRAME.unpack_from(data, offset)
    end = start + size
    if size > RECORD_BYTES_MAX:
        return DecodeFailure(f"record length {size} is larger than {RECORD_BYTES_MAX} bytes")
    if end > len(data):
        return DecodeFailure("the file ends inside a record")
    payload = data[start:end]
    if _crc32c(_crc32c(seed, _POSITION.pack(offset, size, kind)), payload) != checksum:
        return DecodeFailure("the checksum does not match")
    return kind, payload, end


def _encode_control(record: Record, seed: int, offset: int) -> bytes:
    match record:
        case Truncate(index):
            kind, payload = _TRUNCATE, _NUMBER.pack(index)
        case Vote(term, voted_for):
            kind, payload = _VOTE, _encoder.encode((term, voted_for))
        case Base(index):
            kind, payload = _BASE, _NUMBER.pack(index)
        case Reset(entries):
            kind, payload = _RESET, _encoder.encode(entries)
        case Start(incarnation):
            kind, payload = _START, _NUMBER.pack(incarnation)
        case Admit(founders):
            kind, payload = _ADMIT, _encoder.encode(founders)
        case Mark():
            kind, payload = _MARK, b""
        case _:
            raise TypeError(f"not a journal record: {record!r}")
    return _frame(kind, payload, seed, offset)


def _decode_control(kind: int, payload: bytes) -> Record:
    if kind == _TRUNCATE:
        return Truncate(_NUMBER.unpack(payload)[0])
    if kind == _VOTE:
        return Vote(*_vote_decoder.decode(payload))
    if kind == _BASE:
        return Base(_NUMBER.unpack(payload)[0])
    if kind == _RESET:
        return Reset(_reset_decoder.decode(payload))
    if kind == _START:
        return Start(_NUMBER.unpack(payload)[0])
    if kind == _ADMIT:
        return Admit(_founders_decoder.decode(payload))
    if kind == _MARK and not payload:
        return MARK
    raise ValueError("unknown kind")
