"""Chooses the HTTP status of a failure whose body has an error code, in one of the dialects of Artemis.

``curl --fail`` and generated clients see only the status, so a failure must be an HTTP error. But the clients of the
Java and Rust servers expect HTTP 200, and take any other status for a broken node. So the routes that those servers
had, and the watch, send an error status only if the request has ``x-artemis-http-errors``. Artemis's own routes send
one without being asked.
"""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus

from artemis.api.http.responses import ApiResponse, Code
from artemis.api.protocols.dialects import ResponseKind
from artemis.api.protocols.dialects.parsing import DialectRequest

_STATUSES: Mapping[Code, HTTPStatus] = {
    "bad-request": HTTPStatus.BAD_REQUEST,
    "request-id-reused": HTTPStatus.BAD_REQUEST,
    "internal-service-error": HTTPStatus.BAD_REQUEST,  # the Java server's code for an invalid instance
    "no-permission": HTTPStatus.FORBIDDEN,
    "data-not-found": HTTPStatus.NOT_FOUND,
    "condition-failed": HTTPStatus.CONFLICT,
    "rate-limited": HTTPStatus.TOO_MANY_REQUESTS,
    "service-unavailable": HTTPStatus.SERVICE_UNAVAILABLE,
}


def as_failure(
    response: ApiResponse,
    request: DialectRequest,
    kind: ResponseKind,
    code: Code,
    message: str,
    *,
    is_own: bool = False,
) -> ApiResponse:
    """Give ``response``, whose request has failed as a whole, its status. Returns ``response``.

    ``is_own``: no other server has the route.
    """
    dialect = request.dialect
    if request.summary.wants_http_errors:
        is_compacted = code == "data-not-found" and kind in ("watch", "delta")
        status = HTTPStatus.GONE if is_compacted else _STATUSES[code]
    elif is_own:
        status = _unasked_status(code, is_snake=dialect.strict)
    else:
        response.status_code = dialect.http_statuses.get(code, HTTPStatus.OK)
        return response
    if status != HTTPStatus.OK:
        response.status_code = status
        response.body = dialect.with_message(response.body, message)
    return response


def _unasked_status(code: Code, *, is_snake: bool) -> HTTPStatus:
    """The status on one of Artemis's own routes, for a request without the header.

    The client of 0.10.0 chooses its exception by the code in the body of an HTTP 200, and otherwise by the status
    alone. So the status has to lead to the same exception as the code that the body shows.
    """
    if code not in ("no-permission", "data-not-found"):
        return _STATUSES[code]
    if is_snake:
        return HTTPStatus.BAD_REQUEST  # the body shows both as bad-request
    # That client reports to TTL checks in camelCase, and with any other status, its exception would lose the code.
    return HTTPStatus.OK
