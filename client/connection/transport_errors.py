"""Classifies the exception of a request that got no response: whether a node may have read it, and what to report."""

from __future__ import annotations

import re
import ssl
from typing import NamedTuple

import httpx

from artemis.client.connection.actions import TransportFailure

WRAPPERS_MAX = 8
"""How many nested exceptions are searched for an ``ssl.SSLError``."""

# No connection means that no byte was sent. After any other failure the node may have read the request.
_NOT_SENT_ERRORS = (httpx.ConnectError, httpx.ConnectTimeout, httpx.PoolTimeout, httpx.UnsupportedProtocol)
_CERTIFICATE_ALERTS = (
    "ALERT_BAD_CERTIFICATE",
    "ALERT_CERTIFICATE_EXPIRED",
    "ALERT_CERTIFICATE_REQUIRED",
    "ALERT_CERTIFICATE_REVOKED",
    "ALERT_CERTIFICATE_UNKNOWN",
    "ALERT_NO_CERTIFICATE",
    "ALERT_UNKNOWN_CA",
    "ALERT_UNSUPPORTED_CERTIFICATE",
)
"""The alerts with which a server rejects a client certificate. OpenSSL's codes add a prefix, such as ``TLSV13_``."""
_NOT_TLS = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG", "UNKNOWN_PROTOCOL")
"""The codes that different versions of OpenSSL report if the reply to a handshake is plain HTTP."""
_SSL_ERROR_TEXT = re.compile(r"\[SSL: (?P<code>\w+)\] (?P<explanation>.*?)(?: \(_ssl\.c:\d+\))?$")
PASS_CA = "pass the cluster's CA with --cacert, or verify= in Python"


class _TlsError(NamedTuple):
    code: str
    """OpenSSL's name for the error, as in ``ssl.SSLError.reason``."""
    explanation: str
    """OpenSSL's text, which is used only for the message."""

    @property
    def rejects_client_certificate(self) -> bool:
        return self.code.endswith(_CERTIFICATE_ALERTS)


def classify_failure(
    exc: Exception, url: str, *, is_first_contact: bool = True, has_custom_transport: bool = False
) -> TransportFailure:
    """Convert the exception of a request to ``url``. The message names a TLS mistake together with its remedy.

    The CLI shows the same message, so a remedy names both the CLI option and the Python argument.
    ``is_first_contact``: no node has responded to the caller yet, so its URLs may be wrong.
    ``has_custom_transport``: the application has supplied the transport, which may pass on only the text of an error.
    """
    is_unsent = isinstance(exc, _NOT_SENT_ERRORS)
    tls_error = _wrapped_tls_error(exc)
    if tls_error is None and has_custom_transport:
        tls_error = _parse_tls_error(str(exc))
    if tls_error is None:
        return TransportFailure(_describe(exc, url, is_first_contact=is_first_contact), is_unsent)
    # With TLS 1.3, a client sends its request before it learns that its certificate was rejected. The node has ended
    # the handshake without reading that request.
    definite = is_unsent or tls_error.rejects_client_certificate
    return TransportFailure(_describe_tls_error(tls_error), definite, "tls-failure")


def _wrapped_tls_error(exc: BaseException) -> _TlsError | None:
    """Return the TLS protocol error that ``exc`` is, or that httpx and httpcore have wrapped in it.

    ``__context__`` is not followed: it may be an unrelated error that the application was handling during the call.
    """
    for _ in range(WRAPPERS_MAX):
        if isinstance(exc, ssl.SSLError) and getattr(exc, "library", None) == "SSL" and exc.reason:
            parsed = _parse_tls_error(str(exc))
            return _TlsError(exc.reason, str(exc) if parsed is None else parsed.explanation)
        if isinstance(exc, httpx.HTTPError) and exc.__cause__ is not None:
            exc = exc.__cause__
        elif exc.args and isinstance(exc.args[0], BaseException):
            exc = exc.args[0]  # httpcore clears ``__cause__``, but passes the original exception as the argument
        else:
            break
    return None


def _parse_tls_error(text: str) -> _TlsError | None:
    """Parse the text of an ``ssl.SSLError``: ``[SSL: CODE] explanation (_ssl.c:1006)``."""
    found = _SSL_ERROR_TEXT.search(text)
    return None if found is None else _TlsError(found["code"], found["explanation"].rstrip("."))


def _describe(exc: Exception, url: str, *, is_first_contact: bool) -> str:
    text = str(exc)
    if isinstance(exc, httpx.ConnectError) and "refused" in text.lower():
        return "refused"
    reason = f"{type(exc).__name__}: {text}" if text else type(exc).__name__
    if not is_first_contact:
        return reason
    # Many proxies close the connection without a response if plain HTTP reaches a TLS port.
    if url.startswith("http:") and isinstance(exc, httpx.ReadError | httpx.WriteError | httpx.RemoteProtocolError):
        return f"{reason.rstrip('.')}; if the node uses TLS, use https:// and {PASS_CA}"
    return reason


def _describe_tls_error(error: _TlsError) -> str:
    code, explanation = error
    if code == "CERTIFICATE_VERIFY_FAILED":
        if "mismatch" in explanation:
            return f"TLS: {explanation}; use a host that the node's certificate names"
        if "expired" in explanation or "not yet valid" in explanation:
            return f"TLS: {explanation}; renew the node's certificate, or correct this machine's clock"
        return f"TLS: {explanation}; {PASS_CA}"
    if code in _NOT_TLS:
        return "TLS: the node does not use TLS on this port; use http://"
    if code.endswith("CERTIFICATE_REQUIRED"):
        return "TLS: the node requires a client certificate; pass one with --cert and --key, or cert= in Python"
    if error.rejects_client_certificate:
        return f"TLS: the node rejects the client certificate of --cert, or cert= in Python ({explanation})"
    return f"TLS: {explanation}"
