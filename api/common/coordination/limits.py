"""The fixed limits of coordination, and the checks of names and values. The totals are in ``CoordinationQuota``."""

from __future__ import annotations

import re

from artemis.errors import InvalidInput

NAME_BYTES_MAX = 1024
"""Longest key, lock name or prefix."""
KEY_VALUE_BYTES_MAX = 512 * 1024
LOCK_VALUE_BYTES_MAX = 1024
LOCK_LIMIT_MAX = 1_000
LOCK_HOLD_MS_MAX = 31 * 86_400_000
OPERATIONS_MAX = 128
"""Most operations in one transaction. The same limit applies to its conditions."""
TRANSACTION_BYTES_MAX = 1024 * 1024 - 512
"""Encoded size of a transaction. The rest of a log entry's 1 MiB is for the identity of the proposal."""
SESSION_NAME_BYTES_MAX = 256
SESSION_TTL_MS = 10_000
SESSION_TTL_MS_MAX = 86_400_000
PAGE_ROWS_MAX = 1_000
PAGE_BYTES_MAX = 1024 * 1024
"""A page of keys or of their changes ends with the row that reaches this size."""
PAGE_CLAIMS_MAX = 1_000
"""A page of locks or sessions ends with the row that reaches this many claims (holders and waiters)."""

_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f]")


def check_text(field: str, text: str, bytes_max: int = NAME_BYTES_MAX) -> None:
    """Raise ``InvalidInput`` unless ``text`` is short and printable. It may be empty."""
    if len(text) > bytes_max or len(text.encode()) > bytes_max:
        raise InvalidInput(field, f"must have at most {bytes_max} bytes")
    if _CONTROL.search(text):
        raise InvalidInput(field, "must not contain control characters")


def check_name(field: str, name: str) -> None:
    """Raise ``InvalidInput`` unless ``name`` can be a key or the name of a lock."""
    if not name:
        raise InvalidInput(field, "must not be empty")
    check_text(field, name)


def check_value(field: str, value: bytes, bytes_max: int) -> None:
    if len(value) > bytes_max:
        raise InvalidInput(field, f"must have at most {bytes_max} bytes, not {len(value)}")
