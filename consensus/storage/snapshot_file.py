"""The file format of snapshots: ``header | state bytes | trailer``.

Header: magic, format version (u16), length (u32), msgpack fields. Trailer: number of state bytes (u64), SHA-256 of
everything before it, magic. The length of the state is in the trailer because it is only known at the end. Nodes with
equal state write equal files. Future versions must keep this framing, so that older versions can tell a newer file from
a corrupt one.
"""

from __future__ import annotations

import hashlib
import struct
from functools import partial
from typing import Final

import msgspec

from artemis import snapshot
from artemis.common.byte_source import ByteSource
from artemis.consensus.environment import Disk
from artemis.consensus.members import Configuration
from artemis.consensus.messages import LogEntry
from artemis.consensus.storage.formats import UnsupportedFormat
from artemis.errors import DataDamaged, InvalidInput

FORMAT_VERSION: Final = 1
READ_BYTES: Final = 1024 * 1024

_MAGIC: Final = b"ARTEMISS"
_END: Final = b"ARTEMISE"
_START = struct.Struct("<8sHI")
_TRAILER = struct.Struct("<Q32s8s")
_HEADER_BYTES_MAX: Final = 64 * 1024 * 1024


class SnapshotHeader(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Describes the state after entry ``index`` of ``term``.

    ``previous`` and ``last`` are the entries ``index - 1`` and ``index``. PySyncObj needs them at the start of the log.
    """

    cluster: str
    index: int
    term: int
    previous: LogEntry
    last: LogEntry
    members: Configuration | None = None
    """The configuration after entry ``index``. None if the log has no configuration entry yet. The field is then
    omitted, so versions before log format 4 can read the header."""

    def __post_init__(self) -> None:
        if self.last[1:] != (self.index, self.term):
            raise InvalidInput("last", f"must be entry {self.index} of term {self.term}, not {self.last[1:]}")
        if self.previous[1] != self.index - 1 or self.previous[1] < 1:
            raise InvalidInput("previous", f"must be entry {self.index - 1} (at least 1), not {self.previous[1]}")


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(SnapshotHeader)


class SnapshotFramer:
    """Produces the header and the checksum trailer of a snapshot file whose state is written in chunks."""

    def __init__(self, header: SnapshotHeader) -> None:
        values = (header.cluster, header.index, header.term, header.previous, header.last)
        fields = _encoder.encode(values if header.members is None else (*values, header.members.stored_form()))
        self.start: Final = _START.pack(_MAGIC, FORMAT_VERSION, len(fields)) + fields
        self._hash = hashlib.sha256(self.start)
        self._state_bytes = 0

    def add(self, chunk: bytes) -> None:
        """Include the next bytes of the state in the checksum."""
        self._hash.update(chunk)
        self._state_bytes += len(chunk)

    def end(self) -> bytes:
        """Return the trailer. Call it once, after the last chunk."""
        count = struct.pack("<Q", self._state_bytes)
        self._hash.update(count)
        return count + self._hash.digest() + _END


def verify(disk: Disk, name: str, *, keep_state: bool) -> tuple[SnapshotHeader, bytes]:
    """Check every byte of the file. Returns its header, and its state if ``keep_state`` is set, else ``b""``.

    Raises ``DataDamaged``, which names the file and the fault.
    """
    size = disk.size(name)
    start = disk.read_range(name, 0, _START.size)
    if size < _START.size + _TRAILER.size or len(start) < _START.size:
        raise _damaged(name, f"only {size} bytes")
    magic, version, length = _START.unpack(start)
    if magic != _MAGIC:
        raise _damaged(name, "it does not begin like a snapshot")
    body = _START.size + length
    end = size - _TRAILER.size
    if length > _HEADER_BYTES_MAX or body > end:
        raise _damaged(name, f"a header of {length} bytes in a file of {size}")
    fields = disk.read_range(name, _START.size, length)
    hashed = hashlib.sha256(start + fields)
    state = bytearray()
    offset = body
    while offset < end:
        piece = disk.read_range(name, offset, min(READ_BYTES, end - offset))
        if not piece:
            raise _damaged(name, f"it ends at byte {offset} while it is read")
        hashed.update(piece)
        if keep_state:
            state += piece
        offset += len(piece)
    trailer = disk.read_range(name, end, _TRAILER.size)
    hashed.update(trailer[:8])
    if trailer != _TRAILER.pack(end - body, hashed.digest(), _END):
        raise _damaged(name, "the checksum over its bytes does not match")
    # Only after the checksum: a flipped bit in the version is damage, not a newer format.
    if version != FORMAT_VERSION:
        raise UnsupportedFormat(name, f"its file format is {version}, this version reads {FORMAT_VERSION}")
    try:
        return _decoder.decode(fields), bytes(state)
    except InvalidInput as exc:
        raise _damaged(name, f"header: {exc}") from exc
    except (msgspec.DecodeError, ValueError) as exc:
        raise UnsupportedFormat(name, f"header: {exc}") from exc


def state_of(disk: Disk, name: str) -> ByteSource:
    """Return the state in a file that ``verify`` has accepted, without reading it yet."""
    body = _START.size + _START.unpack(disk.read_range(name, 0, _START.size))[2]
    return ByteSource(partial(disk.read_range, name), disk.size(name) - body - _TRAILER.size, body)


def check_format(disk: Disk, name: str) -> None:
    """Raise ``UnsupportedFormat`` if a newer version wrote the file. Damage is left for ``verify`` to report.

    Reads only the beginning of the file, unless that looks unfamiliar.
    """
    start = disk.read_range(name, 0, _START.size)
    if len(start) < _START.size:
        return
    _, version, length = _START.unpack(start)
    state_format = disk.read_range(name, _START.size + length + len(snapshot.MAGIC), 1)
    is_newer_state = state_format > bytes((snapshot.SNAPSHOT_FORMAT,))
    if version == FORMAT_VERSION and not is_newer_state and _is_known_header(disk, name, length):
        return
    try:
        verify(disk, name, keep_state=False)
    except UnsupportedFormat:
        raise
    except DataDamaged:
        return
    if is_newer_state:
        readable = f"{snapshot.OLDEST_SNAPSHOT_FORMAT} to {snapshot.SNAPSHOT_FORMAT}"
        raise UnsupportedFormat(name, f"its format is {state_format[0]}, this version reads {readable}")


def _is_known_header(disk: Disk, name: str, length: int) -> bool:
    try:
        _decoder.decode(disk.read_range(name, _START.size, min(length, _HEADER_BYTES_MAX)))
    except (msgspec.DecodeError, ValueError, InvalidInput):
        return False
    return True


def _damaged(name: str, reason: str) -> DataDamaged:
    return DataDamaged(f"{name}: {reason}")
