"""The HTTP probe: one HTTP/1.1 request per connection.

Only the status code matters, so no HTTP parser is used. Parsers reject ambiguous headers to protect proxies and reused
connections, but a probe neither forwards the response nor reuses its connection.

A user and password in the URL are sent as basic authentication. If a local host name in the URL stands for the
instance's host, only the connection goes there: the ``Host`` header and the TLS server name stay as written.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import NamedTuple
from urllib.parse import quote, urljoin

from artemis.api.common.checks.targets import CheckTarget, parse_http_url
from artemis.api.common.endpoints import DEFAULT_PORTS, address_of
from artemis.api.jobs.checks.connections import USER_AGENT
from artemis.api.jobs.checks.errors import ProbeFailed
from artemis.api.jobs.checks.stream import IsComplete, Stream, no_response
from artemis.api.service.checks.results import PASS, ProbeResult
from artemis.errors import InvalidInput

REDIRECTS_MAX = 9
"""As in Go's client, and so in Consul."""
_REDIRECTS = (301, 302, 303, 307, 308)
_SWITCHING_PROTOCOLS = 101
_WITHOUT_BODY = (_SWITCHING_PROTOCOLS, 204, 304)
_TOO_MANY_REQUESTS = 429
_PRINTABLE_ASCII = bytes(range(0x21, 0x7F))

# Health endpoints written in shell often end lines with LF alone.
_STATUS_LINE = re.compile(rb"[\r\n]*HTTP/\d\.\d +(\d{3})(?=[ \r\n])")
_END_OF_HEAD = re.compile(rb"\n\r?\n")
_LOCATION = re.compile(rb"\nlocation:[ \t]*(?:\r?\n[ \t]+)?([^\r\n]*)", re.I)
_CONTENT_LENGTH = re.compile(rb"\ncontent-length:[ \t]*(\d{1,18})[ \t]*\r?\n", re.I)
_TRANSFER_ENCODING = re.compile(rb"\ntransfer-encoding:", re.I)
_LAST_CHUNK = b"\r\n0\r\n\r\n"


class _Head(NamedTuple):
    status: int
    fields: bytes
    """The rest of the status line and the header lines, each with its line break."""


async def probe_http(target: CheckTarget, connect: Callable[[], AbstractAsyncContextManager[Stream]]) -> ProbeResult:
    """Request the target, following redirects within its origin. Raises ``ProbeFailed`` or ``OSError``."""
    path = target.path
    for _ in range(1 + REDIRECTS_MAX):
        async with connect() as stream:
            stream.send(_encode_request(target, path))
            head, rest = await _read_head(stream)
            stream.finish(_end_of_body(head, target.method), rest)
        if 200 <= head.status < 300:
            return PASS
        if head.status == _TOO_MANY_REQUESTS:
            return ProbeResult("warn", "status", head.status)  # hiding a busy instance would overload the others
        location = _LOCATION.search(head.fields) if head.status in _REDIRECTS else None
        if location is None:
            raise ProbeFailed("status", head.status)
        redirected = _redirected_path(target, path, location[1]) if target.follow_redirects else None
        if redirected is None:
            break
        path = redirected
    raise ProbeFailed("redirect", head.status)


def _encode_request(target: CheckTarget, path: str) -> bytes:
    host = address_of(target.request_host, target.port).removesuffix(f":{DEFAULT_PORTS[_scheme(target)]}")
    lines = [f"Host: {host}", f"User-Agent: {USER_AGENT}", "Accept: */*", "Connection: close"]
    if target.headers:
        given = {name.lower() for name, _ in target.headers}
        lines = [line for line in lines if line.partition(":")[0].lower() not in given]
        lines += [f"{name}: {value}" for name, value in target.headers]
    return "\r\n".join([f"{target.method} {path} HTTP/1.1", *lines, "", ""]).encode()


def _scheme(target: CheckTarget) -> str:
    return "https" if target.tls else "http"


def _redirected_path(target: CheckTarget, path: str, location: bytes) -> str | None:
    """The path to which ``location`` leads, or None if it leaves the target's scheme, host and port."""
    scheme = _scheme(target)
    try:
        url = urljoin(f"{scheme}://{target.address}{path}", quote(location.strip(), safe=_PRINTABLE_ASCII))
        found = parse_http_url(url)
    except (ValueError, InvalidInput):
        return None
    # Servers build absolute URLs from their own address or from the Host header.
    hosts = [target.host, target.request_host]
    hosts += [re.sub(r":\d*$", "", value).strip("[]") for name, value in target.headers if name.lower() == "host"]
    same_origin = (found.tls, found.port) == (target.tls, target.port) and found.host.lower() in map(str.lower, hosts)
    return found.path if same_origin else None


async def _read_head(stream: Stream) -> tuple[_Head, bytes]:
    """Return the head of the final response, and what was read beyond it."""
    data = await stream.read()
    searched = 0
    while True:
        status_line = _STATUS_LINE.match(data)
        if status_line is None and b"\n" in data.lstrip():
            raise ProbeFailed("protocol")
        end = status_line and _END_OF_HEAD.search(data, max(status_line.end(), searched))
        if status_line is None or end is None:
            searched = max(0, len(data) - 2)
            data += await stream.read()
            continue
        head = _Head(int(status_line[1]), data[status_line.end() : end.start() + 1])
        data, searched = data[end.end() :], 0
        if not 100 <= head.status < 200 or head.status == _SWITCHING_PROTOCOLS:
            return head, data


def _end_of_body(head: _Head, method: str) -> IsComplete:
    """Recognizes the end of the body. A mistake only closes the connection earlier or later than necessary."""
    if method == "HEAD" or head.status in _WITHOUT_BODY:
        return no_response
    if _TRANSFER_ENCODING.search(head.fields):
        return _ChunkedBody().is_complete
    if length := _CONTENT_LENGTH.search(head.fields):
        return _SizedBody(int(length[1])).is_complete
    return lambda _: False  # the server ends it by closing


class _SizedBody:
    def __init__(self, size: int) -> None:
        self._missing = size

    def is_complete(self, data: bytes) -> bool:
        self._missing -= len(data)
        return self._missing <= 0


class _ChunkedBody:
    def __init__(self) -> None:
        self._tail = b"\r\n"

    def is_complete(self, data: bytes) -> bool:
        self._tail = (self._tail + data[-len(_LAST_CHUNK) :])[-len(_LAST_CHUNK) :]
        return self._tail == _LAST_CHUNK
