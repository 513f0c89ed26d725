"""The origin policy: which web pages may use the API, over HTTP and over WebSockets.

A browser sends requests on behalf of any page that its user opens, even to addresses that only the user's machine can
reach. Two rules keep foreign pages out:

*Origin.* A page of another origin needs an entry in ``allowed_origins``.

*Host.* After a DNS change, the name of a foreign page may resolve to this node (DNS rebinding), so that the browser
treats the page as same-origin. Only the ``Host`` header reveals this, so it must be a known name. Names that no
outsider can own are always allowed: IP addresses, names without a dot, and ``localhost``.

Other clients are not checked. Browsers are recognized by headers that a page can neither remove nor forge. They send
``Origin`` with POST and with cross-origin requests, and ``Sec-Fetch-Site`` over HTTPS. A same-origin GET over plain
HTTP has neither, but has ``Accept-Language``. Node.js sends that too, but together with ``Sec-Fetch-Mode``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from http import HTTPStatus
from ipaddress import ip_address
from urllib.parse import urlsplit

from starlette.exceptions import HTTPException

from artemis.api.common.text import shown
from artemis.api.config.settings import HttpSettings
from artemis.api.http.responses import Headers

BROWSER_HEADERS = frozenset((b"origin", b"sec-fetch-site", b"accept-language"))
"""The policy allows every request that has none of these headers."""
ANY = "*"


class OriginPolicy:
    """Decides by ``Origin`` and ``Host`` which requests of browsers are served."""

    def __init__(self, settings: HttpSettings, own_urls: Callable[[], Iterable[str]]) -> None:
        """``own_urls`` returns the URLs that the members advertise."""
        self._own_urls = own_urls
        self.use(settings)

    def use(self, settings: HttpSettings) -> None:
        """Apply reloaded settings."""
        self._origins = frozenset(origin.lower() for origin in settings.allowed_origins)
        self._hosts = frozenset(host.lower() for host in settings.allowed_hosts)

    def check(self, headers: Headers) -> Headers:
        """Return the CORS headers for the response; none unless a page of another origin sent the request.

        Raises ``HTTPException``: 421 for an unknown host, 403 for a foreign origin.
        """
        given = dict(headers)
        if BROWSER_HEADERS.isdisjoint(given):
            return []
        origin = given.get(b"origin")
        if origin is None and b"sec-fetch-site" not in given and b"sec-fetch-mode" in given:
            return []
        host = given.get(b"host", b"").decode("latin-1").lower()
        name = _name_of(host)
        if not (_is_private(name) or name in self._hosts or name in map(_host_of, self._own_urls())):
            raise HTTPException(
                HTTPStatus.MISDIRECTED_REQUEST, f"Host: {shown(name)} is unknown; allowed_hosts lets browsers use it"
            )
        # Trust the browser's ``same-origin``: a proxy may have rewritten ``Host``, so that it differs from ``Origin``.
        if origin is None or given.get(b"sec-fetch-site") == b"same-origin":
            return []
        page = origin.decode("latin-1").lower()
        if page.partition("://")[2] == host:
            return []
        if ANY not in self._origins and page not in self._origins:
            raise HTTPException(
                HTTPStatus.FORBIDDEN, f"Origin: {shown(page)} may not use this node; allowed_origins lets it"
            )
        return [
            (b"access-control-allow-origin", origin),
            (b"access-control-expose-headers", b"*"),
            (b"vary", b"origin"),
        ]


def _name_of(host: str) -> str:
    """The host without its port, IPv6 brackets and trailing dot."""
    if host.startswith("["):
        return host[1:].partition("]")[0]
    return host.partition(":")[0].removesuffix(".")


def _host_of(url: str) -> str | None:
    return urlsplit(url).hostname


def _is_private(name: str) -> bool:
    """Whether no outsider can control what this name resolves to."""
    if "." not in name and ":" not in name:
        return True
    if name.endswith(".localhost"):
        return True
    try:
        ip_address(name)
    except ValueError:
        return False
    return True
