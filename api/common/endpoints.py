"""The scheme, host and port at which an instance is reached."""

from __future__ import annotations

import re
from contextlib import suppress
from ipaddress import IPv6Address, ip_address
from socket import AF_INET, inet_pton
from typing import Literal

from artemis.common.text import url_host
from artemis.model import Instance, canonical

PORT_MAX = 65_535
HOST_CHARACTERS_MAX = 253

Scheme = Literal["http", "https"]
DEFAULT_PORTS = {"http": 80, "https": 443}
_SCHEMES: dict[str, Scheme] = {"http": "http", "https": "https"}

_URL = re.compile(
    r"([a-z][a-z0-9+.-]*)://(?:[^/?#]*@)?(?:\[([^]/?#@]*)\]|([^]\[:/?#@]*))(?::([0-9]{0,5}))?(?:[/?#].*)?", re.I | re.S
)
"""Matches a URL. The host excludes ``@``: otherwise rejecting a URL with n such characters would take n² steps."""
_LABEL = r"[a-z0-9_](?:[a-z0-9_-]{0,61}[a-z0-9_])?"
_NAME = re.compile(rf"(?=.{{1,253}}\Z)(?:{_LABEL}\.)*(?![0-9]+\Z){_LABEL}", re.I | re.A)
"""A host name. One that ends in a number would be read as a broken IPv4 address."""


def endpoint_of(instance: Instance) -> tuple[str, bool, int, Scheme] | None:
    """Return the host, whether it is a name, the port (0 if there is none) and the scheme. None without a usable host.

    The host is ``ip``, else that of ``url``. The port is ``port``, else that of ``url``, else that of its scheme.
    """
    url = _URL.fullmatch(instance.url or "")
    scheme, bracketed, named, url_port = url.groups() if url else (None, None, None, None)
    host = parse_host(instance.ip) or parse_host(bracketed or named)
    host = host or _without_root(instance.ip) or _without_root(named)
    if host is None:
        return None
    port = instance.port
    if port <= 0:
        port = int(url_port) if url_port else DEFAULT_PORTS.get(canonical(scheme), 0)
    http_scheme = _SCHEMES.get(canonical(scheme)) or _SCHEMES.get(canonical(instance.protocol), "http")
    return *host, port if port <= PORT_MAX else 0, http_scheme


def with_final_dot(host: str, instance: Instance) -> str:
    """Restore the final dot of a host from ``endpoint_of``, if it has one. It turns off a resolver's search domains."""
    url = _URL.fullmatch(instance.url or "")
    registered = ((instance.ip or "").strip(), url[3] if url else None)
    return f"{host}." if f"{host}." in registered else host


def _without_root(name: str | None) -> tuple[str, bool] | None:
    """Parse a fully qualified name such as ``db.example.``, which ends with the dot of the root zone."""
    return parse_host(name[:-1]) if name and name.endswith(".") else None


def parse_host(text: str | None) -> tuple[str, bool] | None:
    """Return the host, and whether it is a name. None if it is neither a name nor an IP address."""
    text = (text or "").strip()
    if len(text) > HOST_CHARACTERS_MAX:
        return None
    with suppress(OSError, ValueError):
        inet_pton(AF_INET, text)
        return text, False  # much faster than the rest, and the usual case
    try:
        address = ip_address(text)
    except ValueError:
        return (text, True) if _NAME.fullmatch(text) else None
    # The zone of an IPv6 address means something on one machine only.
    return None if isinstance(address, IPv6Address) and address.scope_id else (str(address), False)


def address_of(host: str, port: int) -> str:
    """``host:port``, with IPv6 in brackets."""
    return f"{url_host(host)}:{port}"
