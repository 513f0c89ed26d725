"""gzip for clients that accept it, as every Java client does (``java-http.md`` 1.3).

This replaces Starlette's ``GZipMiddleware`` for two reasons. Compressing a lookup of ten instances costs more than
serving it, so the ``ResponseCache`` keeps the results. And large bodies are compressed in slices, so that they do not
block the event loop.

Intel's ISA-L compresses our bodies two to eight times as fast as zlib at its fastest level, to about the same size.
"""

from __future__ import annotations

import zlib
from collections.abc import AsyncIterator, Sequence

from artemis.api.http.cache import cached_header_test
from artemis.api.service.work import hold, pause

try:
    from isal import isal_zlib as fastest_zlib
except ImportError:  # the extra ``testing`` lacks ISA-L, which has no wheel for Windows on ARM64
    fastest_zlib = zlib  # type: ignore[misc]

COMPRESSED_BYTES_MIN = 1024
"""Shorter responses are not compressed, because they fit into one packet anyway."""
SLICE_BYTES = 256 * 1024
"""Bytes that are compressed in one event-loop iteration: at most about 1 ms of work."""
DECOMPRESS_SLICE_BYTES = 64 * 1024
"""Bytes that are decompressed in one event-loop iteration."""
COMPRESSOR_BYTES = 384 * 1024
"""The memory of the compressor for one stream."""
DECOMPRESSOR_BYTES = 4 * DECOMPRESS_SLICE_BYTES
"""The memory of ``decompress_in_slices``: zlib's window, and a slice each of input, of output and of the response."""

GZIP_HEADERS = [(b"content-encoding", b"gzip")]
VARY = (b"vary", b"accept-encoding")

_LEVEL = 1
_GZIP = zlib.MAX_WBITS | 16


async def compress(pieces: Sequence[bytes]) -> bytes:
    """Compress a body, yielding to the event loop within a long one."""
    if sum(map(len, pieces)) <= SLICE_BYTES:
        return fastest_zlib.compress(b"".join(pieces), _LEVEL, _GZIP)
    hold(COMPRESSOR_BYTES)
    stream = GzipStream()
    for piece in pieces:
        await stream.add(piece)
    return stream.end()


def decompress(packed: bytes) -> bytes:
    """Decompress in one step. Only for output of ``compress`` that is known to be short."""
    return zlib.decompress(packed, _GZIP)


class GzipStream:
    """Compresses many pieces into one gzip stream, yielding to the event loop after each ``SLICE_BYTES``."""

    def __init__(self) -> None:
        self._compressor = fastest_zlib.compressobj(_LEVEL, wbits=_GZIP)
        self._slice: list[bytes | memoryview] = []
        """The input since the last yield. The output depends on how the input is divided, and compressing only whole
        slices gives equal bodies equal bytes."""
        self._parts: list[bytes] = []
        self._left = SLICE_BYTES
        """Bytes until the next yield."""
        self.size = 0
        """Compressed bytes so far."""

    async def add(self, piece: bytes | memoryview) -> None:
        """Compress ``piece``."""
        while len(piece) > self._left:
            self._slice.append(memoryview(piece)[: self._left])
            piece = memoryview(piece)[self._left :]
            self._compress_slice()
            await pause()
        self._slice.append(piece)
        self._left -= len(piece)

    def _compress_slice(self) -> None:
        data = b"".join(self._slice)
        self._slice, self._left = [], SLICE_BYTES
        if packed := self._compressor.compress(data):
            hold(len(packed))
            self._parts.append(packed)
            self.size += len(packed)

    def end(self) -> bytes:
        """Finish the stream and return all of it."""
        self._compress_slice()
        return b"".join((*self._parts, self._compressor.flush()))


async def compress_stream(chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Compress a streamed body as it is produced."""
    compressor = fastest_zlib.compressobj(_LEVEL, wbits=_GZIP)
    async for chunk in chunks:
        yield compressor.compress(chunk)
    yield compressor.flush()


async def decompress_in_slices(packed: bytes) -> AsyncIterator[bytes]:
    """Yield the content of a gzip stream, one slice for each event-loop iteration."""
    inflater = zlib.decompressobj(_GZIP)
    for start in range(0, len(packed), DECOMPRESS_SLICE_BYTES):
        data = packed[start : start + DECOMPRESS_SLICE_BYTES]
        while data:
            yield inflater.decompress(data, DECOMPRESS_SLICE_BYTES)
            data = inflater.unconsumed_tail
            await pause()
    yield inflater.flush()


@cached_header_test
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
