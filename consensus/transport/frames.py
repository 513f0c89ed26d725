"""Framing of an authenticated connection. No IO.

::

    frame = length (4 bytes, big-endian) | tag | payload

The tag covers the payload and the frame's sequence number, which both ends count and neither sends. With a key, the tag
is a 16-byte keyed BLAKE2b, which rejects injected, altered, replayed, reordered and dropped frames. Without a key it is
a CRC32C, which detects only accidental corruption. After a bad frame the connection must be closed.
"""

from __future__ import annotations

import hashlib
import hmac
import struct

import google_crc32c

from artemis.errors import DataDamaged

FRAME_BYTES_MAX = 8 * 1024 * 1024
"""Largest payload of a frame. An append_entries batch has 2 MiB (``Limits.append_batch_bytes``)."""


KEYED_TAG_BYTES = 16
CRC_TAG_BYTES = 4

_LENGTH = struct.Struct(">I")
_pack_length = _LENGTH.pack
_pack_sequence = struct.Struct(">Q").pack
_pack_crc = _LENGTH.pack

_JOINED_BYTES_MAX = 4096
"""Up to this size, one hash update of a joined copy is faster than two updates."""


class FrameTagger:
    """Computes the tags of one connection's frames, in order. Each end has its own."""

    __slots__ = ("_keyed", "sequence", "tag_bytes")

    def __init__(self, key: bytes | None) -> None:
        self.sequence = 0
        self._keyed = None if key is None else hashlib.blake2b(digest_size=KEYED_TAG_BYTES, key=key)
        self.tag_bytes = CRC_TAG_BYTES if key is None else KEYED_TAG_BYTES

    def next_tag(self, payload: bytes) -> bytes:
        """The tag of the next frame."""
        sequence = self.sequence
        self.sequence = sequence + 1
        if self._keyed is None:
            # The frame's number is the start value of the CRC, so a repeated frame has a wrong tag.
            return _pack_crc(google_crc32c.extend(sequence & 0xFFFFFFFF, payload))
        hasher = self._keyed.copy()
        if len(payload) <= _JOINED_BYTES_MAX:
            hasher.update(_pack_sequence(sequence) + payload)
        else:
            hasher.update(_pack_sequence(sequence))
            hasher.update(payload)
        return hasher.digest()


class FrameWriter:
    """Creates the frames of one connection."""

    __slots__ = ("_tagger", "overhead_bytes")

    def __init__(self, key: bytes | None) -> None:
        self._tagger = FrameTagger(key)
        self.overhead_bytes = _LENGTH.size + self._tagger.tag_bytes

    def head(self, payload: bytes) -> bytes:
        """Return the bytes to send before ``payload`` (1 to ``FRAME_BYTES_MAX`` bytes). Call it in order."""
        return _pack_length(len(payload)) + self._tagger.next_tag(payload)


class FrameReader:
    """Splits received bytes into payloads, in one buffer.

    Write bytes into ``room()``, report their number to ``received(n)``, and read payloads from ``next()``. The buffer
    grows only for a large frame at its start, whose length was checked, and then shrinks again.
    """

    __slots__ = ("_buffer", "_default_bytes", "_end", "_head_bytes", "_start", "_tagger")

    def __init__(self, key: bytes | None, *, buffer_bytes: int = 256 * 1024) -> None:
        self._tagger = FrameTagger(key)
        self._head_bytes = _LENGTH.size + self._tagger.tag_bytes
        self._default_bytes = buffer_bytes
        self._buffer = bytearray(buffer_bytes)
        self._start = 0
        self._end = 0

    @property
    def frames(self) -> int:
        """Number of frames read so far."""
        return self._tagger.sequence

    @property
    def buffered_bytes(self) -> int:
        """Bytes of incomplete or unread frames."""
        return self._end - self._start

    def room(self) -> memoryview:
        """The free part of the buffer. Never empty."""
        if self._start == self._end:
            self._start = self._end = 0
            if len(self._buffer) > self._default_bytes:
                self._buffer = bytearray(self._default_bytes)
        elif self._end == len(self._buffer) or self._start > len(self._buffer) // 2:
            self._compact()
        return memoryview(self._buffer)[self._end :]

    def received(self, count: int) -> None:
        """Record that ``count`` bytes were written into ``room()``."""
        self._end += count

    def next(self) -> bytes | None:
        """Return the next complete payload, or None. After ``DataDamaged`` the connection must be closed."""
        start = self._start
        available = self._end - start
        if available < _LENGTH.size:
            return None
        (length,) = _LENGTH.unpack_from(self._buffer, start)
        if not 0 < length <= FRAME_BYTES_MAX:
            raise DataDamaged(f"frame length {length}: 1 to {FRAME_BYTES_MAX} is allowed")
        body = start + self._head_bytes
        end = body + length
        if end > self._end:
            return None
        with memoryview(self._buffer) as view:
            payload = bytes(view[body:end])
            tag = bytes(view[start + _LENGTH.size : body])
        self._start = end
        if not hmac.compare_digest(tag, self._tagger.next_tag(payload)):
            raise DataDamaged("frame tag: damaged, altered, repeated or out of order")
        return payload

    def _compact(self) -> None:
        """Move the unread bytes to the start of a buffer that has room for the whole frame.

        All complete frames were read before, so this happens once per frame at most.
        """
        needed = self._default_bytes
        if self.buffered_bytes >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(self._buffer, self._start)
            needed = max(needed, self._head_bytes + min(length, FRAME_BYTES_MAX))
        rest = self._buffer[self._start : self._end]
        if needed != len(self._buffer):
            self._buffer = bytearray(max(needed, len(rest) + 1))
        self._buffer[: len(rest)] = rest
        self._start, self._end = 0, len(rest)
