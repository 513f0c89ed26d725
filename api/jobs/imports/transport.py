"""The HTTP transport of a link, through which this cluster imports the services of another region.

httpx is imported with the first connection, because it takes megabytes of memory and most clusters have no link.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from artemis.api.config.settings import ImportSettings

if TYPE_CHECKING:
    import httpx

Connector = Callable[[str | None], Awaitable["httpx.AsyncBaseTransport"]]
"""Makes a transport that trusts the given PEM certificates, or those of the system. Raises ``OSError``."""

KEEP_ALIVE_S = 30.0


def connector(settings: ImportSettings) -> Connector:
    """The connector of a real node. It reads the client certificate anew for each transport."""
    # In a thread, because importing httpx and loading the CAs of the system each take tens of milliseconds.
    return lambda ca: asyncio.to_thread(_transport, ca, settings)


def _transport(ca: str | None, settings: ImportSettings) -> httpx.AsyncBaseTransport:
    import httpx

    limits = httpx.Limits(keepalive_expiry=KEEP_ALIVE_S)
    return httpx.AsyncHTTPTransport(_tls_context(ca, settings), limits=limits)


def _tls_context(ca: str | None, settings: ImportSettings) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    if ca is None:
        context.load_default_certs()
    else:
        context.load_verify_locations(cadata=ca)
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # the CA need not be a root
    if settings.cert_file is not None:
        # With a password given, OpenSSL fails on an encrypted key instead of asking at the terminal.
        context.load_cert_chain(settings.cert_file, settings.key_file, password="")
    return context
