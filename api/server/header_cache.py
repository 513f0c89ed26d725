"""Heads of requests that were parsed before.

A client sends the same head again and again. Finding its bytes in a dictionary takes a tenth of the time that the
parser takes with its calls for each header. Everything after the parser is the same for both: nothing is remembered
but what the parser made of these bytes.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from artemis.api.http.cache import BoundedCache

HEAD_END: Final = b"\r\n\r\n"
CACHED_HEAD_BYTES_MAX: Final = 1024
"""Longer heads are parsed each time."""
CACHE_BYTES_MAX: Final = 4 * 1024 * 1024
"""For about 2,000 heads: one for each length of a body."""
_HEADER_BYTES: Final = 150
"""Memory of a parsed header besides its characters."""
_SCOPE_BYTES: Final = 1000
_PARSED: Final = (
    "type",
    "asgi",
    "http_version",
    "root_path",
    "headers",
    "method",
    "path",
    "raw_path",
    "query_string",
)
"""Keys of a scope that depend on nothing but the head."""


class Head(NamedTuple):
    """The part of an ASGI scope that a head gives, and where the body begins and ends."""

    scope: Mapping[str, Any]
    start: int
    end: int


def size_of(sent: bytes, head: Head) -> int:
    """The memory that a kept head takes."""
    return 2 * len(sent) + _HEADER_BYTES * len(head.scope["headers"]) + _SCOPE_BYTES


class ParsedHeaderCache:
    """The heads that all clients of a server sent."""

    def __init__(self, bytes_max: int = CACHE_BYTES_MAX) -> None:
        self._kept = BoundedCache(bytes_max, size_of)

    def find(self, data: bytes) -> tuple[Mapping[str, Any], bytes] | None:
        """The parts of a scope, and the body, if ``data`` is one whole request with a known head."""
        end = data.find(HEAD_END, 0, CACHED_HEAD_BYTES_MAX) + len(HEAD_END)
        known = self._kept.get(data[:end])
        return None if known is None or len(data) != known.end else (known.scope, data[end:])

    def keep(self, data: bytes, scope: Mapping[str, Any], body_bytes: int) -> None:
        """Remember a request that the parser took: ``data`` and nothing else.

        The head alone must tell where the body ends. That is so if all after the head is body: chunks have lengths
        between them.
        """
        end = len(data) - body_bytes
        if end <= CACHED_HEAD_BYTES_MAX and data.find(HEAD_END) + len(HEAD_END) == end:
            self._kept.keep(data[:end], Head({name: scope[name] for name in _PARSED}, end, len(data)))
