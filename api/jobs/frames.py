"""Messages on a socket between a node and a process that it has started."""

from __future__ import annotations

import asyncio
from typing import TypeVar

import msgspec

T = TypeVar("T")

_encoder = msgspec.msgpack.Encoder(enc_hook=str)  # addresses in settings are subclasses of str


def frame(message: object) -> bytes:
    """``message`` with its length before it."""
    encoded = _encoder.encode(message)
    return len(encoded).to_bytes(4, "big") + encoded


async def read_frame(reader: asyncio.StreamReader, decoder: msgspec.msgpack.Decoder[T]) -> T:
    """The next message. Raises ``IncompleteReadError`` when the other side is gone."""
    size = int.from_bytes(await reader.readexactly(4), "big")
    return decoder.decode(await reader.readexactly(size))
