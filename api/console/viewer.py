"""Who views the console: the holder of the login cookie, or whoever a proxy has logged in.

Login with an identity provider is left to a proxy such as oauth2-proxy, which passes on the ID token in
``Authorization``. That header may instead hold credentials that only the proxy understands. The console then falls back
to the cookie, the client certificate or the address.

Behind a proxy, the certificate and the address belong to the proxy, so a viewer whose token or issuer was deleted would
get the proxy's permissions. Under ``enforce``, there is therefore no such fallback for any JWT or token secret. In the
other modes, there is none for a JWT of a known issuer.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final, NamedTuple

from starlette.requests import Request

from artemis.api.common.access.jwt_format import is_jwt
from artemis.api.console.permissions import Permissions
from artemis.api.http.auth import credentials_of
from artemis.api.http.responses import Headers
from artemis.api.server.header_cache import TOKEN_HEADERS
from artemis.api.service.access.auth import PREFIX, Authorizer
from artemis.api.service.access.authenticator import secrets_in
from artemis.api.service.access.guard import DENIALS
from artemis.api.service.access.jwts import JwtExpired
from artemis.api.service.access.principal import NO_PERMISSION, ClientCredentials, Principal

if TYPE_CHECKING:
    from jinja2 import Template

COOKIE: Final = "artemis-token"


class Viewer(NamedTuple):
    """The sender of a request to the console."""

    credentials: Headers
    """The headers with which the console calls the API for the viewer."""
    principal: Principal | None
    """None if the credentials are invalid."""
    permissions: Permissions
    has_expired_jwt: bool = False
    """Whether a proxy has forwarded an expired JWT, and nothing else identifies the viewer."""

    def may(self, action: str, name: str | None = None) -> bool:
        """Whether to offer ``action`` on the service, lock, key or key prefix ``name``.

        Without a name, an operator's action concerns all services, as that on a machine does. Other actions then need
        only their permission, for any name.
        """
        return self.permissions.allow(action, name)

    def may_open(self, page: str) -> bool:
        """Whether to offer an entry of the navigation."""
        if page == "locks":  # Consul's locks are keys
            return self.may("view-locks") or self.may("view-keys")
        return self.may(f"view-{page}" if page in ("keys", "tokens") else "view")

    @property
    def tokens(self) -> list[str]:
        """The names of the viewer's tokens."""
        policies = () if self.principal is None else self.principal.policies
        return [policy.token.id for policy in policies if policy.token is not None]

    @property
    def name(self) -> str | None:
        """The subject of the viewer's JWT, or else the name of its token."""
        if self.principal is not None and self.principal.subject is not None:
            return self.principal.subject.name
        return next(iter(self.tokens), None)

    @property
    def is_unmatched(self) -> bool:
        """Whether the viewer has a valid JWT that matches no token."""
        return self.name is not None and not self.tokens


_rendering_for = ContextVar[Viewer]("rendering_for")


def render_for(viewer: Viewer, template: Template, fields: Mapping[str, object], /, **variables: object) -> str:
    """Render a template in which ``may`` refers to ``viewer``."""
    token = _rendering_for.set(viewer)
    try:
        return template.render(fields, viewer=viewer, **variables)
    finally:
        _rendering_for.reset(token)


def may(action: str, name: str | None = None) -> bool:
    """``Viewer.may`` as a global of the templates. Importing macros ``with context`` would leave reference cycles."""
    return _rendering_for.get().may(action, name)


def bearer_header(secret: str) -> tuple[bytes, bytes]:
    """The header that presents ``secret``."""
    return b"authorization", b"Bearer " + secret.encode()


def identify_viewer(authorizer: Authorizer, request: Request) -> Viewer:
    """Choose the credentials of a request. This refuses nothing: the API does that."""

    def credentials_in(headers: Headers) -> ClientCredentials:
        return credentials_of({**request.scope, "headers": headers})

    def viewer_with(headers: Headers) -> Viewer:
        credentials = credentials_in(headers)
        permissions = Permissions(authorizer, credentials)
        try:
            return Viewer(headers, authorizer.authenticator.authenticate(credentials), permissions)
        except DENIALS as denial:
            return Viewer(headers, None, permissions, isinstance(denial, JwtExpired))

    forwarded = [(name, value) for name, value in request.scope["headers"] if name in TOKEN_HEADERS]
    if COOKIE in request.cookies:
        viewer = viewer_with([bearer_header(request.cookies[COOKIE]), *forwarded])
        if viewer.principal is None:
            return viewer._replace(has_expired_jwt=bool(forwarded) and viewer_with(forwarded).has_expired_jwt)
        return viewer
    viewer = viewer_with(forwarded)
    if viewer.tokens or not forwarded or _forbids_fallback(authorizer, credentials_in(forwarded)):
        return viewer
    without = viewer_with([])
    is_admitted = without.tokens or (without.principal is not None and without.principal.rank != NO_PERMISSION)
    is_password = all(value.lower().startswith(b"basic ") for _, value in forwarded)
    # If the fallback does not apply, keep the forwarded headers, so that the login page can say why they were refused.
    return without if is_admitted or is_password else viewer


def _forbids_fallback(authorizer: Authorizer, forwarded: ClientCredentials) -> bool:
    """Whether forwarded credentials decide who the viewer is, even if they are refused."""
    if authorizer.mode != "enforce":
        return authorizer.authenticator.has_known_issuer(forwarded)
    return any(is_jwt(text) or text.startswith(PREFIX.encode()) for text in secrets_in(forwarded))
