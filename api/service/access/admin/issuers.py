"""Adds and removes the issuers of JWTs."""

from __future__ import annotations

import asyncio

from msgspec.structs import replace

from artemis.access.issuers import DeleteIssuer, Issuer, KeySource, PutIssuer
from artemis.access.tokens import ExtendedToken
from artemis.api.common.access.jwks import parse_jwks
from artemis.api.common.access.validation import require_no_credentials
from artemis.api.common.errors import overridable
from artemis.api.common.text import shown
from artemis.api.service.access.admin.provider import FetchError, fetch_keys, tls_context
from artemis.api.service.access.admin.refresh import FETCH_TIMEOUT_S
from artemis.api.service.access.admin.refusals import inherited_tokens, require_no_other_case
from artemis.api.service.context import CallContext, read_barrier
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.writes.commit import commit
from artemis.api.service.writes.retries import earlier_result, idempotency_key
from artemis.errors import InvalidInput
from artemis.outcomes import Stored


class IssuerService:
    """Issuer administration. The methods raise ``ArtemisError``."""

    def __init__(self, node: ReplicatedRegistry) -> None:
        self._node = node

    def all(self) -> list[Issuer]:
        """The issuers in the applied state."""
        return list(self._node.registry.issuers.by_name.values())

    def tokens_of(self, name: str) -> list[str]:
        """The names of the tokens for the JWTs of an issuer."""
        tokens = self._node.registry.tokens
        return [token.id for token in tokens if isinstance(token, ExtendedToken) and token.issuer == name]

    async def add(self, call: CallContext, issuer: Issuer, jwks: object, *, force: bool = False) -> tuple[Issuer, bool]:
        """Store an issuer with the keys from its source, or with the fixed ones in ``jwks`` if it has no source.

        Returns the stored issuer, and whether it has replaced one. An issuer without a usable key is refused.
        ``force``: store it even if that hands tokens to another provider, or locks out clients.
        """
        require_no_credentials(issuer.url)
        call.describe = lambda: {"issuer": issuer.name, "url": issuer.url, "audiences": issuer.audiences}
        if issuer.source is None:
            try:
                stored = replace(issuer, keys=await asyncio.to_thread(parse_jwks, jwks))
            except ValueError as exc:
                raise InvalidInput("jwks", str(exc)) from None
        else:
            stored = await self.with_fetched_keys(call, issuer, issuer.source)
        key = idempotency_key(call.request_id, ("add-issuer", issuer, None if issuer.source else stored.keys))
        if not force:
            await read_barrier(self._node, call.deadline)
            if earlier_result(self._node, key) is None:
                self.require_harmless(stored)
        outcome = await commit(self._node, call, PutIssuer(stored), Stored, key)
        return stored, outcome.existed

    async def remove(self, call: CallContext, name: str) -> bool:
        """Remove an issuer, and return whether it existed. Its JWTs are refused at once."""
        call.describe = lambda: {"issuer": name}
        key = idempotency_key(call.request_id, ("remove-issuer", name))
        if (await commit(self._node, call, DeleteIssuer(name), Stored, key)).existed:
            return True
        require_no_other_case("issuer", name, self._node.registry.issuers.by_name)
        return False

    def require_harmless(self, issuer: Issuer) -> None:
        """Raise ``StateConflict`` if storing ``issuer`` would change whom the existing tokens admit.

        New keys and a new key source pass, so that nothing delays the withdrawal of a leaked key.
        """
        former = self._node.registry.issuers.by_name.get(issuer.name)
        if former is None:
            if tokens := self.tokens_of(issuer.name):
                raise inherited_tokens(issuer.name, tokens)
            return
        lost = [f"the audience {shown(each)}" for each in former.audiences if each not in issuer.audiences]
        if former.url != issuer.url:
            lost.append(f"the URL {shown(former.url)}")
        if former.name_claim != issuer.name_claim:
            lost.append(f"the name claim {shown(former.name_claim)}")
        if lost:
            raise overridable(
                f"issuer {issuer.name} exists, and would lose {', '.join(lost)}; repeat its options, or choose another"
                " name",
                "drops-definition",
            )

    async def with_fetched_keys(self, call: CallContext, issuer: Issuer, source: KeySource) -> Issuer:
        """``issuer`` with the keys that its provider has now. Raises ``InvalidInput``."""
        if source.ca is not None:
            if "PRIVATE KEY" in source.ca:
                raise InvalidInput("ca", "contains a private key; it must have only certificates")
            try:
                await asyncio.to_thread(tls_context, source.ca)
            except ValueError as exc:
                raise InvalidInput("ca", str(exc)) from None
        # Leave a fifth of the remaining time for the commit.
        timeout_s = min(FETCH_TIMEOUT_S, 0.8 * call.deadline.remaining_ms(self._node) / 1000)
        try:
            url, keys = await fetch_keys(issuer.url, source, timeout_s)
        except FetchError as exc:
            raise InvalidInput("url" if source.jwks_url is None else "jwks_url", str(exc)) from None
        return replace(issuer, url=url, keys=keys)
