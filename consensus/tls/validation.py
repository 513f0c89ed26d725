"""Predicts whether clients and peers will accept a certificate, by running TLS handshakes in memory.

OpenSSL does the checking, so dates, chains, key usage and host names are judged exactly as on a real connection.
"""

from __future__ import annotations

import ssl
from contextlib import suppress
from typing import Any

from artemis.consensus.tls.connection import explained

_ROUNDS = 4
"""Flights of messages after which any TLS 1.2 or 1.3 handshake has completed or failed."""


def peer_names(connection: ssl.SSLObject) -> frozenset[str]:
    """Return the common name and the alternative names in the peer's certificate."""
    certificate: dict[str, Any] = connection.getpeercert() or {}
    subject = [value for part in certificate.get("subject", ()) for key, value in part if key == "commonName"]
    # The value of a directory name is a tuple.
    alternatives = [value for _kind, value in certificate.get("subjectAltName", ()) if isinstance(value, str)]
    return frozenset((*subject, *alternatives))


def link_error(dialer: ssl.SSLContext, listener: ssl.SSLContext, node_id: str) -> str | None:
    """Return why a mutually authenticated connection to the member ``node_id`` would fail, or None."""
    try:
        names = peer_names(_handshake(dialer, listener, mutual=True))
    except ssl.SSLError as exc:
        return explained(exc)
    return None if node_id in names else f"it names {', '.join(sorted(names))}, but not the node id {node_id}"


def client_error(
    server: ssl.SSLContext, trusted: list[bytes], *, host: str | None = None, system_cas: bool = False
) -> str | None:
    """Return why a client that trusts the DER certificates ``trusted`` would reject ``server``, or None."""
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = host is not None
    client.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    try:
        if system_cas:
            client.load_default_certs()
        if trusted:
            client.load_verify_locations(cadata=b"".join(trusted))
        _handshake(client, server, host=host)
    except ssl.SSLError as exc:
        return explained(exc)
    except ValueError as exc:  # a host that is not a valid DNS name
        return str(exc)
    return None


def _handshake(
    client_context: ssl.SSLContext, server_context: ssl.SSLContext, *, host: str | None = None, mutual: bool = False
) -> ssl.SSLObject:
    """Return the client's end. Unless ``mutual``, stop before the server can object to a missing certificate."""
    to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = client_context.wrap_bio(to_client, to_server, server_hostname=host)
    server = server_context.wrap_bio(to_server, to_client, server_side=True)
    for _ in range(_ROUNDS):
        with suppress(ssl.SSLWantReadError):
            client.do_handshake()
            if not mutual:
                break
        with suppress(ssl.SSLWantReadError):
            server.do_handshake()
    return client
