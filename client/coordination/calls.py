"""The requests and responses of the coordination API. No IO.

Unlike the registry's routes, these report errors with HTTP statuses, and name the cause in the field ``code``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import TypeVar
from urllib.parse import urlencode

import msgspec
from msgspec import Struct

from artemis.client.connection.call import WAIT, Call
from artemis.client.connection.factory import CallFactory
from artemis.client.connection.policy import RetryBudget
from artemis.client.connection.responses import make_plain_parser
from artemis.errors import InvalidInput

T = TypeVar("T")

PREFIX = "/artemis/api"
SESSION_NOT_FOUND = "session-not-found"
COMPACTED = "compacted"


class ClaimStatus(Struct):
    """A session's status as the holder of a lock, or as a waiter for it."""

    state: str
    """``waiting``, ``held`` or ``revoked``."""
    token: int | None = None
    reason: str | None = None


class SessionState(Struct):
    id: str
    revision: int
    claims: list[ClaimStatus] = []


class SessionResponse(Struct):
    session: SessionState


class ClaimResponse(Struct):
    claim: ClaimStatus | None = None


class OnHoldResponse(Struct):
    on_hold: bool


class Acknowledgement(Struct):
    revision: int


def post(
    factory: CallFactory,
    what: str,
    path: str,
    body: Mapping[str, object],
    response_type: type[T],
    *,
    idempotent: bool = False,
    budget_s: float = float("inf"),
    headers: Mapping[str, str] = {},
) -> Call[T]:
    """Build a write. Fields that are None are omitted, and bytes are sent as base64."""
    return factory.new_call(
        what,
        PREFIX + path,
        make_plain_parser(response_type),
        _encode(body),
        changes=True,
        headers=headers,
        idempotent=idempotent,
        budget_s=budget_s,
    )


def get(factory: CallFactory, what: str, path: str, query: Mapping[str, object], response_type: type[T]) -> Call[T]:
    """Build a linearizable read."""
    return factory.new_call(what, url(path, query), make_plain_parser(response_type))


def renewal(
    factory: CallFactory,
    session_id: str,
    headers: Mapping[str, str],
    budget_s: float,
    backoff_s_max: Callable[[float], float],
) -> Call[SessionResponse]:
    """Build a renewal. It has no request ID, because a cached outcome would not extend the session."""
    return factory.new_call(
        "renewal of a session",
        f"{PREFIX}/sessions/renew",
        make_plain_parser(SessionResponse),
        _encode({"id": session_id}),
        changes=True,
        headers=headers,
        idempotent=True,
        budget_s=budget_s,
        # A separate retry budget, so that other calls cannot exhaust it in an outage and make the lock expire.
        retries=RetryBudget(),
        backoff_s_max=backoff_s_max,
    )


def session_poll(
    factory: CallFactory, session_id: str, headers: Mapping[str, str], since: int, *, wait_s: float, margin_s: float
) -> Call[SessionResponse]:
    """Build one attempt at a long poll, which fails if it takes ``margin_s`` seconds longer than ``wait_s``."""
    policy = replace(
        factory.policy,
        budget_s=wait_s + margin_s,
        attempts_max=1,
        connect_timeout_s=margin_s / 4,
        read_timeout_s=wait_s + margin_s * 3 / 4,
    )
    return factory.new_call(
        "watch of a session",
        poll_url("/sessions/watch", {"id": session_id, "since": since}),
        make_plain_parser(SessionResponse),
        headers=headers,
        policy=policy,
        node_budget_ms=max(1, int(margin_s * 600)),
        interruptible=True,
        wait_ms=int(wait_s * 1000),
    )


def require_text(field: str, value: object) -> None:
    """Raise ``InvalidInput`` unless ``value`` is a string that UTF-8 can encode. The node checks everything else."""
    if not isinstance(value, str):
        raise InvalidInput(field, f"must be a string, not {type(value).__name__}")
    try:
        value.encode()
    except UnicodeEncodeError:
        raise InvalidInput(field, "must be valid Unicode") from None


def poll_url(path: str, query: Mapping[str, object]) -> str:
    """Return the path and query of a long poll, with a placeholder for its duration."""
    return f"{url(path, query)}&wait_ms={WAIT}"


def url(path: str, query: Mapping[str, object]) -> str:
    """Return the path and query of a request. Parameters that are None are omitted."""
    return f"{PREFIX}{path}?{urlencode({name: value for name, value in query.items() if value is not None})}"


def _encode(body: Mapping[str, object]) -> bytes:
    try:
        return msgspec.json.encode({name: value for name, value in body.items() if value is not None})
    except (TypeError, OverflowError, UnicodeEncodeError) as exc:
        raise InvalidInput("request", f"cannot be encoded: {exc}") from None
