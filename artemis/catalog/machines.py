"""The machine on which an instance runs.

These rules decide which instances a drain hides, so all members must agree on them. They are part of log format 6,
``counted_address`` of format 13, and ``addresses_of`` of format 14.
"""

from __future__ import annotations

from functools import lru_cache
from ipaddress import IPv6Address, ip_address

from artemis.common.text import url_host
from artemis.model import Instance, InstanceKey, canonical

_URL_CHARACTERS_MAX = 1_024
"""How much of a URL is searched for its host."""
_DEFAULT_PORTS = {"http": 80, "https": 443}


def machine_of(instance: Instance) -> str:
    """An instance's ``ip``, or else the host in its ``url``, as a canonical address. Empty without either."""
    if instance.ip and not instance.ip.isspace():
        return canonical_address(instance.ip)
    _, host, _ = _split_url(instance.url)
    return canonical_address(host)


def counted_address(instance: Instance) -> tuple[str, int] | InstanceKey:
    """What makes an instance count once: its host and port, or its key if it lacks one of them.

    Instances that share both, such as the workers of one server, stop together.
    """
    host, port = machine_of(instance).removesuffix("."), instance.port
    if port <= 0:
        scheme, _, digits = _split_url(instance.url)
        port = int(digits) if digits.isascii() and digits.isdecimal() and len(digits) <= 5 else 0
        port = port or _DEFAULT_PORTS.get(canonical(scheme), 0)
    return (host, port) if host and port else instance.key


def addresses_of(instance: Instance) -> tuple[str, ...]:
    """Each ``host:port`` at which callers reach an instance, sorted: some use its IP and port, and others its URL.

    A URL that does not name one host, such as that of a Unix socket, counts as a whole.
    """
    url = instance.url or ""
    scheme, host, digits = _split_url(url)
    is_number = digits.isascii() and digits.isdecimal() and len(digits) <= 5
    if not scheme or "," in host or (digits and not is_number):
        host = ""
    url_port = int(digits) if is_number and host else _DEFAULT_PORTS.get(canonical(scheme), 0)
    by_url = _address(host, url_port) or url
    by_ip = _address((instance.ip or "").strip() or host, instance.port if instance.port > 0 else url_port)
    return tuple(sorted({by_url, by_ip} - {""}))


def _address(host: str, port: int) -> str:
    """``host:port`` in the form in which it is compared. Port 0 is left out. Empty without a host."""
    host = url_host(canonical_address(host).removesuffix("."))
    return f"{host}:{port}" if host and port else host


def _split_url(url: str | None) -> tuple[str, str, str]:
    """The scheme, host and port of a URL as they are written. ``urlsplit`` differs between versions of Python."""
    before, slashes, after = (url or "")[:_URL_CHARACTERS_MAX].partition("://")
    authority = (after if slashes else before).partition("/")[0].partition("?")[0].partition("#")[0]
    address = authority.rpartition("@")[2]
    host, _, port = address[1:].partition("]") if address.startswith("[") else address.partition(":")
    return before if slashes else "", host, port.removeprefix(":")


def canonical_address(address: str) -> str:
    """An IP address or host name in the form in which it is compared: lower case, and IPv6 in its shortest form."""
    address = canonical(address)
    if ":" not in address:
        return address
    try:
        parsed = IPv6Address(address.removeprefix("[").removesuffix("]"))
    except ValueError:
        return address
    return str(parsed.ipv4_mapped or parsed)  # Python versions disagree on the spelling of mapped addresses


@lru_cache(maxsize=1_024)
def origin_of(address: str | None) -> int | None:
    """A client's IPv4 address or IPv6 /64 network as a number, or None without an IP address. Since log format 9."""
    try:
        return int.from_bytes(ip_address(canonical_address(address or "")).packed[:8])
    except ValueError:
        return None
