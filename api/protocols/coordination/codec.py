"""Decodes the requests of the coordination API (sessions, locks, primaries, keys), and encodes its responses."""

from __future__ import annotations

from collections.abc import AsyncIterator
from http import HTTPStatus
from typing import Protocol, TypeVar
from urllib.parse import parse_qsl

import msgspec

from artemis.api.common.coordination.limits import OPERATIONS_MAX
from artemis.api.common.errors import NotFound, NotRetained, PermissionDenied, StateConflict, WatchCompacted
from artemis.api.common.text import shown, whole_number
from artemis.api.config.settings import Consistency
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request, invalid_field, unknown_parameter
from artemis.api.http.options import call_context, option_named
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import NOT_APPLIED, UNKNOWN, ApiResponse, Refusal
from artemis.api.http.streaming import Piece, collect
from artemis.api.protocols.common.bodies import decode_body
from artemis.api.protocols.common.long_poll import client_gone
from artemis.api.protocols.common.responses import refusal_for
from artemis.api.protocols.coordination.schemas import CoordinationFault, KeyChangesResponse
from artemis.api.service.context import CallContext
from artemis.api.service.coordination.wakeups import Topic, Wait
from artemis.api.service.discovery.consistency import ReadOptions, ReadResult
from artemis.api.service.discovery.watches import NOW, Since
from artemis.api.service.operations import Operation
from artemis.api.service.slicing import slices
from artemis.api.service.work import hold
from artemis.errors import ArtemisError, Unavailable

WATCH_WAIT_MS = 30_000

S = TypeVar("S", bound=msgspec.Struct)

_STATUSES = (
    (Unavailable, HTTPStatus.SERVICE_UNAVAILABLE),
    (PermissionDenied, HTTPStatus.FORBIDDEN),
    (NotFound, HTTPStatus.NOT_FOUND),
    (StateConflict, HTTPStatus.CONFLICT),
    (WatchCompacted, HTTPStatus.GONE),
    (NotRetained, HTTPStatus.GONE),
)
_encoder = msgspec.json.Encoder()


class Revisioned(Protocol):
    revision: int


