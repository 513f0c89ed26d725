"""Sends a viewer through the login of oauth2-proxy again when the JWT that it forwards has expired.

Some providers return no new ID token when the proxy refreshes its session. The proxy then keeps forwarding the expired
one, and the viewer would be stuck at a form that asks for a secret.
"""

from __future__ import annotations

from http import HTTPStatus
from typing import Final

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from artemis.api.console.content import build_url
from artemis.api.console.viewer import Viewer

PROXY_COOKIE: Final = "_oauth2_proxy"
"""The default name of the proxy's session cookie. A large one is split into several with a suffix."""
PROXY_LOGIN: Final = "/oauth2/start"
REDIRECTED_COOKIE: Final = "artemis-relogin"
REDIRECTED_S: Final = 30
"""Minimum time between two redirects. Prevents a redirect loop if the login yields another expired JWT."""


def relogin_url(request: Request, viewer: Viewer, page: str) -> str | None:
    """The URL of the proxy's login, which returns to ``page``. None unless the proxy has forwarded an expired JWT."""
    if not (viewer.has_expired_jwt and any(name.startswith(PROXY_COOKIE) for name in request.cookies)):
        return None
    return build_url(PROXY_LOGIN, rd=f"{request.url.path.rpartition('/')[0]}/{page}")


def redirect_once(request: Request, url: str) -> Response | None:
    """Redirect a page navigation to the login at ``url``, at most once per ``REDIRECTED_S``.

    Returns None for other requests: a script could not follow the redirect, and a form would silently lose its input.
    """
    is_navigation = request.method == "GET" and request.headers.get("sec-fetch-mode", "navigate") == "navigate"
    # Without TLS, browsers send no Sec-Fetch-Mode, so the console's script also names itself.
    if not is_navigation or "x-requested-with" in request.headers or REDIRECTED_COOKIE in request.cookies:
        return None
    response = RedirectResponse(url, HTTPStatus.SEE_OTHER, {"cache-control": "no-store"})
    response.set_cookie(REDIRECTED_COOKIE, "1", REDIRECTED_S, path=None, httponly=True, samesite="lax")
    return response
