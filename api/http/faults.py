"""Requests that never reach a handler: HTTP 4xx with a small JSON body.

Outcomes of the registry are HTTP 200 with their code in the body (``java-http.md`` 1.3). Each message of a fault names
the wrong part and the values that are allowed.
"""

from __future__ import annotations

from http import HTTPStatus

Headers = list[tuple[bytes, bytes]]

PHRASES = {
    HTTPStatus.REQUEST_ENTITY_TOO_LARGE: "Payload Too Large",
    HTTPStatus.UNPROCESSABLE_ENTITY: "Unprocessable Entity",
}
"""Names of HTTP status codes that differ between versions of Python."""

SHOWN_CHARACTERS_MAX = 60
_SPELLED = {None: "null", True: "true", False: "false"}


class HttpFault(Exception):
    """An HTTP error with a JSON body that has ``timestamp``, ``status``, ``error``, ``message`` and ``path``. ``bare``:
    without a body."""

    def __init__(self, status: HTTPStatus, message: str, *, headers: Headers | None = None, bare: bool = False) -> None:
        super().__init__(message)
        self.status = status
        self.message = message
        self.headers: Headers = headers or []
        self.bare = bare


class WrongShape(HttpFault):
    """JSON with a wrong type or value: 400 for Java clients, 422 for clients of the earlier Rust server."""

    def __init__(self, message: str) -> None:
        super().__init__(HTTPStatus.BAD_REQUEST, message)

    def for_strict(self) -> HttpFault:
        """The same fault for clients of the earlier Rust server."""
        return HttpFault(HTTPStatus.UNPROCESSABLE_ENTITY, self.message)


class ClientGone(Exception):
    """The client closed the connection before its request was complete, so there is no answer."""


def bad_request(message: str) -> HttpFault:
    """HTTP 400. ``message`` begins with the name of the wrong part."""
    return HttpFault(HTTPStatus.BAD_REQUEST, message)


def too_large(message: str) -> HttpFault:
    """HTTP 413. ``message`` begins with the name of the wrong part."""
    return HttpFault(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, message)


def too_many(field: str, most: int, sent: int) -> HttpFault:
    """HTTP 413 for a request that names more than ``most`` elements."""
    return too_large(f"{field}: must have at most {most} elements, not {sent}")


def shown(value: object) -> str:
    """A foreign value for an error message: short, quoted, and with ``null``, ``true`` and ``false`` as in JSON."""
    if value is None or isinstance(value, bool):
        return _SPELLED[value]
    # The text may have megabytes, and most of them would be escaped in vain.
    text = repr(value[: SHOWN_CHARACTERS_MAX + 1] if isinstance(value, str) else value)
    return text if len(text) <= SHOWN_CHARACTERS_MAX else f"{text[:SHOWN_CHARACTERS_MAX]}…"
