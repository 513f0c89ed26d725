"""Bodies of any length, in bounded memory.

A response can be far larger than the state it shows: Consul's lists repeat a node in each of its instances. So a list
is produced in pieces. A short one is collected and sent with its length. A long one is streamed: each further piece is
produced only when the client has read the previous ones.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from typing import NamedTuple

from artemis.api.service.work import hold, note_progress, pause

COLLECTED_BYTES_MAX = 1024 * 1024
"""A longer body is streamed.

This much memory stays reserved until the stream ends, to cover the batch that is being encoded.
"""
CHUNK_BYTES = 64 * 1024
"""Smaller pieces of a stream are joined, and larger ones are split."""

Piece = bytes | memoryview


class Body(NamedTuple):
    """The beginning of a body, and its continuation if it is long."""

    pieces: list[bytes]
    stream: AsyncIterator[Piece] | None


async def collect(pieces: AsyncIterator[Piece]) -> Body:
    """Produce a body up to ``COLLECTED_BYTES_MAX``. Errors until then can still become an HTTP status."""
    collected: list[bytes] = []
    size = 0
    async for piece in pieces:
        hold(len(piece))
        collected.append(bytes(piece))
        size += len(piece)
        if size > COLLECTED_BYTES_MAX:
            return Body(collected, pieces)
    return Body(collected, None)


async def paced(pieces: Iterable[bytes]) -> AsyncIterator[Piece]:
    """Turn pieces that each take a while to produce into a stream that yields to the event loop between them."""
    for piece in pieces:
        yield piece
        await pause()


async def in_chunks(first: list[bytes], stream: AsyncIterator[Piece]) -> AsyncIterator[bytes]:
    """Regroup a body into chunks of ``CHUNK_BYTES``, and yield to the event loop after each.

    ``first`` is emptied, so that its pieces are freed as they are sent.
    """
    first.reverse()
    chunk: list[Piece] = []
    room = CHUNK_BYTES
    while (piece := first.pop() if first else await anext(stream, None)) is not None:
        left = memoryview(piece)
        is_filled = len(left) >= room
        while len(left) >= room:
            yield b"".join((*chunk, left[:room]))
            await pause()
            left, chunk, room = left[room:], [], CHUNK_BYTES
        if left:
            chunk.append(left)
            room -= len(left)
        if is_filled:
            note_progress()
    yield b"".join(chunk)
