"""Creates, updates, rotates and deletes access tokens.

If the response to a creation is lost, a retry with the same request id within ten minutes gives the token a new secret.
A rotation makes all earlier secrets expire within the overlap, so it is safe to retry too. It is refused if more
than ``FORMER_SECRETS_MAX`` of them would stay valid.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Final, NamedTuple

from msgspec.structs import replace

from artemis.access.tokens import DeleteToken, ExtendedToken, FormerSecret, PutExtendedToken, Token, TokenEquals
from artemis.api.common.access.validation import (
    LIST_ENTRIES_MAX,
    TOKEN_LISTS,
    new_values,
    require_literals,
    validate_token,
)
from artemis.api.common.errors import NotFound, StateConflict
from artemis.api.service.access.admin.refusals import (
    name_in_use,
    require_claims_kept,
    require_no_other_case,
    with_claims_set,
)
from artemis.api.service.access.admin.token_limits import extended_list, require_limits_kept, require_no_replaced_list
from artemis.api.service.access.auth import new_secret
from artemis.api.service.access.authenticator import DAY_MS, Authenticator, digest_of
from artemis.api.service.clock import WallClock
from artemis.api.service.context import CallContext, read_barrier
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.writes.commit import commit, existed, optimistic, update
from artemis.api.service.writes.retries import earlier_result, idempotency_key
from artemis.api.service.writes.token_creation import create_token
from artemis.apply.ownership import ObjectRef, Ownership
from artemis.deduplication import RequestId
from artemis.errors import InvalidInput
from artemis.model import canonical
from artemis.outcomes import Transacted

FORMER_SECRETS_MAX: Final = 8
EXPIRY_WARNING_MS: Final = 7 * DAY_MS
IN_USE_MS: Final = 8 * DAY_MS
"""A token counts as in use for this long after a recorded use, which covers a weekly job."""
_SERVICE_FIELDS: Final = ("services", "exact_services", "read_services")

TokenFields = Mapping[str, object]
"""Fields of ``ExtendedToken`` that grant permissions, and ``days``: the lifetime from now, or None for no expiry.
``set_claims`` replaces only the claims with the same names."""


class IssuedToken(NamedTuple):
    """The result of creating a token."""

    secret: str | None
    """None if the token's clients authenticate with a certificate or a JWT instead."""
    existed: bool
    """Whether the new token has replaced one with the same id."""


class ChangedToken(NamedTuple):
    """A token before and after an update or a rotation."""

    before: ExtendedToken
    after: ExtendedToken


