"""The cursors of paginated lists: ``next`` in a response is the ``after`` parameter of the next request."""

from __future__ import annotations

import msgspec

from artemis.api.http.errors import bad_request
from artemis.api.service.sorting import Cursor


def encode_cursor(cursor: Cursor | None) -> str | None:
    return None if cursor is None else msgspec.json.encode(cursor).decode()


def decode_cursor(text: str) -> Cursor:
    """Parse an ``after`` parameter. Raises ``HTTPException``."""
    try:
        return msgspec.json.decode(text, type=tuple[str, ...])
    except msgspec.DecodeError as exc:
        raise bad_request("after: must be the next value of a previous response") from exc
