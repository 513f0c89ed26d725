"""``/api/tokens``: tokens are created, listed and deleted here.

The secret of a token is in the answer that creates it, and nowhere else.
"""

from __future__ import annotations

from http import HTTPStatus
from typing import Annotated

import msgspec
from msgspec import UNSET, Meta, UnsetType
from starlette.exceptions import HTTPException

from artemis.api.config.addresses import NAME
from artemis.api.http.context import HandlerContext, not_acknowledged
from artemis.api.http.errors import bad_request
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse
from artemis.api.server.arrivals import budget_left
from artemis.api.service.auth import DAY_MS, digest_of, new_secret
from artemis.auth.tokens import TOKENS_MAX, Permission, Token
from artemis.commands import DeleteToken, PutToken
from artemis.errors import Unavailable
from artemis.model import canonical
from artemis.outcomes import Refused


class TokenName(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    id: Annotated[str, Meta(pattern=rf"^{NAME}\Z")]


class NewToken(TokenName, frozen=True, forbid_unknown_fields=True):
    right: Annotated[Permission, Meta(extra_json_schema={"type": "string"})]
    services: Annotated[
        tuple[Annotated[str, Meta(min_length=1, max_length=1024)], ...],
        Meta(
            max_length=100,
            description="The right `register` counts for services whose names begin so. Empty: for all.",
        ),
    ] = ()
    days: Annotated[int, Meta(ge=1, le=3650, description="It ends then. Absent: never.")] | UnsetType = UNSET
    certificate: Annotated[bool, Meta(description="It has no secret: clients show a certificate with its name.")] = (
        False
    )


class TokenRoutes:
    """Handlers. They raise ``HTTPException``."""

    def __init__(self, context: HandlerContext) -> None:
        self._context = context

    async def tokens(self, request: ApiRequest) -> ApiResponse:
        """All tokens, without secrets."""
        found = [
            {
                "id": token.id,
                "right": token.right,
                "services": list(token.services),
                "endsAt": token.ends_at_ms,
                "usedAt": token.used_at_ms or None,
                "certificate": not token.digest,
            }
            for token in self._context.node.registry.tokens
        ]
        return self._context.told(request, {"tokens": found})

    async def create(self, request: ApiRequest) -> ApiResponse:
        """Replaces the token with this id."""
        wanted = await self._context.sent(request, NewToken)
        if wanted.services and wanted.right != "register":
            raise bad_request("services: only the right register can be limited to services")
        secret = None if wanted.certificate else new_secret()
        digest = b"" if secret is None else digest_of(secret.encode())
        ends_at_ms = None if wanted.days is UNSET else self._context.now_ms() + wanted.days * DAY_MS
        services = tuple(dict.fromkeys(map(canonical, wanted.services)))
        token = Token(wanted.id, digest, wanted.right, services, ends_at_ms)
        request.audit_fields = lambda: {"created": token.id, "right": token.right, "services": token.services or None}
        await self._propose(request, PutToken(token))
        return self._context.told(request, {"id": token.id, "token": secret})

    async def delete(self, request: ApiRequest) -> ApiResponse:
        """A token that does not exist is a success too."""
        token_id = (await self._context.sent(request, TokenName)).id
        request.audit_fields = lambda: {"deleted": token_id}
        await self._propose(request, DeleteToken(token_id))
        return self._context.told(request, {})

    async def _propose(self, request: ApiRequest, command: PutToken | DeleteToken) -> None:
        options = self._context.options.write(request)
        try:
            left_ms = budget_left(request.scope, options.timeout_ms)
            outcome = await self._context.node.propose(command, timeout_ms=left_ms, address=request.address)
        except Unavailable as exc:
            raise not_acknowledged(exc) from exc
        if isinstance(outcome, Refused):
            if outcome.reason == "quota":
                raise HTTPException(HTTPStatus.CONFLICT, f"there are {TOKENS_MAX} tokens; delete some first")
            raise HTTPException(HTTPStatus.SERVICE_UNAVAILABLE, f"nothing was changed: {outcome.reason}")
