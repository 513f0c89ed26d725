"""Joins pre-encoded instances, one per line and grouped by service, into the body of a list response."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable

from artemis.api.http.streaming import Piece
from artemis.api.protocols.common.targets import SEPARATOR

LineBatch = list[tuple[str, bytes]]
"""Service ids with the encoded lines of their instances. A large service appears in several consecutive parts."""
ServiceFrame = Callable[[str], tuple[bytes, bytes] | None]
"""Returns the bytes before and after the instances of a service, or None to omit the service."""


def no_frame(_: str) -> tuple[bytes, bytes]:
    """The frame of a flat list, in which the instances of all services follow each other."""
    return b"", b""


async def join_list(
    before: bytes,
    batches: AsyncIterator[LineBatch],
    frame: ServiceFrame,
    after: bytes,
    *,
    separator: bytes = SEPARATOR,
    empty: bytes | None = None,
) -> AsyncIterator[Piece]:
    """Produce a list in pieces, with the lines of each service inside its frame.

    Each line ends with ``separator``, which is dropped after the last one. ``empty``: the list without any service, if
    it differs from ``before + after``.
    """
    between, last, has_lines = before, None, False
    async for batch in batches:
        for name, lines in batch:
            if name != last:
                around = frame(name)
                if around is None or not (lines or around[0]):
                    continue
                yield between + around[0]
                between, last, has_lines = around[1] + separator, name, False
            if lines:
                if has_lines:
                    yield separator
                yield memoryview(lines)[: len(lines) - len(separator)]
                has_lines = True
    if last is None:
        yield before + after if empty is None else empty
    else:
        yield between[: len(between) - len(separator)] + after