class Codec:
    """What the handlers of this protocol share. The methods raise ``HTTPException`` for a malformed request."""

    def __init__(self, deps: Dependencies) -> None:
        self._deps = deps

    @property
    def revision(self) -> int:
        """The revision of the applied state."""
        return self._deps.layer.feed.revision

    # Requests

    async def write(self, request: ApiRequest, schema: type[S]) -> tuple[CallContext, S]:
        """The context and the body of a write."""
        options = self._deps.options.write(request)
        if options.expected_revision is not None:
            raise bad_request("If-Match: is not supported here; use expected_revision or conditions in the body")
        if unknown := [name for name, _ in request.query if option_named(name) is None]:
            raise bad_request(f"{shown(unknown[0])}: is not a parameter; send the fields in the body")
        call = call_context(request, options)
        content = (await request.read_json(self._deps.settings.body_bytes_max, OPERATIONS_MAX)).content
        return call, decode_body(content, schema)

    async def read(self, request: ApiRequest, schema: type[S]) -> tuple[ReadResult, S]:
        """Parse a read's query, and wait for its consistency."""
        query = _parse_query(request, schema)
        return await self._deps.layer.consistency.wait(self.read_options(request)), query

    def read_options(self, request: ApiRequest) -> ReadOptions:
        """The options of a read. The default is linearizable, regardless of settings."""
        return request.parsed(self._parse_read_options)

    def _parse_read_options(self, request: ApiRequest) -> ReadOptions:
        # Without the principal, because the result is shared with other connections that send the same head.
        return self._deps.options.read(request, default="linearizable").by(None)

    def watch(self, request: ApiRequest, schema: type[S]) -> tuple[CallContext, S]:
        """The context and the query of a long poll."""
        return call_context(request, self._deps.options.write(request)), _parse_query(request, schema)

    def wait(self, request: ApiRequest, wait_ms: int | None) -> Wait:
        """A wait that ends early if the client disconnects. If ``wait_ms`` is None, ``WATCH_WAIT_MS`` applies."""
        most = self._deps.settings.watch_wait_ms_max
        if wait_ms is not None and wait_ms > most:
            raise invalid_field("wait_ms", f"must be 0 to {most}, not {wait_ms}")
        return Wait(min(WATCH_WAIT_MS, most) if wait_ms is None else wait_ms, lambda: client_gone(request))

    # Responses

    def respond(self, body: Revisioned, level: Consistency | None = None) -> ApiResponse:
        encoded = _encoder.encode(body)
        hold(len(encoded))
        return ApiResponse(encoded, "success", self._deps.node.serving_status(), body.revision, level)

    async def respond_changes(self, response: KeyChangesResponse) -> ApiResponse:
        """Encode key changes incrementally, because deleting a prefix puts any number of changes into one response."""

        async def pieces() -> AsyncIterator[Piece]:
            yield b'{"revision":%d,"changes":[' % response.revision
            separator = b""
            async for changes in slices(response.changes):
                yield separator + _encoder.encode(changes)[1:-1]
                separator = b","
            yield b"]}"

        body = await collect(pieces())
        status = self._deps.node.serving_status()
        return ApiResponse(b"", "success", status, response.revision, "session", rest=body.pieces, stream=body.stream)

    def refuse(self, operation: Operation, request: ApiRequest, exc: Refusal | ArtemisError) -> ApiResponse:
        """The response to a request that the service layer has refused."""
        assert isinstance(exc, ArtemisError), "only the dialects of Artemis have refusals"
        status = next((status for kind, status in _STATUSES if isinstance(exc, kind)), HTTPStatus.BAD_REQUEST)
        refusal, code = refusal_for(self._deps, exc), getattr(exc, "code", None)
        now_ms = self._deps.layer.clock.now_ms()
        fault = CoordinationFault(now_ms, int(status), status.phrase, refusal.message, request.scope["path"], code)
        headers = [*refusal.headers]
        if operation.writes:
            headers += NOT_APPLIED if exc.definite else UNKNOWN
        node_status = self._deps.node.serving_status()
        return ApiResponse(
            _encoder.encode(fault), code or refusal.code, node_status, self.revision, None, headers, status
        )


def parse_since(text: str) -> Since:
    if text == NOW:
        return NOW
    revision = whole_number(text)
    if revision is None:
        raise bad_request(f'since: must be a revision or "now", not {shown(text)}')
    return revision


def parse_topic(prefix: str | None, field: str, name: str | None) -> Topic:
    """Select by ``prefix``, by the exact ``name``, or everything if both are None.

    ``field``: the query parameter that ``name`` came from, for the error message.
    """
    if name is None:
        return Topic("prefix", prefix or "")
    if prefix is not None:
        raise bad_request(f"{field}: cannot be combined with prefix")
    return Topic("key", name)


def _parse_query(request: ApiRequest, schema: type[S]) -> S:
    if not request.query:  # reading ``request.query`` also enforces the limit on the number of parameters
        pairs = []
    else:
        # Decode strictly: with invalid UTF-8 replaced by U+FFFD, the request would name a different key.
        try:
            pairs = parse_qsl(request.scope["query_string"].decode(), keep_blank_values=True, errors="strict")
        except UnicodeDecodeError:
            raise bad_request("query: must be UTF-8") from None
    given: dict[str, str] = {}
    for name, value in pairs:
        if name in given:
            raise bad_request(f"{name}: must be given only once")
        if name in schema.__struct_fields__:
            given[name] = value
        elif option_named(name) is None:
            raise unknown_parameter(name, schema.__struct_fields__)
    try:
        return msgspec.convert(given, schema, strict=False)
    except msgspec.ValidationError as exc:
        problem, _, path = str(exc).partition(" - at `$.")
        raise bad_request(f"{path.strip('`') or 'query'}: {problem[0].lower()}{problem[1:]}") from exc
