"""``…/api/issuers``: add, list and remove the issuers of JWTs. No response contains an issuer's bearer token."""

from __future__ import annotations

from typing import Annotated, Any

from msgspec import UNSET, Meta, Struct, UnsetType

from artemis.access.issuers import Issuer, KeySource
from artemis.api.common.access.jwt_format import JWT_BYTES_MAX, URL_CHARACTERS_MAX
from artemis.api.common.access.validation import CA_CHARACTERS_MAX
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.responses import ApiResponse
from artemis.api.protocols.admin.common import write_context
from artemis.api.protocols.admin.tokens import Name, Text
from artemis.api.protocols.common.bodies import parse_body, to_fields
from artemis.api.protocols.common.responses import respond
from artemis.api.protocols.dialects.parsing import DialectRequest

Word = Annotated[str, Meta(pattern=r"^[!-~]+\Z")]
UrlText = Annotated[Word, Meta(max_length=URL_CHARACTERS_MAX)]


class IssuerName(Struct, frozen=True, forbid_unknown_fields=True):
    name: Name


class NewIssuer(IssuerName, frozen=True, forbid_unknown_fields=True):
    url: Annotated[UrlText, Meta(description="The claim `iss`, and the base of the discovery document.")]
    audiences: Annotated[
        tuple[Text, ...], Meta(min_length=1, max_length=16, description="The claim `aud` must contain one of these.")
    ]
    name_claim: Annotated[Text, Meta(description="The claim that names the caller.")] = "sub"
    jwks_url: Annotated[UrlText, Meta(description="Fetch the keys here, without discovery.")] | None = None
    ca: Annotated[str, Meta(max_length=CA_CHARACTERS_MAX, description="The provider's CA, as PEM.")] | None = None
    bearer: Annotated[Word, Meta(max_length=JWT_BYTES_MAX, description="A token for fetching keys.")] | None = None
    jwks: Annotated[dict[str, Any], Meta(description="Fixed keys. Nothing is fetched.")] | None = None
    force: Annotated[
        bool,
        Meta(description="Allow another `url` or `name_claim`, fewer audiences, or the tokens of a removed issuer."),
    ] = False


class ListedIssuer(Struct, kw_only=True):
    name: str
    url: str
    audiences: list[str]
    name_claim: str
    fixed_keys: bool
    key_ids: list[str]
    jwks_url: str | None = None
    keys_changed_at: int | UnsetType = UNSET


class Issuers(Struct):
    issuers: list[ListedIssuer]


class ChangedIssuer(Struct):
    existed: Annotated[bool, Meta(description="Whether there was an issuer with this name before the request.")]
    tokens: Annotated[list[str], Meta(description="The tokens that name it.")]
    issuer: ListedIssuer | UnsetType = UNSET


async def list_issuers(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """List all issuers."""
    return respond(deps.node, request, to_fields(Issuers(list(map(_describe, deps.layer.issuers.all())))))


async def add_issuer(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """Add an issuer, or replace the one with the same name."""
    body = await parse_body(request, deps.settings, NewIssuer)
    source: KeySource | None = KeySource(body.jwks_url, body.ca, body.bearer)
    if body.jwks is not None:
        if source != KeySource():
            raise bad_request(
                "jwks: fixed keys are not fetched, so they cannot be combined with jwks_url, ca or bearer"
            )
        source = None
    issuer = Issuer(body.name, body.url, body.audiences, body.name_claim, source, ())
    call = write_context(deps, request)
    issuer, existed = await deps.layer.issuers.add(call, issuer, body.jwks, force=body.force)
    result = ChangedIssuer(existed, deps.layer.issuers.tokens_of(body.name), _describe(issuer))
    return respond(deps.node, request, to_fields(result))


async def remove_issuer(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """Remove an issuer. A missing one is an error only if it exists in another case."""
    body = await parse_body(request, deps.settings, IssuerName)
    existed = await deps.layer.issuers.remove(write_context(deps, request), body.name)
    return respond(deps.node, request, to_fields(ChangedIssuer(existed, deps.layer.issuers.tokens_of(body.name))))


def _describe(issuer: Issuer) -> ListedIssuer:
    return ListedIssuer(
        name=issuer.name,
        url=issuer.url,
        audiences=list(issuer.audiences),
        name_claim=issuer.name_claim,
        fixed_keys=issuer.source is None,
        key_ids=[key.id for key in issuer.keys],
        jwks_url=None if issuer.source is None else issuer.source.jwks_url,
        keys_changed_at=issuer.keys_at_ms or UNSET,
    )
