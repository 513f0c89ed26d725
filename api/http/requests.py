"""API requests: their headers, and bounded reading of their query and body."""

from __future__ import annotations

import sys
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from http import HTTPStatus
from typing import Any, TypeVar
from urllib.parse import parse_qsl, unquote

from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request, empty_receive
from starlette.types import Receive, Scope

from artemis.api.common.text import shown
from artemis.api.http.auth import PRINCIPAL
from artemis.api.http.cache import cached_header_test
from artemis.api.http.compression import accepts_gzip
from artemis.api.http.errors import bad_request, too_large
from artemis.api.http.json_bounds import VALUES_PER_ITEM, BoundedJson, bounded
from artemis.api.http.origins import BROWSER_HEADERS
from artemis.api.load.limits import ResourceLimits
from artemis.api.server.extensions import CONNECTION, PLANS
from artemis.api.server.header_cache import CachedHeaders
from artemis.api.service.access.guard import Grant
from artemis.api.service.access.principal import Principal
from artemis.api.service.context import CallContext
from artemis.api.service.work import HOLD_STEP_BYTES, hold, pause

CONSISTENCY = b"x-artemis-consistency"
MIN_REVISION = b"x-artemis-min-revision"
MAX_STALE_MS = b"x-artemis-max-stale-ms"
TIMEOUT_MS = b"x-artemis-timeout-ms"
REQUEST_ID = b"x-artemis-request-id"
INSTANCE_REVISIONS = b"x-artemis-instance-revisions"
HTTP_ERRORS = b"x-artemis-http-errors"
CLUSTER = b"x-artemis-cluster"
IF_MATCH = b"if-match"
IF_NONE_MATCH = b"if-none-match"
OPTION_HEADERS = (
    CONSISTENCY,
    MIN_REVISION,
    MAX_STALE_MS,
    TIMEOUT_MS,
    REQUEST_ID,
    INSTANCE_REVISIONS,
    IF_MATCH,
    IF_NONE_MATCH,
)

T = TypeVar("T")

USER_AGENT_BYTES_MAX = 80

_JSON = b"application/json"
_QUERY_FIELDS_MAX = 64

_GZIP = zlib.MAX_WBITS | 16
_ZLIB = zlib.MAX_WBITS
_RAW_DEFLATE = -zlib.MAX_WBITS
_GZIP_MEMBERS_MAX = 16
_DECODED_FACTOR = 4
"""A decoded body takes about this many times its size, and stays in memory while its request waits."""
_INFLATE_SLICE_BYTES = 128 * 1024
"""Bytes that are decompressed in one event-loop iteration."""


class HeaderSummary:
    """Values derived from a request's head (request line and headers) alone.

    The server caches parsed heads, and requests with the same cached head share one summary.
    """

    __slots__ = (
        "accepts_gzip",
        "accepts_json",
        "cluster",
        "encoding",
        "is_from_browser",
        "is_json",
        "is_watching",
        "length",
        "parsed",
        "read",
        "user_agent",
        "values",
        "wants_http_errors",
        "write",
    )

    def __init__(self, headers: Iterable[tuple[bytes, bytes]]) -> None:
        values = self.values = dict(headers)
        self.is_from_browser = not BROWSER_HEADERS.isdisjoint(values)
        accept, content_type = values.get(b"accept", _JSON), values.get(b"content-type", b"")
        self.accepts_json = accept == _JSON or _accepts_json(accept)
        self.accepts_gzip = b"accept-encoding" in values and accepts_gzip(values[b"accept-encoding"])
        self.is_json = content_type == _JSON or _is_json(content_type)
        self.encoding = values.get(b"content-encoding")
        # A number with more than 18 digits is too large, and slow to convert.
        declared = values.get(b"content-length", b"")
        self.length = 0
        """The declared length of the body; 0 without one."""
        if declared.isdigit():
            self.length = int(declared) if len(declared) <= 18 else sys.maxsize
        self.user_agent = values.get(b"user-agent", b"")[:USER_AGENT_BYTES_MAX]
        self.cluster = values.get(CLUSTER)
        """The name of the only cluster that may serve the request."""
        self.is_watching = b"x-artemis-watching" in values
        """Whether the client starts a watch from this read."""
        # An unknown value counts as true, so that a typing mistake cannot make a failure look like a success.
        self.wants_http_errors = values.get(HTTP_ERRORS, b"false").strip().lower() not in (b"false", b"0")
        """Whether the client asks for an HTTP error status where the route's older clients get HTTP 200."""
        self.read: Any = None
        self.write: Any = None
        """``read`` and ``write``: the options of the request, once ``OptionReader`` has parsed them."""
        self.parsed: dict[Callable[[ApiRequest], Any], Any] = {}
        """The results of ``ApiRequest.parsed``."""


