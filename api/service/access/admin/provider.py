"""Fetches the signing keys of an identity provider, through OpenID Connect Discovery or from a given URL.

httpx is imported with the first fetch, because it takes megabytes of memory and most clusters have no issuer.
"""

from __future__ import annotations

import asyncio
import ssl
from codecs import BOM_UTF8
from contextlib import AsyncExitStack
from functools import lru_cache
from http import HTTPStatus
from typing import TYPE_CHECKING, Final, NamedTuple

import orjson

from artemis.access.issuers import ISSUERS_MAX, KeySource, SigningKey
from artemis.api.common.access.jwks import parse_jwks
from artemis.api.common.access.jwt_format import URL_CHARACTERS_MAX
from artemis.api.config.addresses import Url
from artemis.api.service.access.admin.proxies import proxy_for

if TYPE_CHECKING:
    import httpx

DISCOVERY_PATH: Final = "/.well-known/openid-configuration"
DOCUMENT_BYTES_MAX: Final = 256 * 1024


class FetchError(Exception):
    """The keys could not be fetched. The message names the URL and the cause."""


class FetchedKeys(NamedTuple):
    """What a provider has published."""

    url: str
    """The issuer URL exactly as in the claim ``iss``, which may differ from the given one by a final slash."""
    keys: tuple[SigningKey, ...]


async def fetch_keys(url: str, source: KeySource, timeout_s: float) -> FetchedKeys:
    """Fetch the keys of the issuer ``url``. Raises ``FetchError``."""
    target = source.jwks_url or url.rstrip("/") + DISCOVERY_PATH
    try:
        is_local = _is_loopback(target)
        async with asyncio.timeout(timeout_s), AsyncExitStack() as stack:
            clients: dict[str | None, httpx.AsyncClient] = {}  # by proxy: NO_PROXY may cover only one of the URLs

            async def get(target: str, *, allows_plain: bool) -> object:
                # In threads, because importing httpx and loading the CAs of the system each take tens of milliseconds.
                proxy = None if is_local else await asyncio.to_thread(proxy_for, target)
                if proxy not in clients:
                    client = await asyncio.to_thread(_new_client, source, proxy)
                    clients[proxy] = await stack.enter_async_context(client)
                return await _get_json(clients[proxy], target, allows_plain=allows_plain)

            document = await get(target, allows_plain=is_local)
            if source.jwks_url is None:
                url, target = _parse_discovery(document, url)
                document = await get(target, allows_plain=is_local and _is_loopback(target))
            return FetchedKeys(url, await asyncio.to_thread(parse_jwks, document))
    except TimeoutError:
        raise FetchError(f"{target} did not respond within {timeout_s:.1f} s") from None
    except ValueError as exc:
        raise FetchError(f"{target} {exc}") from None


@lru_cache(maxsize=ISSUERS_MAX)
def tls_context(ca: str | None) -> ssl.SSLContext:
    """A context that trusts the PEM certificates ``ca``, or those of the system. Raises ``ValueError``."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    if ca is None:
        context.load_default_certs()
        return context
    try:
        # OpenSSL takes only ASCII, but the comments in a bundle may have other characters.
        context.load_verify_locations(cadata=ca.encode("ascii", "ignore").decode())
    except (ssl.SSLError, ValueError):
        raise ValueError("has no valid PEM certificate") from None
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # the CA need not be a root
    return context


def _is_loopback(url: str) -> bool:
    try:
        return Url(url.partition("?")[0]).address.is_loopback
    except ValueError:
        raise ValueError("is not an https:// URL with only a host, a port and a path") from None


def _new_client(source: KeySource, proxy: str | None) -> httpx.AsyncClient:
    import httpx

    # Without compression, the limit on the response also bounds the memory.
    headers = {"accept": "application/json, application/jwk-set+json", "accept-encoding": "identity"}
    if source.bearer is not None:
        headers["authorization"] = f"Bearer {source.bearer}"
    try:
        # Many companies reach a public provider only through HTTPS_PROXY.
        transport = httpx.AsyncHTTPTransport(tls_context(source.ca), proxy=httpx.Proxy(proxy) if proxy else None)
        return httpx.AsyncClient(transport=transport, headers=headers, timeout=None, trust_env=False)
    except (ImportError, ValueError, httpx.InvalidURL):
        raise ValueError("cannot be reached: the proxy in the environment of this node is not supported") from None


async def _get_json(client: httpx.AsyncClient, url: str, *, allows_plain: bool) -> object:
    """Fetch a JSON document. Raises ``ValueError``, to whose message the caller prepends the URL."""
    import httpx

    if not (allows_plain or url.lower().startswith("https://")):
        raise ValueError("must use https://, or anyone on the network could supply keys")
    body = bytearray()
    try:
        async with client.stream("GET", url) as response:
            if response.status_code in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
                raise ValueError(f"responded with HTTP {response.status_code}; it needs a valid bearer token")
            if response.status_code != HTTPStatus.OK:
                raise ValueError(f"responded with HTTP {response.status_code}")
            async for chunk in response.aiter_raw():
                body += chunk
                if len(body) > DOCUMENT_BYTES_MAX:
                    raise ValueError(f"has more than {DOCUMENT_BYTES_MAX} bytes")
    except (httpx.HTTPError, httpx.InvalidURL, OSError) as exc:
        cause = str(exc)[:200] or type(exc).__name__
        advice = "; if its CA is private, give that CA's certificate" if "CERTIFICATE_VERIFY_FAILED" in cause else ""
        raise ValueError(f"cannot be reached: {cause}{advice}") from None
    try:
        return orjson.loads(body.removeprefix(BOM_UTF8))
    except ValueError:
        raise ValueError("is not JSON") from None


def _parse_discovery(document: object, url: str) -> tuple[str, str]:
    """The issuer URL and the URL of the keys in the discovery document of ``url``. Raises ``ValueError``."""
    found = []
    for name in ("issuer", "jwks_uri"):
        value = document.get(name) if isinstance(document, dict) else None
        if not isinstance(value, str) or len(value) > URL_CHARACTERS_MAX or not value.isprintable():
            raise ValueError(f"has no valid {name}")
        found.append(value)
    issuer, jwks_url = found
    if issuer.rstrip("/") != url.rstrip("/"):
        raise ValueError(
            f"names the issuer {issuer}; use that as the URL, and add a JWKS URL if members cannot reach it"
        )
    return issuer, jwks_url
