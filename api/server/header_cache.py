"""A cache of parsed request heads (request line and headers).

Clients send the same head again and again. Looking its bytes up takes a tenth of the time that the parser needs with
its callback for each header. The application runs the same code on a hit and a miss.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from artemis.api.service.bounded_cache import BoundedCache

HEAD_END: Final = b"\r\n\r\n"
TOKEN_HEADERS: Final = (b"authorization", b"x-consul-token")
CACHED_HEAD_BYTES_MAX: Final = 1024
"""Longer heads are parsed each time."""
CACHE_BYTES_MAX: Final = 5 * 1024 * 1024
"""Room for about 1,300 heads. Heads that differ only in ``Content-Length`` are separate entries."""
_HEADER_OVERHEAD_BYTES: Final = 200
_SCOPE_OVERHEAD_BYTES: Final = 1800
_VALUE_OVERHEAD_BYTES: Final = 250
_HEAD_KEYS: Final = (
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
"""The keys of a scope that depend only on the head."""


class CachedHeaders(list[tuple[bytes, bytes]]):
    """The headers in the scopes of all requests with one cached head."""

    summary: Any = None
    """What the application has derived from these headers. The size of a cache entry includes an estimate for it."""


class ParsedHead(NamedTuple):
    """The part of an ASGI scope that comes from the head, and the offsets at which the body starts and ends."""

    scope: Mapping[str, Any]
    start: int
    end: int


def size_of(sent: bytes, head: ParsedHead) -> int:
    """Estimate the memory of one cache entry."""
    size = 2 * len(sent) + _HEADER_OVERHEAD_BYTES * len(head.scope["headers"]) + _SCOPE_OVERHEAD_BYTES
    if query := head.scope["query_string"]:  # the application keeps it in parsed form, with its lists split
        size += 3 * len(query) + _VALUE_OVERHEAD_BYTES * (2 + query.count(b"&") + query.count(b",") + query.count(b"%"))
    return size


def is_head_and_body(data: bytes, body_bytes: int) -> bool:
    """Whether ``data`` is exactly one head followed by ``body_bytes`` of body.

    False for chunked encoding, where the head alone does not determine the length of the request.
    """
    return data.find(HEAD_END) + len(HEAD_END) + body_bytes == len(data)


class ParsedHeaderCache:
    """Parsed heads by their bytes, shared by all connections of a server."""

    def __init__(self, bytes_max: int = CACHE_BYTES_MAX) -> None:
        self._entries = BoundedCache(bytes_max, size_of)

    def find(self, data: bytes) -> ParsedHead | None:
        """Return the parsed head if ``data`` is exactly one request and its head is cached."""
        head = self._entries.get(data[: data.find(HEAD_END, 0, CACHED_HEAD_BYTES_MAX) + len(HEAD_END)])
        return head if head is not None and len(data) == head.end else None

    def put(self, data: bytes, scope: Mapping[str, Any], body_bytes: int) -> ParsedHead | None:
        """Cache and return the head of ``data``, which the parser has accepted as exactly one request."""
        end = len(data) - body_bytes
        if end > CACHED_HEAD_BYTES_MAX or not is_head_and_body(data, body_bytes):
            return None
        shared = {key: scope[key] for key in _HEAD_KEYS}
        shared["headers"] = CachedHeaders(scope["headers"])
        self._entries.put(sent := data[:end], ParsedHead(shared, end, len(data)))
        return self._entries.get(sent)
