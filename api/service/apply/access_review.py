"""The guards of tokens and issuers that judge the state which a whole apply would leave.

A secret may pass from one token to another, as when a token is renamed. Judged one by one against the state before the
apply, such ordinary changes would be refused.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from functools import cached_property

from artemis.access.tokens import ExtendedToken
from artemis.api.common.errors import Rejected
from artemis.api.service.access.admin.refusals import inherited_tokens
from artemis.api.service.access.principal import Principal
from artemis.apply.ownership import ObjectRef
from artemis.errors import ArtemisError, InvalidInput
from artemis.registry import Registry


def shared_secret(other_token: str) -> InvalidInput:
    return InvalidInput("secret", f"is also the secret of token {other_token}; each token needs its own")


class AccessReview:
    """Collects what the definitions say. Call its methods only once all of them are compared."""

    def __init__(self, registry: Registry, admin: Principal, now_ms: int) -> None:
        self._registry = registry
        self._now_ms = now_ms
        tokens = [policy.token for policy in admin.policies if policy.token is not None]
        self._own_tokens = [token.extended() for token in tokens if token.right == "admin"]
        """The tokens that make the caller an admin."""
        self.tokens: dict[str, ExtendedToken] = {}
        self.issuers = set[str]()
        self.new_issuers: list[str] = []
        """The new issuers that must not inherit the tokens of a removed one."""
        self.secret_givers: dict[str, str] = {}
        """For each token that gets the secret of another one, the name of that."""

    def is_in_use(self, ref: ObjectRef) -> bool:
        """Whether this is a token that makes the caller an admin, or the issuer of such a token."""
        return any((ref.kind, ref.name) in (("token", own.id), ("issuer", own.issuer)) for own in self._own_tokens)

    def comes_first(self, ref: ObjectRef) -> bool:
        """Whether the change of this object belongs into the first transaction, where others cannot be missing."""
        if ref.kind == "issuer":
            return ref.name in self.issuers
        return ref.kind == "token" and ref.name in self._passing_secrets

    @cached_property
    def _passing_secrets(self) -> set[str]:
        return {*self.secret_givers, *self.secret_givers.values()}

    def successor_of(self, token_id: str) -> ExtendedToken | None:
        """The defined token that admits the same clients as this stored one."""
        stored = self._registry.tokens.get(token_id)
        return None if stored is None else self._by_clients.get(_clients_of(stored.extended()))

    @cached_property
    def _by_clients(self) -> dict[object, ExtendedToken]:
        return {_clients_of(token): token for token in self.tokens.values()}

    def spared(self, undefined: Collection[ObjectRef]) -> set[ObjectRef]:
        """The tokens and issuers in ``undefined`` that the caller needs to remain an admin. Raises ``Rejected``."""
        pruned_issuers = {
            name for name in self._registry.issuers.by_name if ObjectRef("issuer", name=name) in undefined
        }
        for token in self.tokens.values():
            if token.issuer in pruned_issuers:
                raise Rejected(f"cannot prune issuer {token.issuer}: the files define token {token.id} for it")
        remaining = []
        for own in self._own_tokens:
            is_pruned = ObjectRef("token", name=own.id) in undefined
            after = self.successor_of(own.id) if is_pruned else self.tokens.get(own.id, own)
            if after is not None and after.right == "admin" and (after.ends_at_ms or self._now_ms) >= self._now_ms:
                remaining.append(after)
        needed = set[ObjectRef]()
        for token in remaining or self._own_tokens:
            needed |= {ObjectRef("token", name=token.id), ObjectRef("issuer", name=token.issuer or "")}
        return needed.intersection(undefined)

    def conflicts(self, deleted: Collection[ObjectRef]) -> Iterator[tuple[ObjectRef, ArtemisError]]:
        """The defined objects that conflict with a token which stays as it is."""
        for name, giver_id in self.secret_givers.items():
            before, after = self._registry.tokens.get(giver_id), self.tokens.get(giver_id)
            is_replaced = before is not None and after is not None and before.digest != after.digest
            if not is_replaced and ObjectRef("token", name=giver_id) not in deleted:
                yield ObjectRef("token", name=name), shared_secret(giver_id)
        if not self.new_issuers:
            return
        inherited: dict[str | None, list[str]] = {name: [] for name in self.new_issuers}
        for token in self._registry.tokens:
            if not isinstance(token, ExtendedToken) or token.issuer not in inherited:
                continue
            if token.id not in self.tokens and ObjectRef("token", name=token.id) not in deleted:
                inherited[token.issuer].append(token.id)
        for name in self.new_issuers:
            if inherited[name]:
                yield ObjectRef("issuer", name=name), inherited_tokens(name, inherited[name])


def _clients_of(token: ExtendedToken) -> object:
    """What a client must present. A certificate has the name of its token."""
    if token.is_for_certificate:
        return token.id
    return token.digest, token.issuer, frozenset(token.claims)
