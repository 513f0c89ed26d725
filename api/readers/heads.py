"""Tells the look-ups that a reader may answer from all other bytes."""

from __future__ import annotations

from collections.abc import Mapping

import httptools

from artemis.api.http.routing import ApiRoute
from artemis.api.server.header_cache import CACHE_BYTES_MAX, ParsedHead, size_of
from artemis.api.service.bounded_cache import BoundedCache

OPERATIONS = ("lookup", "service", "services", "delta")
"""They change nothing and have no rate limit, so the node can answer one again that a reader has begun."""
REQUEST_BYTES_MAX = 8 * 1024


class _Headers(list[tuple[bytes, bytes]]):
    def on_header(self, name: bytes, value: bytes) -> None:
        self.append((name.lower(), value))


class LookupHeads:
    """Reads heads, and remembers those of look-ups."""

    def __init__(self, routes: Mapping[str, ApiRoute]) -> None:
        self._paths = {path.encode() for path, route in routes.items() if route.operation in OPERATIONS}
        self._kept = BoundedCache(CACHE_BYTES_MAX, size_of)

    def find(self, data: bytes) -> ParsedHead | None:
        """The head, if ``data`` is a small, ordinary look-up and nothing more. Its body may be incomplete."""
        sent = data[: data.find(b"\r\n\r\n", 0, REQUEST_BYTES_MAX) + 4]
        head = self._kept.get(sent) or self._parse(sent)
        return head if head is not None and len(data) <= head.end < REQUEST_BYTES_MAX else None

    def _parse(self, sent: bytes) -> ParsedHead | None:
        method, _, rest = sent.partition(b" ")
        url, _, rest = rest.partition(b" ")
        path = url.partition(b"?")[0]
        if path not in self._paths or method not in (b"GET", b"POST") or not rest.startswith(b"HTTP/1.1\r\n"):
            return None
        headers = _Headers()
        try:
            httptools.HttpRequestParser(headers).feed_data(sent)
            query = httptools.parse_url(url).query or b""
        except (httptools.HttpParserError, httptools.HttpParserUpgrade):
            return None
        for name, value in headers:
            may_close = name.endswith(b"connection") and value.lower() != b"keep-alive"
            if may_close or name in (b"transfer-encoding", b"expect"):
                return None
        length = dict(headers).get(b"content-length", b"0")
        if not length.isdigit() or len(length) > 9:
            return None
        scope = {"method": method.decode(), "path": path.decode(), "query_string": query, "headers": headers}
        head = ParsedHead(scope, len(sent), len(sent) + int(length))
        self._kept.put(sent, head)
        return head
