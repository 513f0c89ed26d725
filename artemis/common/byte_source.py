"""Random access to bytes that need not be in memory, so that a large file can be decoded piece by piece."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from hashlib import blake2b
from typing import NamedTuple

PIECE_BYTES = 1024 * 1024


class ByteSource(NamedTuple):
    """``size`` bytes that start at offset ``start`` of whatever ``read_at`` reads."""

    read_at: Callable[[int, int], bytes | memoryview]
    """Takes an offset and a length."""
    size: int
    start: int = 0

    @classmethod
    def of(cls, data: bytes | ByteSource) -> ByteSource:
        """Wrap ``data`` without copying it."""
        if isinstance(data, ByteSource):
            return data
        view = memoryview(data)
        return cls(lambda offset, length: view[offset : offset + length], len(view))

    def read(self, offset: int, length: int) -> memoryview:
        """Return ``length`` bytes from ``offset``, or fewer at the end."""
        return memoryview(self.read_at(self.start + offset, max(0, min(length, self.size - offset))))

    def part(self, offset: int, end: int) -> ByteSource:
        """Return the bytes from ``offset`` up to ``end``."""
        return ByteSource(self.read_at, max(0, end - offset), self.start + offset)

    def pieces(self) -> Iterator[memoryview]:
        """Yield all bytes, ``PIECE_BYTES`` at a time."""
        for offset in range(0, self.size, PIECE_BYTES):
            yield self.read(offset, PIECE_BYTES)

    def ends_with_checksum(self, checksum_bytes: int) -> bool:
        """Whether the last ``checksum_bytes`` bytes are the BLAKE2b digest of all earlier ones."""
        checksum, end = blake2b(digest_size=checksum_bytes), self.size - checksum_bytes
        for piece in self.part(0, end).pieces():
            checksum.update(piece)
        return end >= 0 and self.read(end, checksum_bytes) == checksum.digest()
