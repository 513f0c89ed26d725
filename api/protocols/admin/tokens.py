"""``…/api/tokens`` and ``…/api/whoami``. A secret appears only in the response that creates it."""

from __future__ import annotations

from math import inf
from typing import Annotated, Literal

from msgspec import UNSET, Meta, Struct, UnsetType
from msgspec.structs import asdict

from artemis.access.tokens import PERMISSIONS, Token, TokenPermission
from artemis.api.common.access.validation import CLAIMS_MAX, LIST_ENTRIES_MAX
from artemis.api.config.addresses import NAME
from artemis.api.http.auth import credentials_of, denial_error
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.responses import ApiResponse
from artemis.api.protocols.admin.common import AllowsLiterals, allows_literals, write_context
from artemis.api.protocols.admin.schemas import Millis
from artemis.api.protocols.common.bodies import parse_body, to_fields
from artemis.api.protocols.common.responses import respond
from artemis.api.protocols.dialects.parsing import DialectRequest
from artemis.api.service.access.admin.tokens import TokenFields
from artemis.api.service.access.authenticator import DAY_MS
from artemis.api.service.access.guard import DENIALS
from artemis.api.service.access.principal import NO_PERMISSION
from artemis.api.service.event_filters import ActorInfo
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, slices

Name = Annotated[str, Meta(pattern=rf"^{NAME}\Z")]
Text = Annotated[str, Meta(min_length=1, max_length=1024)]
Right = Literal["read", "register", "operate", "admin", "none"]
Unsettable = Literal["services", "exact_services", "read_services", "read_keys", "write_keys", "locks", "days"]
Days = Annotated[int, Meta(ge=1, le=3650, description="Days from now until the token expires.")]
Prefixes = Annotated[
    tuple[str, ...],
    Meta(max_length=LIST_ENTRIES_MAX, description="Prefixes of key or lock names. The empty prefix matches all."),
]
Services = Annotated[
    tuple[Text, ...],
    Meta(max_length=LIST_ENTRIES_MAX, description="Limits `register` or `operate` to services with these prefixes."),
]
ExactServices = Annotated[
    tuple[Text, ...],
    Meta(max_length=LIST_ENTRIES_MAX, description="Like `services`, with exact ids. If both are empty, all services."),
]
ReadServices = Annotated[
    tuple[Text, ...],
    Meta(
        max_length=LIST_ENTRIES_MAX,
        description="Limits reads to these prefixes and the token's own services. Empty: no limit.",
    ),
]


class RequiredClaim(Struct, frozen=True, forbid_unknown_fields=True):
    name: Annotated[Text, Meta(description="A claim, or a JSON pointer to a nested one.")]
    value: Annotated[Text, Meta(description="The claim must be this, or a list that contains it.")]


class TokenName(Struct, frozen=True, forbid_unknown_fields=True):
    id: Name


class _TokenLimits(TokenName, frozen=True, kw_only=True, forbid_unknown_fields=True):
    services: Services | UnsetType = UNSET
    exact_services: ExactServices | UnsetType = UNSET
    read_services: ReadServices | UnsetType = UNSET
    read_keys: Prefixes | UnsetType = UNSET
    write_keys: Prefixes | UnsetType = UNSET
    locks: Prefixes | UnsetType = UNSET
    issuer: (
        Annotated[Name, Meta(description="The token has no secret: clients present a JWT of this issuer.")] | UnsetType
    ) = UNSET
    claims: (
        Annotated[tuple[RequiredClaim, ...], Meta(max_length=CLAIMS_MAX, description="A JWT must have all.")]
        | UnsetType
    ) = UNSET
    literal: AllowsLiterals | UnsetType = UNSET


class NewToken(_TokenLimits, frozen=True, forbid_unknown_fields=True):
    right: Right
    days: Days | UnsetType = UNSET
    certificate: Annotated[
        bool, Meta(description="The token has no secret: clients present a certificate with its name.")
    ] = False
    force: Annotated[bool, Meta(description="Replace a token with this id, which locks out its clients.")] = False


class TokenUpdate(_TokenLimits, frozen=True, forbid_unknown_fields=True):
    right: Right | UnsetType = UNSET
    days: Days | UnsetType | None = UNSET
    set_claims: (
        Annotated[
            tuple[RequiredClaim, ...],
            Meta(max_length=CLAIMS_MAX, description="Replaces the claims with these names, and keeps the others."),
        ]
        | UnsetType
    ) = UNSET
    unset: Annotated[
        tuple[Unsettable, ...],
        Meta(max_length=16, description="Fields to return to their defaults, such as all services or no expiry."),
    ] = ()
    add: Annotated[
        bool, Meta(description="Add to the lists and claims instead of replacing them. An unlimited list stays so.")
    ] = False
    force: Annotated[
        bool, Meta(description="Allow the update to drop a claim or a limit, or to replace entries of a list.")
    ] = False