class TokenService:
    """Token administration. The methods raise ``ArtemisError``."""

    def __init__(self, node: ReplicatedRegistry, clock: WallClock, authenticator: Authenticator) -> None:
        self._node = node
        self._clock = clock
        self._authenticator = authenticator

    def all(self) -> list[Token]:
        """The tokens in the applied state."""
        return list(self._node.registry.tokens)

    def set_of(self, token_id: str) -> str | None:
        """The set of ``artemis apply`` that owns a token."""
        return self._node.registry.part(Ownership).owners.get(ObjectRef("token", name=token_id))

    def expiries(self) -> list[tuple[int, str]]:
        """The expiry and the name of each token in use, the earliest first.

        An expired token is listed for another day, so that its alert does not clear just as its clients start to fail.
        """
        now_ms = self._clock.now_ms()
        found = []
        for token in self._node.registry.tokens:
            if token.ends_at_ms is None or token.ends_at_ms < now_ms - DAY_MS:
                continue
            if now_ms - token.used_at_ms < IN_USE_MS or token.id in self._authenticator.used:
                found.append((token.ends_at_ms, token.id))
        return sorted(found)

    async def create(
        self,
        call: CallContext,
        token_id: str,
        fields: TokenFields,
        *,
        certificate: bool = False,
        force: bool = False,
        literal: bool = False,
    ) -> IssuedToken:
        """Create a token. A retry with the same request id replaces its secret.

        ``certificate``: the token gets no secret, and applies to clients whose certificate has the token's name.
        ``force``: replace a token that has this name. ``literal``: accept values that look like lists or patterns.
        """
        token = self._with_fields(ExtendedToken(token_id, b"", "none"), fields)
        if certificate and token.issuer is not None:
            raise InvalidInput("certificate", "cannot be combined with issuer")
        secret = None
        if not certificate and token.issuer is None:
            secret = new_secret()
            token = replace(token, digest=digest_of(secret.encode()))
        call.describe = lambda: {"created": token_id, **granted(token)}

        def check(former: Token | None) -> None:
            if not literal:
                require_literals(new_values(None, token))
            if former is not None and not force:
                raise name_in_use(token_id)
            self._require_issuer(token)

        await read_barrier(self._node, call.deadline)
        token = replace(token, created_by=call.actor, created_at_ms=self._clock.now_ms())
        request = ("create-token", token_id, dict(fields), certificate)
        return IssuedToken(secret, (await create_token(self._node, call, token, request, check)).existed)

    async def update(
        self,
        call: CallContext,
        token_id: str,
        fields: TokenFields,
        *,
        unset: Collection[str] = (),
        add: bool = False,
        force: bool = False,
        literal: bool = False,
    ) -> ChangedToken:
        """Replace the given fields of a token. Its other fields and its secret stay.

        ``unset``: the lists, or ``days``, that return to their defaults. ``add``: add to the lists and claims instead
        of replacing them. ``force``: it may lose claims or limits, and a list may both gain and lose entries.
        ``literal``: as in ``create``.
        """
        if both := [name for name in unset if name in fields]:
            raise InvalidInput("unset", f"cannot be combined with {both[0]}")
        fields = {**fields, **{name: None if name == "days" else () for name in unset}}
        call.describe = lambda: {"updated": token_id, "changed": dict(fields), "add": add or None}
        if not fields:
            raise InvalidInput("body", "must name a field to change")
        if "claims" in fields and "set_claims" in fields:
            raise InvalidInput("set_claims", "cannot be combined with claims")

        def change(token: ExtendedToken) -> ExtendedToken:
            if token.issuer is None and (fields.get("issuer") or fields.get("claims") or fields.get("set_claims")):
                raise StateConflict(f"token {token_id} is not for JWTs; create another token with an issuer")
            changed = self._with_fields(token, _added_to(token, fields, unset) if add else fields)
            if not literal:
                require_literals(new_values(token, changed))
            if not force:
                require_claims_kept(token_id, token.claims, changed.claims)
                require_limits_kept(token, changed, unset)
                require_no_replaced_list(token, changed)
            if "issuer" in fields:
                self._require_issuer(changed)
            return replace(changed, updated_by=call.actor)

        key = idempotency_key(call.request_id, ("add-to-token" if add else "update-token", token_id, dict(fields)))
        return await self._change(call, token_id, change, key)

    async def rotate(
        self, call: CallContext, token_id: str, overlap_ms: int, days: int | None = None
    ) -> tuple[str, ExtendedToken]:
        """Give a token a new secret, and return that and the token. ``days``: its new lifetime.

        All earlier secrets expire within ``overlap_ms``. They are all kept until then: if the response to a rotation is
        lost, its retry must not end the secret that applications use.
        """
        call.describe = lambda: {"rotated": token_id, "overlap_ms": overlap_ms, "days": days}
        secret = new_secret()

        def change(token: ExtendedToken) -> ExtendedToken:
            if not token.digest:
                proof = "a client certificate" if token.is_for_certificate else "a JWT"
                raise StateConflict(f"token {token_id} has no secret to rotate: its clients present {proof}")
            now_ms = self._clock.now_ms()
            overlap_ends_ms = now_ms + overlap_ms
            if token.ends_at_ms is not None and token.ends_at_ms <= now_ms:
                if days is None:
                    raise InvalidInput("days", f"is required, because token {token_id} has expired")
                overlap_ends_ms = now_ms  # an expired secret does not become valid again
            former = []
            for each in (*token.former_secrets, FormerSecret(token.digest, overlap_ends_ms)):
                if (ends_at_ms := min(each.ends_at_ms, overlap_ends_ms)) > now_ms:
                    former.append(FormerSecret(each.digest, ends_at_ms))
            if len(former) > FORMER_SECRETS_MAX:
                raise StateConflict(
                    f"token {token_id} has {FORMER_SECRETS_MAX} earlier secrets that still work; "
                    "wait until one expires, or end them all with an overlap of 0"
                )
            if days is not None:
                token = replace(token, ends_at_ms=now_ms + days * DAY_MS)
            return replace(
                token, digest=digest_of(secret.encode()), former_secrets=tuple(former), rotated_by=call.actor
            )

        return secret, (await self._change(call, token_id, change)).after

    async def delete(self, call: CallContext, token_id: str) -> bool:
        """Delete a token, and return whether it existed. Raises ``NotFound`` if only the case of the name is wrong."""
        call.describe = lambda: {"deleted": token_id}
        key = idempotency_key(call.request_id, ("delete-token", token_id))
        if existed(await commit(self._node, call, optimistic([DeleteToken(token_id)]), Transacted, key)):
            return True
        require_no_other_case("token", token_id, (token.id for token in self._node.registry.tokens))
        return False

    async def _change(
        self,
        call: CallContext,
        token_id: str,
        change: Callable[[ExtendedToken], ExtendedToken],
        key: RequestId | None = None,
    ) -> ChangedToken:
        """Store ``change`` of a token, without undoing a concurrent change or deletion."""

        async def plan() -> ChangedToken:
            stored = self._node.registry.tokens.get(token_id)
            if stored is None:
                raise NotFound(f"there is no token {token_id}; see artemis token list")
            if stored.right == "export":
                raise StateConflict(f"token {token_id} is an export; change it with artemis region export")
            before = stored.extended()
            if earlier_result(self._node, key) is not None:
                return ChangedToken(before, before)
            after = change(before)
            transaction = optimistic([PutExtendedToken(after)], [TokenEquals(before)])
            await commit(self._node, call, transaction, Transacted, key)
            return ChangedToken(before, after)

        # Catch up first, so that the request is not refused because of a stale copy of the token.
        await read_barrier(self._node, call.deadline)
        return await update(self._node, call, plan)

    def _with_fields(self, token: ExtendedToken, fields: TokenFields) -> ExtendedToken:
        """``token`` with ``fields`` in their stored form. Raises ``InvalidInput`` if the result is contradictory."""
        values: dict[str, object] = {}
        for name, value in fields.items():
            if name == "days":
                values["ends_at_ms"] = self._clock.now_ms() + value * DAY_MS if isinstance(value, int) else None
            elif name == "set_claims" and isinstance(value, tuple):
                values["claims"] = with_claims_set(token.claims, value)
            elif isinstance(value, tuple):
                values[name] = tuple(dict.fromkeys(map(canonical, value) if name in _SERVICE_FIELDS else value))
            else:
                values[name] = value
        token = replace(token, **values)
        for name in TOKEN_LISTS:
            if len(getattr(token, name)) > LIST_ENTRIES_MAX:
                raise InvalidInput(name, f"a token may have at most {LIST_ENTRIES_MAX}")
        validate_token(token)
        return token

    def _require_issuer(self, token: ExtendedToken) -> None:
        if token.issuer is not None and token.issuer not in self._node.registry.issuers.by_name:
            raise NotFound(f"there is no issuer {token.issuer}; see artemis issuer list")


def _added_to(token: ExtendedToken, fields: TokenFields, unset: Collection[str]) -> TokenFields:
    """``fields``, with the entries of the token before those of each list."""
    merged = dict(fields)
    for name, value in fields.items():
        if name == "claims" and isinstance(value, tuple):
            merged[name] = token.claims + value
        elif name in TOKEN_LISTS and name not in unset and isinstance(value, tuple):
            merged[name] = extended_list(token, name, value)
    return merged


def granted(token: ExtendedToken) -> dict[str, object]:
    """What a token grants and to whom, for the audit log."""
    return {name: getattr(token, name) or None for name in ("right", *TOKEN_LISTS, "issuer", "claims")}
