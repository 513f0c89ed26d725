"""Compares tokens and issuers with their definitions, by the rules of ``artemis token`` and ``artemis issuer``.

The definitions that this module makes of stored objects never contain a secret or its hash.

These changes require ``--force``: a token loses a claim, or changes between secret, certificate and JWT; a new prefix,
id or claim has a literal ``,`` or ``*``; the variable differs from a secret that a command has set; an issuer gets
another ``url`` or ``name_claim``, loses an audience, or would inherit the tokens of a removed issuer.
"""

from __future__ import annotations

from collections import Counter

from msgspec.structs import replace

from artemis.access import issuers
from artemis.access.tokens import TOKENS_MAX, ExtendedToken, PutExtendedToken
from artemis.api.common.access.jwks import jwks_text
from artemis.api.common.access.prefixes import typed_prefix
from artemis.api.common.access.validation import new_values, require_literals
from artemis.api.common.apply.definitions import TOKEN_LISTS, Issuer, Secret, Token
from artemis.api.common.apply.messages import FieldChange
from artemis.api.common.apply.references import HIDDEN
from artemis.api.common.errors import Rejected
from artemis.api.common.text import shown
from artemis.api.common.times import iso_time
from artemis.api.service.access.admin.issuers import IssuerService
from artemis.api.service.access.admin.refusals import require_claims_kept
from artemis.api.service.access.authenticator import Authenticator, digest_of
from artemis.api.service.access.principal import Principal
from artemis.api.service.apply.describing import Comparison, difference
from artemis.api.service.apply.variables import kept_secret, missing_secret
from artemis.api.service.context import CallContext
from artemis.api.service.writes.refusals import error_for
from artemis.apply.ownership import ObjectRef, Ownership, version_of
from artemis.common.text_files import parse_token
from artemis.errors import InvalidInput
from artemis.outcomes import Refused
from artemis.part import Command
from artemis.registry import Registry