class TokenRotation(TokenName, frozen=True, forbid_unknown_fields=True):
    overlap_ms: Annotated[int, Meta(ge=0, le=365 * DAY_MS, description="How long earlier secrets still work.")] = DAY_MS
    days: Days | UnsetType = UNSET


class AccessToken(Struct, kw_only=True):
    id: str
    right: TokenPermission
    services: Annotated[
        list[str],
        Meta(
            description="Prefixes of the service ids that the token may change. If this and `exact_services` are "
            "empty, all services."
        ),
    ]
    ends_at: Millis | None = None
    used_at: Millis | None = None
    certificate: Annotated[
        bool, Meta(description="The token has no secret: clients present a certificate with its name.")
    ]
    read_keys: Annotated[list[str] | UnsetType, Meta(description="Prefixes of the keys that it may read.")] = UNSET
    write_keys: Annotated[list[str] | UnsetType, Meta(description="Prefixes of the keys that it may write.")] = UNSET
    locks: Annotated[list[str] | UnsetType, Meta(description="Prefixes of the locks that it may hold.")] = UNSET
    exact_services: Annotated[
        list[str] | UnsetType, Meta(description="Exact service ids that the token may change.")
    ] = UNSET
    read_services: Annotated[
        list[str] | UnsetType,
        Meta(description="The token may read only services with these prefixes, and its own services."),
    ] = UNSET
    issuer: Annotated[str | UnsetType, Meta(description="Clients present a JWT of this issuer.")] = UNSET
    claims: list[RequiredClaim] | UnsetType = UNSET
    overlap_ends_at: Annotated[int | UnsetType, Meta(description="When the earlier secrets expire.")] = UNSET
    created_by: ActorInfo | UnsetType = UNSET
    updated_by: ActorInfo | UnsetType = UNSET
    rotated_by: ActorInfo | UnsetType = UNSET
    created_at: Millis | UnsetType = UNSET


class Tokens(Struct):
    tokens: list[AccessToken]


class CreatedToken(Struct):
    id: str
    token: Annotated[str | None, Meta(description="The secret. No other response contains it.")] = None
    existed: Annotated[bool, Meta(description="Whether it replaced a token with this id.")] = False


class UpdatedToken(Struct):
    before: AccessToken
    after: AccessToken
    set: Annotated[
        str | UnsetType, Meta(description="The set of `artemis apply` that owns the token. Its next apply prevails.")
    ] = UNSET


class RotatedToken(Struct):
    id: str
    token: Annotated[str, Meta(description="The new secret. No other response contains it.")]
    overlap_ends_at: Annotated[int | UnsetType, Meta(description="When the earlier secrets expire.")] = UNSET
    ends_at: Millis | None = None


class DeletedToken(Struct):
    existed: Annotated[bool, Meta(description="Whether there was such a token before the request.")]


class JwtClaim(Struct, frozen=True):
    name: Annotated[str, Meta(description="A claim, or a JSON pointer to a nested one.")]
    value: Annotated[str, Meta(description="Its value, or one item of its list.")]


class Identity(Struct, kw_only=True):
    access: Annotated[str, Meta(description="The setting of this node: `off`, `warn` or `enforce`.")]
    address: str
    cluster: Annotated[str, Meta(description="The setting `cluster_name`.")]
    right: Annotated[str, Meta(description="The highest permission of the caller's tokens, or of its address.")]
    tokens: list[AccessToken]
    subject: Annotated[str | UnsetType, Meta(description="The name in the caller's JWT.")] = UNSET
    issuer: str | UnsetType = UNSET
    ends_at: Annotated[int | UnsetType, Meta(description="When the caller's secret, JWT or token expires.")] = UNSET
    claims: Annotated[
        list[JwtClaim] | UnsetType,
        Meta(description="If the caller's JWT matches no token: its claims that a token could require."),
    ] = UNSET


