"""The limit on how deeply JSON from outside may be nested.

The decoders recurse, and how far the interpreter lets them go depends on its version: under 1,000 levels in Python
3.11, and as far as the stack reaches from 3.14 on. All nodes must accept the same input, so the limit is checked here.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator
from itertools import accumulate
from typing import Any, TypeVar

import msgspec

DEPTH_MAX = 1_000
"""Levels of arrays and objects, or of XML elements. It covers everything that earlier versions accepted on 3.11."""
PART_BYTES = 64 * 1024
"""The size of the parts in which a text is scanned."""

_NO_BACKSLASH = re.compile(rb"[^\\]")
_ALL_BUT_BRACKETS_AND_QUOTES = bytes(set(range(256)) - set(b'[]{}"'))
_STEPS = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
"""Maps each bracket to the change of depth, as a signed byte."""

T = TypeVar("T")


class TooDeep(msgspec.DecodeError):
    """The JSON text has more than ``DEPTH_MAX`` levels."""


def decode_json(decode: Callable[[Any], T], content: bytes | memoryview) -> T:
    """Return ``decode(content)``. Raises ``TooDeep``, and whatever ``decode`` raises for invalid input."""
    if len(content) > DEPTH_MAX and _is_too_deep(content):
        raise TooDeep("nested too deeply")
    try:
        return decode(content)
    except RecursionError:
        # Python 3.11 counts the levels of a decoder and the frames of its callers against one limit of 1,000.
        limit = sys.getrecursionlimit()
        sys.setrecursionlimit(limit + DEPTH_MAX)
        try:
            return decode(content)
        finally:
            sys.setrecursionlimit(limit)


def _is_too_deep(content: bytes | memoryview) -> bool:
    if isinstance(content, bytes) and content.count(b"[") + content.count(b"{") <= DEPTH_MAX:
        return False  # the usual case: too few brackets, even counting those in strings
    depth = 0
    for brackets in outside_strings(content, _ALL_BUT_BRACKETS_AND_QUOTES):
        depths = list(accumulate(memoryview(brackets.translate(_STEPS)).cast("b"), initial=depth))
        if max(depths) > DEPTH_MAX:
            return True
        depth = depths[-1]
        if depth < 0:
            break  # a syntax error, at which the decoder stops too
    return False


def outside_strings(content: bytes | memoryview, ignored: bytes) -> Iterator[bytes]:
    """Yield, part by part, the bytes of a JSON text that are outside its strings and not in ``ignored``.

    ``ignored`` must not contain the quote.
    """
    start = 0
    # A quote if the next part begins inside a string, else empty.
    quote = b""
    while start < len(content):
        # End the part after a byte other than a backslash, so that no escape sequence is split.
        after = _NO_BACKSLASH.search(content, start + PART_BYTES)
        end = len(content) if after is None else after.end()
        part, start = bytes(content[start:end]), end
        if b"\\" in part:
            # The first replacement leaves a backslash before a quote only where it escapes the quote.
            part = part.replace(b"\\\\", b"").replace(b'\\"', b"")
        # Two quotes with nothing between them do not change what is inside a string.
        skeleton = (quote + part.translate(None, ignored)).replace(b'""', b"")
        outside_and_inside = skeleton.split(b'"')
        yield b"".join(outside_and_inside[::2])
        quote = b"" if len(outside_and_inside) % 2 else b'"'