class ApiRequest(Request):
    """A Starlette request whose query and body are read within limits. Starlette's ``body`` would not decompress it,
    nor count its memory."""

    call: CallContext | None = None
    """The service layer's context of a write, which also supplies audit fields. Set by ``call_context``."""
    grant: Grant
    """The revocable authorization of a long-running call. Set by the dispatcher only if the operation may wait."""
    is_audited = False
    """Whether the request gets an audit line. Set by ``Admission.admit``."""
    audit_fields: Callable[[], Mapping[str, object]] = dict
    """Further audit fields, which only the handler knows. Called only if there is an audit log."""

    def __init__(self, scope: Scope, receive: Receive, resources: ResourceLimits) -> None:
        super().__init__(scope, receive)
        headers = scope["headers"]
        if type(headers) is not CachedHeaders:
            summary = HeaderSummary(headers)
        elif (summary := headers.summary) is None:
            summary = headers.summary = HeaderSummary(headers)
        self.summary: HeaderSummary = summary
        self.raw_headers: Mapping[bytes, bytes] = summary.values
        """Last value of each header.

        Starlette's ``headers`` is too slow for lookups: it scans a list, and raises an exception for an absent header.
        """
        self._resources = resources

    @property
    def path_values(self) -> tuple[str, ...]:
        """The values of ``path_params`` in order, decoded. Routing leaves percent escapes in place."""
        return tuple(map(unquote, self.path_params.values()))

    def parsed(self, parse: Callable[[ApiRequest], T]) -> T:
        """Return ``parse(self)``, which is computed once for all requests with the same cached head.

        The result must therefore depend only on the path, query, headers and fixed settings, and must not be modified.
        """
        results = self.summary.parsed
        if parse not in results:
            results[parse] = parse(self)
        result: T = results[parse]
        return result

    @property
    def query(self) -> Sequence[tuple[str, str]]:
        """The query parameters in order. Raises ``HTTPException`` (400) for too many parameters."""
        return self.parsed(_parse_query)

    @property
    def parameters(self) -> Mapping[str, str]:
        """The last value of each query parameter. Raises like ``query``."""
        return self.parsed(_last_values)

    @property
    def address(self) -> str | None:
        """IP address of the client, or of the proxy in front of it."""
        client = self.scope.get("client")
        return None if client is None else str(client[0])

    @property
    def principal(self) -> Principal | None:
        """The authenticated caller. None if no permission was checked, e.g. because access control is off."""
        return self.scope.get(PRINCIPAL)

    def detach(self) -> None:
        """Drop the references to the connection, before the request is kept beyond its response."""
        self._receive = empty_receive
        self.scope = dict(self.scope)
        del self.scope[CONNECTION], self.scope[PLANS]

    def not_acceptable(self) -> HTTPException:
        """HTTP 406 for a client that does not accept JSON."""
        accept = shown(self.raw_headers[b"accept"].decode("latin-1"))
        return HTTPException(HTTPStatus.NOT_ACCEPTABLE, f"Accept: must include application/json, not {accept}")

    @property
    def is_xml(self) -> bool:
        """Whether ``Content-Type`` declares the body as XML."""
        media_type = self.raw_headers.get(b"content-type", b"").partition(b";")[0].strip().lower()
        return media_type in (b"application/xml", b"text/xml")

    async def read_json(
        self, bytes_max: int, items_max: int = 0, values_per_item: int = VALUES_PER_ITEM
    ) -> BoundedJson:
        """The decompressed JSON body. Raises ``HTTPException`` (400, 413, 415, 503) and ``ClientDisconnect``.

        ``bytes_max`` as in ``read_body``. ``items_max``: maximum number of elements in its list; 0 if it has none.
        ``values_per_item``: JSON values that each element has room for.
        """
        if not self.summary.is_json:
            content_type = self.raw_headers.get(b"content-type", b"")
            raise HTTPException(
                HTTPStatus.UNSUPPORTED_MEDIA_TYPE,
                f"Content-Type: must be application/json, not {shown(content_type.decode('latin-1'))}",
            )
        data = await self.read_body(bytes_max)
        if not data:
            raise bad_request("body: must be a JSON object, not empty")
        return bounded(data, items_max, values_per_item)

    async def read_body(self, bytes_max: int, *, decompress: bool = True) -> bytes:
        """The decompressed body of any type. Raises ``HTTPException`` (400, 413, 415, 503) and ``ClientDisconnect``.

        ``bytes_max`` limits both the received and the decompressed size, so a gzip bomb costs no more than a large
        body. Without ``decompress``, ``Content-Encoding`` is ignored.
        """
        encoding = self.summary.encoding if decompress else None
        inflate = None if encoding is None else _inflater(encoding)
        if self.summary.length > bytes_max:
            raise _too_large(bytes_max)
        message = await self._receive()
        if message["type"] == "http.disconnect":
            raise ClientDisconnect
        data: bytes = message.get("body", b"")
        if message.get("more_body", False):
            data = await self._read_remaining(data, bytes_max)
        if len(data) > bytes_max:
            raise _too_large(bytes_max)
        if inflate is not None:
            data = await self._join_slices(inflate(data), bytes_max)
        if _DECODED_FACTOR * len(data) >= HOLD_STEP_BYTES:
            hold(_DECODED_FACTOR * len(data), is_input=True)
        return data

    async def _read_remaining(self, data: bytes, bytes_max: int) -> bytes:
        """Return ``data`` with the remaining parts of the body, counting their memory while they arrive."""
        memory, client = self._resources.memory, self._resources.client_of(self.scope)
        parts: list[bytes] = []
        size = 0
        more = True
        try:
            while True:
                memory.acquire(client, len(data))
                size += len(data)
                parts.append(data)
                if size > bytes_max:
                    raise _too_large(bytes_max)
                if not more:
                    return b"".join(parts)
                message = await self._receive()
                if message["type"] == "http.disconnect":
                    raise ClientDisconnect
                data = message.get("body", b"")
                more = message.get("more_body", False)
        finally:
            memory.release(client, size)

    async def _join_slices(self, parts: Iterator[bytes], bytes_max: int) -> bytes:
        """Join the decompressed ``parts``, yielding to the event loop between them."""
        memory, client = self._resources.memory, self._resources.client_of(self.scope)
        found: list[bytes] = []
        size = 0
        try:
            for part in parts:
                memory.acquire(client, len(part))
                size += len(part)
                if size > bytes_max:
                    raise _too_large(bytes_max)
                found.append(part)
                if len(part) == _INFLATE_SLICE_BYTES:
                    await pause()
            return found[0] if len(found) == 1 else b"".join(found)
        finally:
            memory.release(client, size)


