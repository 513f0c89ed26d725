"""gzip for clients that accept it (``java-http.md`` 1.3).

Every Java client does. Compressing a look-up of ten instances costs more than answering it, but the same answer is
given many times. So compressed bodies are kept, by content. Large answers are compressed in pieces, so that other work
gets its turn.
"""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import AsyncIterator

from artemis.api.http.cache import reads_header
from artemis.api.service.bounded_cache import BoundedCache

COMPRESSED_BYTES_MIN = 1024
"""Shorter answers fit into one packet anyway."""
KEPT_BODY_BYTES_MAX = 64 * 1024
"""Longer bodies are not kept. Also the size of a piece: about 1 ms of work."""
KEPT_BYTES_MAX = 16 * 1024 * 1024
"""Bodies and their compressed forms together."""
UNPACKED_AT_ONCE = 4 * 1024
"""Compressed bytes. They become some 50 kB of JSON."""

GZIP_HEADERS = [(b"content-encoding", b"gzip")]
VARY = (b"vary", b"accept-encoding")

_LEVEL = 1
_GZIP = zlib.MAX_WBITS | 16


class Compressor:
    """Compresses bodies and keeps the results."""

    def __init__(self, bytes_max: int = KEPT_BYTES_MAX) -> None:
        self._kept: BoundedCache[bytes, bytes] = BoundedCache(bytes_max, lambda body, packed: len(body) + len(packed))

    @property
    def size_bytes(self) -> int:
        """Bytes kept: bodies and their compressed forms."""
        return self._kept.size_bytes

    async def compressed(self, body: bytes, *rest: bytes) -> bytes:
        """``body`` and ``rest`` as gzip. Long bodies take several turns of the event loop."""
        short = not rest and len(body) <= KEPT_BODY_BYTES_MAX
        kept = self._kept.get(body) if short else None
        if kept is not None:
            return kept
        packer = Packer()
        for piece in (body, *rest):
            await packer.add(piece)
        packed = packer.end()
        if short:
            self._kept.put(body, packed)
        return packed


class Packer:
    """Makes one gzip stream of many pieces. Other work gets its turn after each ``KEPT_BODY_BYTES_MAX``."""

    def __init__(self) -> None:
        self._compressor = zlib.compressobj(_LEVEL, zlib.DEFLATED, _GZIP)
        self._parts: list[bytes] = []
        self._left = KEPT_BODY_BYTES_MAX
        """Bytes until the next turn."""

    async def add(self, piece: bytes | memoryview) -> None:
        """Compress ``piece``."""
        while len(piece) > self._left:
            self._parts.append(self._compressor.compress(memoryview(piece)[: self._left]))
            piece = memoryview(piece)[self._left :]
            self._left = KEPT_BODY_BYTES_MAX
            await asyncio.sleep(0)
        self._parts.append(self._compressor.compress(piece))
        self._left -= len(piece)

    def end(self) -> bytes:
        """The whole stream."""
        return b"".join((*self._parts, self._compressor.flush()))


async def unpacked(packed: bytes) -> AsyncIterator[bytes]:
    """The content of a gzip stream, those bytes of one turn of the event loop at a time."""
    inflater = zlib.decompressobj(_GZIP)
    for start in range(0, len(packed), UNPACKED_AT_ONCE):
        yield inflater.decompress(packed[start : start + UNPACKED_AT_ONCE])
        await asyncio.sleep(0)


@reads_header
def accepts_gzip(accept_encoding: bytes) -> bool:
    """Whether the header allows gzip (RFC 9110): by name or by ``*``, and not with ``q=0``."""
    weights: dict[str, bool] = {}
    for item in accept_encoding.decode("latin-1").lower().split(","):
        coding, _, parameters = item.partition(";")
        weight = parameters.replace(" ", "").removeprefix("q=")
        weights[coding.strip()] = not parameters or weight.strip("0.") != ""
    for coding in ("gzip", "x-gzip", "*"):
        if coding in weights:
            return weights[coding]
    return False
