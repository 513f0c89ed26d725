"""Chooses the proxy for an ``https://`` URL from the environment.

httpx can do that itself, but it fails on any entry of ``NO_PROXY`` that it cannot parse, such as an IPv6 network. Other
programs share the variable, so such an entry must not cause a failure. Other entries are interpreted as in httpx.
"""

from __future__ import annotations

from contextlib import suppress
from ipaddress import IPv6Network, ip_address
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import httpx


def proxy_for(url: str) -> str | None:
    """The URL of the proxy, or None for a direct connection."""
    from urllib.request import getproxies

    import httpx

    variables = getproxies()
    proxy = variables.get("https") or variables.get("all")
    if not proxy:
        return None
    for entry in map(str.strip, variables.get("no", "").split(",")):
        with suppress(ValueError, httpx.InvalidURL):
            if entry and _covers(entry, httpx.URL(url)):
                return None
    return proxy if "://" in proxy else f"http://{proxy}"


def _covers(entry: str, target: httpx.URL) -> bool:
    import httpx

    if entry == "*":
        return True
    with suppress(ValueError):
        network = IPv6Network(entry.replace("[", "").replace("]", ""), strict=False)
        return ip_address(target.host) in network
    # A bare name also covers its subdomains. An entry in URL form does so only if its host starts with *.
    pattern = httpx.URL(entry if "://" in entry else f"all://*{entry}")
    if pattern.scheme not in ("all", target.scheme) or pattern.port not in (None, target.port):
        return False
    if pattern.host in ("*", target.host):
        return True
    domain = pattern.host.removeprefix("*")
    return domain != pattern.host and (target.host == domain or target.host.endswith("." + domain.removeprefix(".")))
