"""Stores a new token or export, without replacing an existing one by accident.

Only the hash of a secret is stored, so the retry of a creation whose response was lost has to make a new secret. It
must be told apart from another request for the same name, which would lock out the token's clients. The first attempt
therefore commits with an idempotency key that covers the token's creation time. Any node can compute that key again
from the stored token, and it matches no token that a different request has created since.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from msgspec.structs import replace

from artemis.access.tokens import ExtendedToken, PutExtendedToken, Token, TokenEquals, TokenIs, put_token
from artemis.api.service.context import CallContext
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.writes.commit import Outdated, commit, existed, optimistic, update
from artemis.api.service.writes.retries import idempotency_key
from artemis.deduplication import RequestId
from artemis.errors import RequestIdReused
from artemis.outcomes import Transacted


class Creation(NamedTuple):
    """The result of ``create_token``."""

    existed: bool
    """Whether the request has replaced a token."""
    former: Token | None
    """The replaced token. A retry no longer knows it."""


async def create_token(
    node: ReplicatedRegistry,
    call: CallContext,
    token: ExtendedToken,
    request: object,
    check: Callable[[Token | None], None],
) -> Creation:
    """Store ``token``, or only its secret if the call is a retry. Call this after a read barrier.

    ``request``: the content of the request, equal for all its attempts. ``check`` gets the token that would be
    replaced, if any, and raises to refuse the request.
    """

    def key_of(created: Token) -> RequestId | None:
        return idempotency_key(call.request_id, (request, created.extended().created_at_ms))

    def first_attempt(stored: Token) -> Transacted | None:
        """The outcome with which this request has created ``stored``. None if it has not, or after a rotation."""
        key = key_of(stored)
        if key is None or stored.extended().rotated_by is not None:
            return None
        outcome = node.registry.outcome_of(key)
        return outcome if isinstance(outcome, Transacted) else None

    async def plan() -> Creation:
        former = node.registry.tokens.get(token.id)
        if former is not None and (first := first_attempt(former)) is not None:
            step = PutExtendedToken(replace(former.extended(), digest=token.digest))
            await commit(node, call, optimistic([step], [TokenEquals(former.extended())]), Transacted)
            return Creation(existed(first), None)

        check(former)
        transaction = optimistic([put_token(token.simplified())], [unchanged(token.id, former)])
        try:
            await commit(node, call, transaction, Transacted, key_of(token))
        except RequestIdReused:
            if not is_overtaken():
                raise
        if is_overtaken():
            raise Outdated
        return Creation(former is not None, former)

    def is_overtaken() -> bool:
        """Whether another attempt of this request, which was still in flight, has stored its secret instead."""
        stored = node.registry.tokens.get(token.id)
        return stored is not None and _origin(stored.extended()) != _origin(token) and first_attempt(stored) is not None

    return await update(node, call, plan)


def unchanged(token_id: str, token: Token | None) -> TokenIs:
    """The condition that a token is still the one that was read, or still missing."""
    return TokenIs(token_id, None) if token is None else TokenIs(token_id, token.digest, token.services)


def _origin(token: ExtendedToken) -> tuple[bytes, int]:
    """What differs between the tokens of two attempts."""
    return token.digest, token.created_at_ms
