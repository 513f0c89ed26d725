"""Tells which host a request of the agent API comes from."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network

from starlette.exceptions import HTTPException

from artemis.api.http.errors import bad_request
from artemis.api.http.requests import ApiRequest
from artemis.api.service.consul.agents import Host
from artemis.api.service.text import shown

HOPS_MAX = 16


class Hosts:
    """Finds the client's address, using only the ``X-Forwarded-For`` entries that trusted proxies have added."""

    def __init__(self, trusted_proxies: Iterable[str]) -> None:
        self._trusted = [ip_network(each) for each in trusted_proxies]

    def of(self, request: ApiRequest) -> Host:
        """The last address in the chain that is not a trusted proxy. Raises ``HTTPException`` (400)."""
        address = request.address or ""
        if b"x-forwarded-for" not in request.raw_headers:
            return Host(address.removeprefix("::ffff:") if "." in address else address)
        values = [value for name, value in request.scope["headers"] if name == b"x-forwarded-for"]
        hops = b",".join(values).decode("latin-1").rsplit(",", HOPS_MAX)[-HOPS_MAX:]
        current = _parse(address)
        if not self._trusts(current):
            return Host(str(current), behind_unknown_proxy=True)
        while hops and self._trusts(current):
            current = _parse(hops.pop().strip())
        return Host(str(current))

    def silent_proxy(self, request: ApiRequest) -> str | None:
        """The caller's address if it is a trusted proxy that does not say for which host it calls."""
        if not self._trusted or b"x-forwarded-for" in request.raw_headers:
            return None
        with suppress(HTTPException):
            if self._trusts(address := _parse(request.address or "")):
                return str(address)
        return None

    def identified(self, request: ApiRequest) -> Host | None:
        """The calling host, unless its address may be that of a proxy, or is unknown."""
        with suppress(HTTPException):
            host = self.of(request)
            _parse(host.address)
            if not host.behind_unknown_proxy and self.silent_proxy(request) is None:
                return host
        return None

    def forwarded_address(self, request: ApiRequest) -> str | None:
        """The address that the history shows for a deregistration: behind a trusted proxy, that of its client.

        Other writes keep the proxy's address, because holds match instances by the address that registered them.
        """
        if b"x-forwarded-for" in request.raw_headers:
            with suppress(HTTPException):  # the catalog API accepts any such header
                if not (host := self.of(request)).behind_unknown_proxy:
                    return host.address
        return request.address

    def _trusts(self, address: IPv4Address | IPv6Address) -> bool:
        return any(address in network for network in self._trusted)


def _parse(text: str) -> IPv4Address | IPv6Address:
    """Parse an address. Some proxies add the port."""
    bare = text[1:].partition("]")[0] if text.startswith("[") else text
    try:
        address = ip_address(bare.partition(":")[0] if bare.count(":") == 1 else bare)
    except ValueError:
        raise bad_request(f"X-Forwarded-For: must list IP addresses, not {shown(text)}") from None
    return (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address
