"""Names health checks, and describes their verdicts for people."""

from __future__ import annotations

from hashlib import blake2b

from artemis.api.service.checks.results import TlsCause
from artemis.checks.definitions import NAME_CHARACTERS_MAX
from artemis.model import CheckStatus, canonical

_REASONS = {
    "refused": "connection refused",
    "reset": "connection reset",
    "status": "status {code}",
    "redirect": "redirect ({code}) that is not followed",
    "tls": "TLS handshake failed",
    "protocol": "invalid response",
    "not-serving": "not serving",
    "timeout": "timeout",
    "unreachable": "host unreachable",
    "no-such-host": "no such host",
    "not-allowed": "address not allowed by check_networks",
    "expired": "no report within its TTL",
    "reported": "reported by the instance",
}
_TLS_CAUSES: dict[int, str] = {
    TlsCause.EXPIRED: "the certificate has expired",
    TlsCause.NOT_YET_VALID: "the certificate is not valid yet",
    TlsCause.WRONG_NAME: "the certificate is for another host name",
    TlsCause.UNKNOWN_CA: "the certificate is from an unknown CA",
    TlsCause.SELF_SIGNED: "the certificate is self-signed and not trusted",
    TlsCause.INVALID_CERTIFICATE: "the certificate is not valid for a TLS server",
    TlsCause.CLIENT_CERTIFICATE: "the server requires a client certificate",
    TlsCause.NOT_TLS: "the server does not use TLS",
    TlsCause.OLD_VERSION: "the server supports neither TLS 1.2 nor 1.3",
    TlsCause.UNKNOWN_SERVER_NAME: "the server does not know the requested name",
    TlsCause.NO_HTTP2: "the server does not support HTTP/2",
    TlsCause.REJECTED: "the server has no matching cipher or certificate",
}


def check_name(text: str) -> str:
    """``text`` if it is a valid check name, else a shortened name with a case-insensitive hash of ``text``.

    Consul derives the id of a check from that of its service, which may be longer or have control characters.
    """
    if len(text) <= NAME_CHARACTERS_MAX and text.isprintable():
        return text
    digest = blake2b(canonical(text).encode(errors="surrogatepass"), digest_size=8).hexdigest()
    return f"{''.join(filter(str.isprintable, text[:200]))}~{digest}"


def reason_text(reason: str | None, code: int) -> str:
    """The reason of a result, such as ``status 503``. Empty without one."""
    if reason == "tls" and code in _TLS_CAUSES:
        return f"{_REASONS[reason]}: {_TLS_CAUSES[code]}"
    return "" if reason is None else _REASONS.get(reason, reason).format(code=code)


def short_reason_text(reason: str, code: int) -> str:
    """The reason's own name with its detail, such as ``status 503`` or ``tls: the certificate has expired``."""
    if reason == "tls":
        return f"tls: {_TLS_CAUSES[code]}" if code in _TLS_CAUSES else reason
    return f"{reason} {code}" if code else reason


def status_code(reason: str | None, code: int) -> int | None:
    """The HTTP or gRPC status of a result, if it has one."""
    return None if reason == "tls" else code or None


def status_text(status: CheckStatus) -> str:
    """Why a check has its verdict, such as ``connection refused, seen by n2 and n3``. May be empty."""
    parts = [reason_text(status.reason, status.code)]
    if status.reason is not None and status.seen_by:
        parts.append(f"seen by {' and '.join(status.seen_by)}")
    return ": ".join(filter(None, (", ".join(filter(None, parts)), status.note)))


def verdict_text(status: CheckStatus) -> str:
    """A check, its verdict and the reason, such as ``tcp failing (connection refused, seen by n2 and n3)``."""
    why = status_text(status)
    return f"{status.name or status.type} {status.verdict}" + (f" ({why})" if why else "")
