"""Turns results and errors of the service layer into HTTP responses."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from http import HTTPStatus
from typing import Literal

from starlette.exceptions import HTTPException

from artemis.api.common.errors import NotFound, PermissionDenied, PreconditionFailed, ReadDenied, StateConflict
from artemis.api.common.text import shown
from artemis.api.config.settings import Consistency
from artemis.api.http.auth import denial_error
from artemis.api.http.compression import GZIP_HEADERS
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import cause_headers, denied_service_header, error_body, with_status
from artemis.api.http.requests import ApiRequest
from artemis.api.http.response_cache import Content, ResponseBody
from artemis.api.http.responses import (
    NOT_APPLIED,
    UNKNOWN,
    ApiResponse,
    Code,
    Headers,
    ReadBasis,
    Refusal,
    write_failed,
)
from artemis.api.protocols.common.statuses import as_failure
from artemis.api.protocols.common.warnings import warning_headers
from artemis.api.protocols.dialects import ResponseKind
from artemis.api.protocols.dialects.java import Java
from artemis.api.protocols.dialects.parsing import DialectRequest
from artemis.api.service.cluster import health_of
from artemis.api.service.discovery.catalog import CatalogReads
from artemis.api.service.discovery.consistency import ReadOptions, ReadResult
from artemis.api.service.discovery.imports import ImportStatuses
from artemis.api.service.operations import Operation
from artemis.api.service.registration.input_warnings import InputWarning
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.errors import ArtemisError, RequestIdReused, Unavailable

Plane = Literal["registry", "discovery"]

_CODES: Mapping[type[ArtemisError], Code] = {RequestIdReused: "request-id-reused", PermissionDenied: "no-permission"}
_STATUS_CODES: Mapping[type[Exception], HTTPStatus] = {
    PermissionDenied: HTTPStatus.FORBIDDEN,
    NotFound: HTTPStatus.NOT_FOUND,
    StateConflict: HTTPStatus.CONFLICT,
    PreconditionFailed: HTTPStatus.PRECONDITION_FAILED,
}


def respond(
    node: ReplicatedRegistry, request: DialectRequest, fields: Mapping[str, object], level: Consistency | None = None
) -> ApiResponse:
    """A successful response with ``fields`` in the client's dialect, and the node's current status and revision."""
    return ApiResponse(
        request.dialect.encode_success(fields), "success", node.status(), CatalogReads(node).revision, level
    )


def read_response(
    read: ReadResult, body: bytes, *rest: bytes, headers: Sequence[tuple[bytes, bytes]] = ()
) -> ApiResponse:
    """A success whose body, given in one or more pieces, was computed from the state that ``read`` describes."""
    if read.imports:
        headers = [*headers, *import_headers(read.imports)]
    return ApiResponse(body, "success", read.status, read.revision, read.level, headers, rest=rest)


def body_response(read: ReadResult, found: ResponseBody, media_type: bytes = b"application/json") -> ApiResponse:
    """A successful response with a body from the ``ResponseCache``.

    A cached list may be older than ``read``. The response then has the revision and import statuses of that list.
    """
    imports = read.imports if found.imports is None else found.imports
    headers = GZIP_HEADERS if found.is_compressed else []
    return ApiResponse(
        found.body,
        "success",
        read.status,
        read.revision if found.revision is None else found.revision,
        read.level,
        headers + import_headers(imports) if imports else headers,
        media_type=media_type,
        rest=found.rest,
        stream=found.stream,
    )


def written(
    deps: Dependencies, revision: int, status_code: int = HTTPStatus.OK, warnings: Iterable[InputWarning] = ()
) -> ApiResponse:
    """The empty response to a committed write, where the outcome is an HTTP status: in Eureka and Consul."""
    headers = warning_headers(deps, warnings)
    return ApiResponse(b"", "success", deps.node.serving_status(), revision, "linearizable", headers, status_code)


def basis_of(
    deps: Dependencies,
    options: ReadOptions,
    read: ReadResult,
    version: Callable[[], Hashable],
    record: Callable[[], None] | None = None,
    content: Content | None = None,
) -> ReadBasis | None:
    """The ``ReadBasis`` of a response from the current state, or None if its repeats need the handler.

    The headers of imported regions show their age, so such a response is never the same twice. ``version`` must
    therefore change when a service of the response fails over to an import.
    """
    if read.imports:
        return None
    return ReadBasis(options, deps.layer.catalog.applied_index, version, record, content)


def import_headers(imports: ImportStatuses) -> Headers:
    """One ``x-artemis-import`` header for each imported region, with the state and the age of the local copy."""
    values = [f"{each.region};state={each.state};age-ms={each.age_ms};revision={each.revision}" for each in imports]
    return [(b"x-artemis-import", value.encode()) for value in values]


def error_response(
    deps: Dependencies,
    operation: Operation,
    kind: ResponseKind,
    request: DialectRequest,
    exc: Refusal | ArtemisError,
    *,
    is_own: bool,
) -> ApiResponse:
    """The response to a failed request of the native API, with an error code in the body. May raise ``HTTPException``.

    ``is_own``: no other server has the route, so its clients need not ask for an error status.
    """
    is_write, dialect = operation.writes, request.dialect
    if isinstance(exc, ReadDenied) and isinstance(dialect, Java) and kind in ("lookup", "service"):
        # Java clients treat any status other than 200 as a node failure.
        headers = [(name.encode(), value.encode()) for name, value in denied_service_header(exc).items()]
        exc = Refusal("no-permission", exc.message, headers=headers)
    elif isinstance(exc, ReadDenied) or (isinstance(exc, PermissionDenied) and kind == "watch"):
        raise denial_error(exc)
    is_limited = request.principal is not None and request.principal.has_write_limit
    if isinstance(exc, PermissionDenied) and operation.permission == "operate" and is_limited:
        # A token that is limited to other services gets HTTP 403, like a token without the permission. The snake_case
        # format has no error code that distinguishes a denial from a bad request.
        raise with_status(HTTPStatus.FORBIDDEN, exc)
    refusal = exc if isinstance(exc, Refusal) else refusal_for(deps, exc)
    dialect_message = refusal.message
    if isinstance(exc, Unavailable) and isinstance(dialect, Java):
        dialect_message = f"{_not_up(deps, 'registry' if is_write else 'discovery')} {refusal.message}"
    response_headers = refusal.headers
    if is_write:
        response_headers = refusal.headers + (NOT_APPLIED if refusal.definite else UNKNOWN)
    response = ApiResponse(
        dialect.encode_error(kind, refusal.code, dialect_message),
        refusal.code,
        deps.node.status(),
        deps.layer.catalog.revision,
        refusal.consistency,
        response_headers,
    )
    return as_failure(response, request, kind, refusal.code, refusal.message, is_own=is_own)


def status_response(deps: Dependencies, request: ApiRequest, exc: Refusal | ArtemisError) -> ApiResponse:
    """The response to a failed request where errors are HTTP status codes. May raise ``HTTPException``."""
    assert isinstance(exc, ArtemisError), "only the dialects of Artemis have refusals"
    if isinstance(exc, ReadDenied):
        raise denial_error(exc)
    if type(exc) in _STATUS_CODES:
        raise with_status(_STATUS_CODES[type(exc)], exc)
    refusal, node = refusal_for(deps, exc), deps.node
    status_code = HTTPStatus.SERVICE_UNAVAILABLE if isinstance(exc, Unavailable) else HTTPStatus.BAD_REQUEST
    body = error_body(HTTPException(status_code, refusal.message), request.scope["path"], deps.layer.clock.now_ms())
    headers = refusal.headers + (NOT_APPLIED if exc.definite else UNKNOWN)
    return ApiResponse(body, refusal.code, node.status(), CatalogReads(node).revision, None, headers, status_code)


def http_error(exc: ArtemisError) -> HTTPException:
    """The HTTP error for a failed administrative change. It says whether the change may still happen."""
    unavailable = isinstance(exc, Unavailable)
    status_code = (
        HTTPStatus.SERVICE_UNAVAILABLE if unavailable else _STATUS_CODES.get(type(exc), HTTPStatus.BAD_REQUEST)
    )
    text = exc.message if exc.definite else f"{exc.message}; the change may still happen"
    return write_failed(status_code, text, definite=exc.definite, headers=cause_headers(exc))


def refusal_for(deps: Dependencies, exc: ArtemisError, plane: Plane | None = None) -> Refusal:
    """The code and message for an error. With a ``plane``, the message starts as Java clients expect."""
    headers = [(name.encode(), value.encode()) for name, value in cause_headers(exc).items()]
    if not isinstance(exc, Unavailable):
        return Refusal(_CODES.get(type(exc), "bad-request"), exc.message, headers=headers)
    message = "; ".join((exc.message, *deps.node.status().reasons))
    if plane is not None:
        message = f"{_not_up(deps, plane)} {message}"
    if not exc.definite:
        message += "; the outcome is unknown: the write may have happened or may still happen"
    return Refusal("service-unavailable", message, definite=exc.definite, headers=headers)


def _not_up(deps: Dependencies, plane: Plane) -> str:
    """The message of the Java server, including its typo."""
    status, settings = deps.node.status(), deps.settings
    member, health = deps.layer.catalog.members.get(status.node_id), health_of(status)[status.node_id]
    node = "/".join(part or "null" for part in (settings.region_id, settings.zone_id, member and member.url))
    return (
        f"Serivce {plane} is not in up state. Current status: {{ node: {node}, status: {health.status}, "
        f"canServiceRegistry: {shown(health.can_service_registry)}, "
        f"canServiceDiscovery: {shown(health.can_service_discovery)} }}"
    )
