"""The steps that the handlers of operator routes share. They raise ``HTTPException`` (400) for invalid input."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated

import msgspec

from artemis.api.common.text import shown
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.options import call_context
from artemis.api.http.responses import ApiResponse
from artemis.api.protocols.common.bodies import Fields
from artemis.api.protocols.common.responses import read_response
from artemis.api.protocols.dialects.parsing import DialectRequest
from artemis.api.service.context import CallContext
from artemis.api.service.discovery.consistency import ReadResult
from artemis.api.service.sorting import Cursor

AllowsLiterals = Annotated[
    bool,
    msgspec.Meta(description="Accept values with `,` or `*`, which are no separator or wildcard. Default: as `force`."),
]


def allows_literals(literal: bool | msgspec.UnsetType, force: bool) -> bool:
    """The effective value of the field ``literal``. With it, a caller can force a write and still have this guard."""
    return force if literal is msgspec.UNSET else literal


async def wait_for_read(deps: Dependencies, request: DialectRequest) -> ReadResult:
    """Wait until this node's state has the consistency that ``request`` asks for."""
    return await deps.layer.consistency.wait(deps.options.read(request))


def report(request: DialectRequest, read: ReadResult, fields: Fields) -> ApiResponse:
    """The response to a read. ``fields`` must have been computed after ``wait_for_read`` returned ``read``."""
    return read_response(read, request.dialect.encode_success(fields))


def write_context(deps: Dependencies, request: DialectRequest, *, if_conditional: str = "") -> CallContext:
    """The context of a write. ``if_conditional``: refuse ``If-Match`` and ``If-None-Match`` with this message."""
    options = deps.options.write(request)
    if if_conditional and options.expected_revision is not None:
        raise bad_request(if_conditional)
    return call_context(request, options)


def read_flag(given: Mapping[str, str], name: str, *, default: bool = False) -> bool:
    if name not in given:
        return default
    if given[name] not in ("true", "false"):
        raise bad_request(f"{name}: must be true or false, not {shown(given[name])}")
    return given[name] == "true"


def encode_cursor(cursor: Cursor | None) -> str | None:
    """The ``next`` of a paginated list, which is the ``after`` parameter of the next request."""
    return None if cursor is None else msgspec.json.encode(cursor).decode()


def read_cursor(given: Mapping[str, str]) -> Cursor:
    """Parse the parameter ``after``."""
    try:
        return msgspec.json.decode(given.get("after", "[]"), type=tuple[str, ...])
    except msgspec.DecodeError as exc:
        raise bad_request("after: must be the next value of a previous response") from exc
