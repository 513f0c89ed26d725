"""Length-prefixed MessagePack frames between a node and its child processes."""

from __future__ import annotations

import asyncio
from typing import TypeVar

import msgspec

T = TypeVar("T")

_encoder = msgspec.msgpack.Encoder(enc_hook=str)  # addresses in settings are subclasses of str


def frame(message: object) -> bytes:
    """Encode a message with its length prefix."""
    encoded = _encoder.encode(message)
    return len(encoded).to_bytes(4, "big") + encoded


def write_frame(writer: asyncio.StreamWriter, message: object) -> None:
    """Send a message, or drop it if the other side has gone. The next ``drain`` or read then reports that."""
    if not writer.is_closing():  # uvloop would raise RuntimeError
        writer.write(frame(message))


async def read_frame(reader: asyncio.StreamReader, decoder: msgspec.msgpack.Decoder[T]) -> T:
    """Read the next message. Raises ``IncompleteReadError`` if the other side has closed."""
    size = int.from_bytes(await reader.readexactly(4), "big")
    return decoder.decode(await reader.readexactly(size))