class AccessPlanner:
    """Plans the issuers, and then the tokens, of one apply by an admin. The methods raise ``ArtemisError``."""

    def __init__(
        self,
        registry: Registry,
        authenticator: Authenticator,
        issuer_service: IssuerService,
        call: CallContext,
        admin: Principal,
        *,
        now_ms: int,
        force: bool,
    ) -> None:
        self._registry = registry
        self._authenticator = authenticator
        self._issuer_service = issuer_service
        self._call = call
        self._admin = admin
        self._now_ms = now_ms
        self._force = force
        self._defined_issuers = set[str]()
        self._needed_issuers: dict[str, str] = {}
        """For each issuer that the defined tokens name, one of those tokens."""
        self._new_secrets: dict[bytes, str] = {}
        """The name of the token for the digest of each secret that this apply sets."""
        self._created = Counter[type[Command]]()

    def is_in_use(self, ref: ObjectRef) -> bool:
        """Whether this is a token that makes the caller an admin, or the issuer of such a token."""
        for policy in self._admin.policies:
            if policy.token is not None and policy.token.right == "admin":
                token = policy.token.extended()
                if (ref.kind, ref.name) in (("token", token.id), ("issuer", token.issuer)):
                    return True
        return False

    def issuer_removal(self, name: str) -> issuers.DeleteIssuer:
        if name in self._needed_issuers:
            raise Rejected(f"cannot prune issuer {name}: the files define token {self._needed_issuers[name]} for it")
        return issuers.DeleteIssuer(name)

    async def issuer(self, definition: Issuer) -> Comparison:
        self._defined_issuers.add(definition.name)
        stored = self._registry.issuers.by_name.get(definition.name)
        wanted = definition.to_issuer()
        warnings = []
        if stored is not None and stored.source is not None and wanted.source is not None:
            if wanted.source.jwks_url is None and wanted.url.rstrip("/") == stored.url.rstrip("/"):
                wanted = replace(wanted, url=stored.url)  # discovery has decided on the final slash
            wanted = replace(wanted, keys=stored.keys)
        if isinstance(definition.bearer, Secret):
            # Reuse the stored bearer only for the same destination. Otherwise an apply could redirect it to any host.
            if stored is None or not _bearer_of(stored) or _destination_of(stored) != _destination_of(wanted):
                raise missing_secret("bearer", definition.bearer)
            wanted = replace(wanted, source=stored.source)
            warnings.append(kept_secret(definition.bearer))
        if stored is not None and replace(stored, keys_at_ms=0, version=0) == wanted:
            return Comparison(warnings=warnings)

        if wanted.source is not None:
            wanted = await self._issuer_service.with_fetched_keys(self._call, wanted, wanted.source)
        if not self._force:
            self._issuer_service.require_harmless(wanted)
        step = issuers.PutIssuer(wanted)
        if stored is None:
            self._require_room(step, issuers.ISSUERS_MAX - len(self._registry.issuers.by_name))
        fields = difference(None if stored is None else describe_issuer(stored), describe_issuer(wanted))
        fields += _secret_change("bearer", _bearer_of(stored), _bearer_of(wanted))
        return Comparison(step, fields, warnings)

    def token(self, definition: Token) -> Comparison:
        found = self._registry.tokens.get(definition.name)
        stored = None if found is None else found.extended()
        if stored is not None and stored.right == "export":
            raise Rejected(f"token {stored.id} is an export; change it with artemis region export")
        wanted = replace(definition.to_token(), digest=self._digest(definition, stored))
        if wanted.issuer is not None:
            self._needed_issuers[wanted.issuer] = wanted.id
        warnings = [kept_secret(definition.secret)] if isinstance(definition.secret, Secret) else []
        if stored is not None and _content(stored) == _content(wanted):
            return Comparison(warnings=warnings)

        is_new_issuer = wanted.issuer is not None and (stored is None or stored.issuer != wanted.issuer)
        if is_new_issuer and wanted.issuer not in (*self._defined_issuers, *self._registry.issuers.by_name):
            raise InvalidInput("issuer", f"there is no issuer {shown(wanted.issuer)}, in the cluster or in the files")
        if not self._force:
            self._require_harmless(stored, wanted)
        if stored is not None and _proof(stored) == _proof(wanted):
            changes = {field: getattr(wanted, field) for field in _DEFINED_FIELDS}
            step = PutExtendedToken(replace(stored, **changes, updated_by=self._admin.actor))
        else:  # as with ``token create --force``, no earlier secret stays valid
            step = PutExtendedToken(replace(wanted, created_by=self._admin.actor, created_at_ms=self._now_ms))
            if stored is None:
                self._require_room(step, TOKENS_MAX - len(self._registry.tokens))
            elif stored.digest:
                warnings.append("this ends its previous secret at once")
        fields = difference(None if stored is None else describe_token(stored), describe_token(wanted))
        fields += _secret_change("secret", None if stored is None else stored.digest, wanted.digest)
        return Comparison(step, fields, warnings)

    def _digest(self, definition: Token, stored: ExtendedToken | None) -> bytes:
        """The digest that the token is to have."""
        if definition.certificate or definition.issuer is not None:
            return b""
        if not isinstance(definition.secret, str):
            if stored is not None and stored.digest:
                return stored.digest
            if definition.secret is not None:
                raise missing_secret("secret", definition.secret)
            raise InvalidInput("secret", "is required without certificate or issuer: the cluster has none to keep")
        digest = digest_of(parse_token(definition.secret).encode())
        for holder in self._authenticator.token_id_of(digest), self._new_secrets.setdefault(digest, definition.name):
            if holder not in (None, definition.name):
                raise InvalidInput("secret", f"is also the secret of token {holder}; each token needs its own")
        return digest

    def _require_harmless(self, stored: ExtendedToken | None, wanted: ExtendedToken) -> None:
        """Refuse what the commands do only with ``--force``."""
        require_literals(new_values(stored, wanted))
        if stored is None:
            return
        if stored.digest and wanted.digest and stored.digest != wanted.digest:
            # Only the secret of the last apply may be replaced, or an outdated variable could restore a leaked one.
            ref = ObjectRef("token", name=stored.id)
            is_as_applied = self._registry.part(Ownership).applied_version(ref) == version_of(ref, self._registry)
            if stored.rotated_by is not None or not is_as_applied:
                raise InvalidInput(
                    "secret",
                    f"is not that of token {stored.id}, which a command has created, changed or rotated; put its"
                    " current secret into the variable, or replace it with --force, which locks out its clients",
                )
        elif _proof(stored) != _proof(wanted):
            raise Rejected(
                f"token {stored.id} would change between secret, certificate and JWT; choose another name, or replace"
                " it with --force, which locks out its clients"
            )
        require_claims_kept(stored.id, stored.claims, wanted.claims)

    def _require_room(self, step: Command, room: int) -> None:
        """Count a creation, and name the quota if it is full. The refusal of a whole transaction does not say which."""
        self._created[type(step)] += 1
        if self._created[type(step)] > room:
            raise error_for(Refused(0, "quota"), step, self._registry)