async def list_tokens(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """List all tokens, without their secrets."""
    found = []
    async for chunk in slices(deps.layer.tokens.all(), MEDIUM_BATCH_SIZE):
        found += [to_fields(_describe(deps, token)) for token in chunk]
    return respond(deps.node, request, {"tokens": found})


async def whoami(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """Describe the caller. It needs no permission, but credentials that it sends must be valid."""
    authorizer = deps.layer.authorizer
    try:
        principal = authorizer.identify(credentials_of(request.scope))
    except DENIALS as denial:
        raise denial_error(denial) from None
    identity = Identity(
        access=authorizer.mode,
        address=principal.address,
        cluster=deps.cluster_name,
        right="none" if principal.rank == NO_PERMISSION else PERMISSIONS[principal.rank],
        tokens=[_describe(deps, each.token) for each in principal.policies if each.token is not None],
    )
    if principal.subject is not None:
        identity.subject = principal.subject.name
        identity.issuer = principal.subject.issuer
    if claims := authorizer.authenticator.unmatched_claims(principal):
        identity.claims = [JwtClaim(*each) for each in claims]
    if principal.expires_at_ms != inf:
        identity.ends_at = int(principal.expires_at_ms)
    return respond(deps.node, request, to_fields(identity))


async def create(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """Create a token. Replacing one with the same id requires ``force``."""
    body = await parse_body(request, deps.settings, NewToken)
    call = write_context(deps, request)
    secret, existed = await deps.layer.tokens.create(
        call,
        body.id,
        _fields_of(body),
        certificate=body.certificate,
        force=body.force,
        literal=allows_literals(body.literal, body.force),
    )
    return respond(deps.node, request, to_fields(CreatedToken(body.id, secret, existed)))


async def update(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """Replace the fields of a token that the request has."""
    body = await parse_body(request, deps.settings, TokenUpdate)
    before, after = await deps.layer.tokens.update(
        write_context(deps, request),
        body.id,
        _fields_of(body),
        unset=body.unset,
        add=body.add,
        force=body.force,
        literal=allows_literals(body.literal, body.force),
    )
    updated = UpdatedToken(_describe(deps, before), _describe(deps, after), deps.layer.tokens.set_of(body.id) or UNSET)
    return respond(deps.node, request, to_fields(updated))


async def rotate(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """Give a token a new secret."""
    body = await parse_body(request, deps.settings, TokenRotation)
    days = None if body.days is UNSET else body.days
    secret, token = await deps.layer.tokens.rotate(write_context(deps, request), body.id, body.overlap_ms, days)
    described = _describe(deps, token)
    rotated = RotatedToken(body.id, secret, described.overlap_ends_at, described.ends_at)
    return respond(deps.node, request, to_fields(rotated))


async def delete(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """Delete a token. A missing token is an error only if its name exists in another case."""
    body = await parse_body(request, deps.settings, TokenName)
    existed = await deps.layer.tokens.delete(write_context(deps, request), body.id)
    return respond(deps.node, request, to_fields(DeletedToken(existed)))


def _describe(deps: Dependencies, stored: Token) -> AccessToken:
    token = stored.extended()
    row = AccessToken(
        id=token.id,
        right=token.right,
        services=list(token.services),
        ends_at=token.ends_at_ms,
        used_at=token.used_at_ms or None,
        certificate=token.is_for_certificate,
        exact_services=list(token.exact_services) or UNSET,
        read_services=list(token.read_services) or UNSET,
        issuer=token.issuer or UNSET,
        claims=[RequiredClaim(*each) for each in token.claims] or UNSET,
        created_by=ActorInfo.of(token.created_by),
        updated_by=ActorInfo.of(token.updated_by),
        rotated_by=ActorInfo.of(token.rotated_by),
        created_at=token.created_at_ms or UNSET,
    )
    if token.read_keys or token.write_keys or token.locks:
        row.read_keys = list(token.read_keys)
        row.write_keys = list(token.write_keys)
        row.locks = list(token.locks)
    overlap_ends_ms = max((each.ends_at_ms for each in token.former_secrets), default=0)
    if overlap_ends_ms > deps.layer.clock.now_ms():
        row.overlap_ends_at = min(overlap_ends_ms, token.ends_at_ms or overlap_ends_ms)
    return row


def _fields_of(body: NewToken | TokenUpdate) -> TokenFields:
    given = {name: value for name, value in asdict(body).items() if value is not UNSET}
    for field in given.keys() & {"claims", "set_claims"}:
        given[field] = tuple((claim.name, claim.value) for claim in given[field])
    options = ("id", "certificate", "unset", "add", "force", "literal")
    return {name: value for name, value in given.items() if name not in options}
