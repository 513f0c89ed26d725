"""The machine on which an instance runs.

These rules decide which instances a drain hides, so all members must agree on them. They are part of log format 6.
"""

from __future__ import annotations

from functools import lru_cache
from ipaddress import IPv6Address, ip_address

from artemis.model import Instance, canonical

_URL_CHARACTERS_MAX = 1_024
"""How much of a URL is searched for its host."""


def machine_of(instance: Instance) -> str:
    """An instance's ``ip``, or else the host in its ``url``, as a canonical address. Empty without either."""
    if instance.ip and not instance.ip.isspace():
        return canonical_address(instance.ip)
    before, slashes, after = (instance.url or "")[:_URL_CHARACTERS_MAX].partition("://")
    authority = (after if slashes else before).partition("/")[0].partition("?")[0].partition("#")[0]
    host = authority.rpartition("@")[2]
    return canonical_address(host[1:].partition("]")[0] if host.startswith("[") else host.partition(":")[0])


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
