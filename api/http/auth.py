"""Takes the credentials from an HTTP request or WebSocket handshake, and passes them to the ``Guard``.

A JWT is accepted in the same places as a token.

A ``Grant`` is the authorization of a long-running call. It is lost when the client loses the permission.
"""

from __future__ import annotations

import asyncio
import binascii
import re
from base64 import b64decode
from collections.abc import Awaitable, Callable, Mapping, MutableMapping
from functools import partial
from http import HTTPStatus
from typing import Any, Final, TypeVar
from urllib.parse import unquote_to_bytes

from starlette.exceptions import HTTPException
from starlette.types import Scope

from artemis.api.common.errors import PermissionDenied, Unauthenticated
from artemis.api.http.errors import denied_service_header, with_status
from artemis.api.server.header_cache import TOKEN_HEADERS
from artemis.api.server.request_age import CERTIFICATE
from artemis.api.service.access.authenticator import Authenticator
from artemis.api.service.access.guard import DENIALS, Grant, Guard
from artemis.api.service.access.jwts import KeyPending
from artemis.api.service.access.principal import ClientCredentials, Principal
from artemis.api.service.operations import Operation
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.errors import ArtemisError

PRINCIPAL: Final = "artemis.principal"
"""ASGI scope key of the ``Principal``. Absent if no permission was checked, e.g. because access control is off."""
_TOKEN_PARAMETER = re.compile(rb"(?:^|&)token=([^&]+)")
_NEXT_TOKEN: Final = b"x-artemis-next-token"
_CREDENTIAL_HEADERS: Final = frozenset((*TOKEN_HEADERS, _NEXT_TOKEN))
_CHALLENGE: Final = {"www-authenticate": 'Bearer realm="artemis"'}
_UNKNOWN_OUTCOME: Final = {"x-artemis-outcome": "unknown"}

T = TypeVar("T")


def authorize(guard: Guard, scope: MutableMapping[str, Any], operation: Operation) -> Principal | None:
    """Check that the client may call ``operation``. Returns its principal, and stores it in ``scope``.

    Raises ``HTTPException``: 401 without a valid token, 403 without the permission, 503 if this node cannot tell yet.
    """
    if operation.permission is None or not guard.authorizer.checks(operation.permission):
        return None  # without scanning the headers
    try:
        principal = scope[PRINCIPAL] = guard.authorize(operation, credentials_of(scope), scope.get("path", ""))
    except DENIALS as denial:
        raise denial_error(denial) from None
    return principal


def pending_jwt(
    node: ReplicatedRegistry, authenticator: Authenticator, timeout_s_of: Callable[[Scope], float], scope: Scope
) -> Awaitable[object] | None:
    """Return an awaitable if the request's JWT cannot be verified yet, e.g. until new signing keys are fetched.

    The headers are scanned only if a JWT issuer is configured.
    """
    if not node.registry.issuers.by_name:
        return None
    return authenticator.pending(credentials_of(scope), partial(timeout_s_of, scope))


def grant_of(guard: Guard, scope: Mapping[str, Any], operation: Operation) -> Grant:
    """The grant of a client that has passed ``authorize`` in this event-loop iteration."""
    principal = scope.get(PRINCIPAL)
    credentials = credentials_of(scope) if principal is None else principal.credentials
    return Grant(guard.authorizer, operation, credentials, scope["path"], principal)


async def while_granted(guard: Guard, grant: Grant, call: Awaitable[T]) -> T:
    """Await ``call``.

    If ``grant`` is lost meanwhile, cancel the call and raise ``HTTPException`` like ``authorize``.
    """
    denials: list[ArtemisError] = []

    def interrupt(denial: ArtemisError) -> None:
        denials.append(denial)
        timeout.reschedule(0)

    try:
        async with asyncio.timeout(None) as timeout:
            guard.monitor(grant, interrupt)
            return await call
    except TimeoutError:
        if not denials:
            raise
        raise _interruption(grant, denials.pop()) from None
    finally:
        guard.release(grant)


def verify(grant: Grant) -> None:
    """Raise ``HTTPException`` like ``authorize`` if ``grant`` was lost after its call began."""
    try:
        grant.verify()
    except DENIALS as denial:
        raise _interruption(grant, denial) from None


def _interruption(grant: Grant, denial: ArtemisError) -> HTTPException:
    # Report the outcome of a write as unknown: a write that waits, such as the acquisition of a lock, has usually been
    # committed before it is interrupted.
    return denial_error(denial, _UNKNOWN_OUTCOME if grant.operation.writes else None)


def denial_error(denial: ArtemisError, headers: Mapping[str, str] | None = None) -> HTTPException:
    """The HTTP error for one of ``DENIALS``."""
    if isinstance(denial, Unauthenticated):
        return with_status(HTTPStatus.UNAUTHORIZED, denial, {**_CHALLENGE, **(headers or {})})
    if isinstance(denial, PermissionDenied):
        return with_status(HTTPStatus.FORBIDDEN, denial, {**denied_service_header(denial), **(headers or {})})
    if isinstance(denial, KeyPending):  # the challenge says that other credentials might work at once (RFC 9110)
        return with_status(HTTPStatus.SERVICE_UNAVAILABLE, denial, {**_CHALLENGE, **(headers or {})})
    return with_status(HTTPStatus.SERVICE_UNAVAILABLE, denial, headers)


def credentials_of(scope: Mapping[str, Any]) -> ClientCredentials:
    """The address, token and certificate of the client."""
    secret = other = error = next_token = None
    for name, value in scope["headers"]:
        if name not in _CREDENTIAL_HEADERS or not value:  # some Consul clients send an empty token for none
            continue
        if name == _NEXT_TOKEN:
            next_token = value
            continue
        try:
            found = _secret_in(value) if name == b"authorization" else value
        except binascii.Error:
            error = "Authorization: is not base64"
            continue
        if secret is not None:
            other = found
            break
        secret = found
    if scope.get("path", "").startswith("/v1/") and (match := _TOKEN_PARAMETER.search(scope["query_string"])):
        secret = unquote_to_bytes(match[1])
        other = None
    client = scope.get("client")
    return ClientCredentials(client[0] if client else "", secret, scope.get(CERTIFICATE, ()), error, other, next_token)


def _secret_in(authorization: bytes) -> bytes:
    scheme, _, secret = authorization.partition(b" ")
    secret = secret.strip() or authorization  # service discovery of Prometheus 2.42 sends no scheme
    return b64decode(secret, validate=True).partition(b":")[2] if scheme.lower() == b"basic" else secret
