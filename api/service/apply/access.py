"""Compares tokens and issuers with their definitions, by the rules of ``artemis token`` and ``artemis issuer``.

The definitions that this module makes of stored objects never contain a secret or its hash.

A token loses a limit only if its definition says so. These changes require ``--force``: a token loses a claim, or
changes between secret, certificate and JWT; a new prefix, id or claim has a literal ``,`` or ``*``; the variable has a
revoked secret, or differs from one that no apply has had; an issuer gets another ``url`` or ``name_claim``, loses an
audience, or would inherit the tokens of a removed issuer.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from artemis.access import issuers
from artemis.access.tokens import TOKENS_MAX, DeleteToken, ExtendedToken, PutExtendedToken
from artemis.api.common.access.jwks import jwks_text
from artemis.api.common.access.prefixes import typed_prefix
from artemis.api.common.access.validation import TOKEN_LISTS, new_values, require_literals
from artemis.api.common.apply.definitions import ALL, NEVER, Issuer, Secret, Token
from artemis.api.common.apply.messages import FieldChange
from artemis.api.common.apply.references import HIDDEN
from artemis.api.common.errors import Rejected
from artemis.api.common.text import shown
from artemis.api.common.times import iso_time
from artemis.api.service import operations
from artemis.api.service.access.admin.issuers import IssuerService
from artemis.api.service.access.admin.refusals import require_claims_kept
from artemis.api.service.access.admin.token_limits import EFFECTS, lost_limits
from artemis.api.service.access.admin.tokens import granted
from artemis.api.service.access.authenticator import Authenticator, digest_of
from artemis.api.service.access.principal import Principal
from artemis.api.service.apply.access_review import AccessReview, shared_secret
from artemis.api.service.apply.describing import Comparison, difference
from artemis.api.service.apply.variables import kept_secret, missing_secret, stored_secrets
from artemis.api.service.context import AuditLine, CallContext
from artemis.api.service.writes.refusals import error_for
from artemis.apply.ownership import ObjectRef, Ownership, version_of
from artemis.common.text_files import parse_token
from artemis.errors import InvalidInput
from artemis.outcomes import Refused
from artemis.part import Command
from artemis.registry import Registry

_APPLIED_SECRET = "secret.sha256"
"""The entry in the ``Origin`` of a token with the hash of the secret that an apply has had. Empty if none has."""


class AccessPlanner:
    """Plans the issuers, and then the tokens, of one apply by an admin. The methods raise ``ArtemisError``."""

    def __init__(
        self,
        registry: Registry,
        authenticator: Authenticator,
        issuer_service: IssuerService,
        call: CallContext,
        admin: Principal,
        variables: Mapping[str, str],
        *,
        now_ms: int,
        force: bool,
    ) -> None:
        """``variables``: by the name of a token, the variable that its secret came from."""
        self._variables = variables
        self._registry = registry
        self._authenticator = authenticator
        self._issuer_service = issuer_service
        self._call = call
        self._admin = admin
        self._now_ms = now_ms
        self._force = force
        self.review = AccessReview(registry, admin, now_ms)
        self._new_secrets: dict[bytes, str] = {}
        """The name of the token for the digest of each secret that this apply sets."""
        self._created = Counter[type[Command]]()

    async def issuer(self, definition: Issuer) -> Comparison:
        self.review.issuers.add(definition.name)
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
        if not self._force and stored is None:
            self.review.new_issuers.append(wanted.name)
        elif not self._force:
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
        self.review.tokens[wanted.id] = wanted
        warnings = [kept_secret(definition.secret)] if isinstance(definition.secret, Secret) else []
        recorded = {}
        if wanted.digest:
            has_secret = isinstance(definition.secret, str) or (stored is not None and self._was_applied(stored))
            recorded[_APPLIED_SECRET] = wanted.digest.hex() if has_secret else ""
        if stored is not None and _content(stored) == _content(wanted):
            return Comparison(warnings=warnings, credentials=recorded)

        is_new_issuer = wanted.issuer is not None and (stored is None or stored.issuer != wanted.issuer)
        if is_new_issuer and wanted.issuer not in (*self.review.issuers, *self._registry.issuers.by_name):
            raise InvalidInput("issuer", f"there is no issuer {shown(wanted.issuer)}, in the cluster or in the files")
        if stored is not None:
            _require_stated(definition, stored, wanted)
        if wanted.ends_at_ms is not None and wanted.ends_at_ms <= self._now_ms:
            warnings.append("its ends_at has passed, so its clients are refused")
        if not self._force:
            self._require_harmless(stored, wanted)
        if wanted.digest and (stored is None or stored.digest != wanted.digest):
            warnings += self._take_secret(definition, wanted)
        if stored is not None and _proof(stored) == _proof(wanted):
            changes = {field: getattr(wanted, field) for field in _DEFINED_FIELDS}
            step = PutExtendedToken(replace(stored, **changes, updated_by=self._admin.actor))
        else:  # as with ``token create --force``, no earlier secret stays valid
            step = PutExtendedToken(replace(wanted, created_by=self._admin.actor, created_at_ms=self._now_ms))
            if stored is None:
                self._require_room(step, TOKENS_MAX - len(self._registry.tokens))
            elif stored.digest:
                warnings.append("this ends its previous secret at once")
        new = describe_token(wanted).with_limits_stated()
        if stored is None:  # of its missing limits, only the one on writes is worth a line
            fields = difference(None, replace(describe_token(wanted), services=new.services))
        else:
            fields = difference(describe_token(stored).with_limits_stated(), new)
        fields += _secret_change("secret", None if stored is None else stored.digest, wanted.digest)
        return Comparison(step, fields, warnings, recorded)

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
        if (other := self._new_secrets.setdefault(digest, definition.name)) != definition.name:
            raise shared_secret(other)
        return digest

    def _take_secret(self, definition: Token, wanted: ExtendedToken) -> list[str]:
        """Check a secret that the token does not have yet, and return warnings."""
        holder_id = self._authenticator.token_id_of(wanted.digest)
        holder = None if holder_id is None else self._registry.tokens.get(holder_id)
        if holder_id not in (None, wanted.id):
            self.review.secret_givers[wanted.id] = holder_id
        # The state has no record of a rotation in an earlier log format, but the token still has that secret.
        is_replaced = holder is not None and wanted.digest not in holder.digests
        if is_replaced or wanted.digest in self._registry.access.revoked:
            cause = f"{self._source_of(wanted)} has a secret that was revoked"
            if not self._force:
                raise InvalidInput("secret", f"{cause}; put a new one there, or use --force if that was a mistake")
            return [f"{cause}, and is valid again"]
        if holder is None or holder.right == "export":
            return []
        _require_stated(definition, holder.extended(), wanted)  # a new name must not widen the access either
        if any(each.ends_at_ms > self._now_ms for each in holder.extended().former_secrets):
            return [f"this ends the earlier secrets of token {holder.id} at once"]
        return []

    def _source_of(self, token: ExtendedToken) -> str:
        return f"the variable {self._variables[token.id]}" if token.id in self._variables else "the request"

    def _was_applied(self, token: ExtendedToken) -> bool:
        """Whether an apply has had the current secret of a token."""
        ref = ObjectRef("token", name=token.id)
        if (recorded := stored_secrets(ref, self._registry).variables.get(_APPLIED_SECRET)) is not None:
            return recorded == token.digest.hex()
        # Version 0.10.0 did not record it, so it is certain only for a token that no command has touched.
        is_as_applied = self._registry.part(Ownership).applied_version(ref) == version_of(ref, self._registry)
        return is_as_applied and token.rotated_by is None

    def _require_harmless(self, stored: ExtendedToken | None, wanted: ExtendedToken) -> None:
        """Refuse what the commands do only with ``--force``."""
        require_literals(new_values(stored, wanted))
        if stored is None:
            return
        if stored.digest and wanted.digest and stored.digest != wanted.digest:
            # The clients have a secret that the files have never known, so the variable is probably outdated.
            if not self._was_applied(stored):
                raise InvalidInput(
                    "secret",
                    f"{self._source_of(wanted)} does not have the secret that a command has given token {stored.id};"
                    " put its current secret into the variable, or replace it with --force, which locks out its"
                    " clients",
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


def _require_stated(definition: Token, before: ExtendedToken, after: ExtendedToken) -> None:
    """Raise ``InvalidInput`` if a token would lose a limit only because its definition leaves out a field."""
    for limit in lost_limits(before, after):
        if getattr(definition, limit) is UNSET:
            stated = NEVER if limit == "ends_at" else f'["{ALL}"]'
            raise InvalidInput(
                limit, f"is missing, so token {before.id} {EFFECTS[limit]}; keep its limit, or set this to {stated}"
            )


def audit_line(step: Command | None, registry: Registry) -> AuditLine | None:
    """The line with which the commands for tokens and issuers log this change. Call it before the commit."""
    match step:
        case PutExtendedToken(token):
            stored = registry.tokens.get(token.id)
            if stored is not None and _proof(stored.extended()) == _proof(token):
                return operations.UPDATE_TOKEN.name, {"updated": token.id, **granted(token)}
            return operations.CREATE_TOKEN.name, {"created": token.id, **granted(token)}
        case DeleteToken(token_id):
            return operations.DELETE_TOKEN.name, {"deleted": token_id}
        case issuers.PutIssuer(issuer):
            return operations.ADD_ISSUER.name, {"issuer": issuer.name, "url": issuer.url, "audiences": issuer.audiences}
        case issuers.DeleteIssuer(name):
            return operations.REMOVE_ISSUER.name, {"issuer": name}
    return None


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
    ends_at: str | UnsetType = UNSET
    if token.ends_at_ms is not None:
        ends_at = iso_time(token.ends_at_ms, "milliseconds" if token.ends_at_ms % 1000 else "seconds")
    return Token(
        name=token.id,
        right=token.right,
        services=list(map(typed_prefix, token.services)) or UNSET,
        exact_services=list(token.exact_services) or UNSET,
        read_services=list(map(typed_prefix, token.read_services)) or UNSET,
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