def _parse_query(request: ApiRequest) -> Sequence[tuple[str, str]]:
    return query_of(request.scope)


def _last_values(request: ApiRequest) -> Mapping[str, str]:
    return dict(request.query)


def query_of(scope: Scope) -> list[tuple[str, str]]:
    """Parse the query of a request or a WebSocket. Raises ``HTTPException`` (400) for too many parameters."""
    raw: bytes = scope["query_string"]
    try:
        return parse_qsl(raw.decode("latin-1"), keep_blank_values=True, max_num_fields=_QUERY_FIELDS_MAX)
    except ValueError as exc:
        raise bad_request(f"query: must have at most {_QUERY_FIELDS_MAX} parameters") from exc


def _too_large(bytes_max: int) -> HTTPException:
    # The connection stays open, and the server discards the rest of the body. Closing with unread bytes would reset the
    # connection, and many clients would never see this response.
    return too_large(f"body: must have at most {bytes_max} bytes, both as sent and decompressed")


def _inflater(encoding: bytes) -> Callable[[bytes], Iterator[bytes]] | None:
    name = encoding.strip().lower()
    if name in (b"", b"identity"):
        return None
    if name in (b"gzip", b"x-gzip"):
        return _gunzip
    if name == b"deflate":
        return _undeflate
    raise HTTPException(
        HTTPStatus.UNSUPPORTED_MEDIA_TYPE,
        f"Content-Encoding: must be gzip, deflate or identity, not {shown(encoding.decode('latin-1'))}",
        headers={"accept-encoding": "gzip, deflate, identity"},
    )


def _gunzip(data: bytes) -> Iterator[bytes]:
    """Decompress all members of a gzip stream (RFC 1952 allows several).

    The number of members is limited, because zlib copies the remaining input after each one: 100,000 members of 20
    bytes would copy 200 GB.
    """
    members = 0
    while data:
        if members == _GZIP_MEMBERS_MAX:
            raise bad_request(f"body: must have at most {_GZIP_MEMBERS_MAX} gzip members")
        members += 1
        inflater = zlib.decompressobj(_GZIP)
        yield from _inflate(inflater, data)
        data = inflater.unused_data


def _undeflate(data: bytes) -> Iterator[bytes]:
    """Decompress deflate. RFC 9110 means the zlib format, but some clients send raw deflate. The header decides."""
    wrapped = len(data) >= 2 and data[0] & 0x0F == 8 and (data[0] << 8 | data[1]) % 31 == 0
    if data:
        yield from _inflate(zlib.decompressobj(_ZLIB if wrapped else _RAW_DEFLATE), data)


def _inflate(inflater: zlib._Decompress, data: bytes) -> Iterator[bytes]:
    while not inflater.eof:
        try:
            part = inflater.decompress(data, _INFLATE_SLICE_BYTES)
        except zlib.error as exc:
            raise bad_request(f"body: does not match its Content-Encoding ({exc})") from exc
        if len(part) < _INFLATE_SLICE_BYTES and not inflater.eof:
            raise bad_request("body: the compressed data is truncated")
        data = inflater.unconsumed_tail
        yield part


@cached_header_test
def _is_json(content_type: bytes) -> bool:
    media_type = content_type.partition(b";")[0].strip().lower()
    return media_type == b"application/json" or (
        media_type.startswith(b"application/") and media_type.endswith(b"+json")
    )


@cached_header_test
def _accepts_json(accept: bytes) -> bool:
    ranges = accept.decode("latin-1").lower().split(",")
    for media_range in ranges:
        media_type, _, parameters = media_range.partition(";")
        refused = any(
            part.strip().replace(" ", "") in ("q=0", "q=0.0", "q=0.00", "q=0.000") for part in parameters.split(";")
        )
        if media_type.strip() in ("*/*", "application/*", "application/json", "") and not refused:
            return True
    return False