_DEFINED_FIELDS = ("right", *TOKEN_LISTS, "ends_at_ms", "issuer", "claims")


def _content(token: ExtendedToken) -> list[object]:
    """What a definition decides. The order within a list has no meaning."""
    values = [getattr(token, field) for field in ("digest", *_DEFINED_FIELDS)]
    return [set(value) if isinstance(value, tuple) else value for value in values]


def _proof(token: ExtendedToken) -> tuple[bytes, bool]:
    """What the clients of a token present: a certain secret, a certificate, or else a JWT."""
    return token.digest, token.is_for_certificate


def _bearer_of(issuer: issuers.Issuer | None) -> str | None:
    return None if issuer is None or issuer.source is None else issuer.source.bearer


def _destination_of(issuer: issuers.Issuer) -> tuple[str, issuers.KeySource | None]:
    return issuer.url, issuer.source and replace(issuer.source, bearer=None)


def _secret_change(field: str, old: str | bytes | None, new: str | bytes | None) -> list[FieldChange]:
    if (old or None) == (new or None):
        return []
    return [FieldChange(field, HIDDEN if old else None, HIDDEN if new else None)]


def describe_token(token: ExtendedToken) -> Token:
    """The definition of a token that is not an export, without its secret."""
    assert token.right != "export"
    values: dict[str, list[str]] = {}
    for name, value in token.claims:
        values.setdefault(name, []).append(value)
    ends_at = None
    if token.ends_at_ms is not None:
        ends_at = iso_time(token.ends_at_ms, "milliseconds" if token.ends_at_ms % 1000 else "seconds")
    return Token(
        name=token.id,
        right=token.right,
        services=list(map(typed_prefix, token.services)),
        exact_services=list(token.exact_services),
        read_services=list(map(typed_prefix, token.read_services)),
        read_keys=list(map(typed_prefix, token.read_keys)),
        write_keys=list(map(typed_prefix, token.write_keys)),
        locks=list(map(typed_prefix, token.locks)),
        ends_at=ends_at,
        certificate=token.is_for_certificate,
        issuer=token.issuer,
        claims={name: each[0] if len(each) == 1 else each for name, each in values.items()},
    )


def describe_issuer(issuer: issuers.Issuer) -> Issuer:
    """The definition of an issuer, without its bearer token."""
    definition = Issuer(
        name=issuer.name, url=issuer.url, audiences=list(issuer.audiences), name_claim=issuer.name_claim
    )
    if issuer.source is not None:
        return replace(definition, jwks_url=issuer.source.jwks_url, ca=issuer.source.ca)
    return replace(definition, jwks=jwks_text(issuer.keys))
