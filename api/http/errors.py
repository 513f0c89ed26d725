"""HTTP errors for requests that cannot be processed: Starlette's ``HTTPException`` with a small JSON body.

A refusal by the registry has a code in its body instead, and ``protocols/common/statuses.py`` chooses its status.
Every error message names the invalid part of the request and the values that are allowed.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from http import HTTPStatus
from urllib.parse import quote

import orjson
from starlette.exceptions import HTTPException

from artemis.api.common.errors import ReadDenied
from artemis.api.common.text import shown
from artemis.errors import ArtemisError, InvalidInput, ReasonCode

PHRASES = {413: "Payload Too Large", 422: "Unprocessable Entity"}
"""Reason phrases that differ between Python versions."""
DENIED_SERVICE = "x-artemis-denied-service"
DENIED_CHARACTERS_MAX = 2_048
"""Maximum length of the ``DENIED_SERVICE`` header, because proxies reject response headers over 4 KiB in total."""
REASON = "x-artemis-reason"
INVALID_FIELD = "x-artemis-invalid-field"
_HEADER_SAFE_FIELD = re.compile(r"[!-~]{1,200}")
"""The field names that may be sent in the ``INVALID_FIELD`` header.

A name can contain arbitrary user text, such as a metadata key. An unsafe name appears only in the error message.
"""


class ValidationError(HTTPException):
    """JSON with a wrong type or value: 400 for Java clients, 422 for clients of the Rust server."""

    def __init__(self, message: str) -> None:
        super().__init__(HTTPStatus.BAD_REQUEST, message)


def bad_request(message: str, reason_code: ReasonCode | None = None) -> HTTPException:
    """HTTP 400. ``message`` starts with the name of the invalid part."""
    return HTTPException(HTTPStatus.BAD_REQUEST, message, None if reason_code is None else {REASON: reason_code})


def invalid_field(field: str, rule: str) -> HTTPException:
    """HTTP 400 that also names ``field`` in a header, for clients that retry with another value."""
    return with_status(HTTPStatus.BAD_REQUEST, InvalidInput(field, rule))


def with_status(status_code: int, error: ArtemisError, headers: Mapping[str, str] | None = None) -> HTTPException:
    """The HTTP error with the message of ``error``, and with the headers that state its cause."""
    return HTTPException(status_code, error.message, {**cause_headers(error), **(headers or {})})


def unknown_parameter(name: str, known: Iterable[str]) -> HTTPException:
    """HTTP 400 for a query parameter that the route does not have."""
    return bad_request(f"{shown(name)}: is unknown; the parameters are {', '.join(known)}", "unknown-parameter")


def not_found(path: str) -> HTTPException:
    """HTTP 404 for a path without a route."""
    message = f"{path}: not found; the API is under /artemis/api/ and /api/"
    return HTTPException(HTTPStatus.NOT_FOUND, message, {REASON: "unknown-route"})


def cause_headers(error: ArtemisError) -> dict[str, str]:
    """The headers that state the cause of ``error``, so that clients need not parse its message."""
    headers: dict[str, str] = {}
    if error.reason_code is not None:
        headers[REASON] = error.reason_code
    if isinstance(error, InvalidInput) and _HEADER_SAFE_FIELD.fullmatch(error.field):
        headers[INVALID_FIELD] = error.field
    return headers


def denied_service_header(error: Exception) -> dict[str, str]:
    """The header that names the service a client may not read, so that the client can retry without that service."""
    if not isinstance(error, ReadDenied) or len(error.service_id) > DENIED_CHARACTERS_MAX:
        return {}
    encoded = quote(error.service_id, errors="replace")
    return {DENIED_SERVICE: encoded} if len(encoded) <= DENIED_CHARACTERS_MAX else {}


def too_large(message: str) -> HTTPException:
    """HTTP 413. ``message`` starts with the name of the oversized part."""
    return HTTPException(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, message)


def too_many(field: str, most: int, sent: int) -> HTTPException:
    """HTTP 413 for a request that names more than ``most`` elements."""
    return too_large(f"{field}: must have at most {most} elements, not {sent}")


def error_body(error: HTTPException, path: str, now_ms: int) -> bytes:
    """The JSON body of an error response, in the format of the Java server. Empty if the error has no message."""
    if not error.detail:
        return b""
    return orjson.dumps(
        {
            "timestamp": now_ms,
            "status": int(error.status_code),
            "error": PHRASES.get(error.status_code) or HTTPStatus(error.status_code).phrase,
            "message": error.detail,
            "path": path,
        }
    )
