"""Tells which host a request of the agent API comes from."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network

from starlette.exceptions import HTTPException

from artemis.api.common.text import shown
from artemis.api.http.errors import bad_request
from artemis.api.http.requests import ApiRequest
from artemis.api.service.consul.agents import Host

HOPS_MAX = 16


class Hosts:
    """Finds the client's address, using only the ``X-Forwarded-For`` entries that trusted proxies have added."""

    def __init__(self, trusted_proxies: Iterable[str]) -> None:
        self._trusted = [ip_network(each) for each in trusted_proxies]
        # A listed network may contain hosts too, and local programs call from loopback. Any other entry is a proxy.
        single = [each.network_address for each in self._trusted if each.num_addresses == 1]
        self._proxies = tuple([str(address) for address in single if not address.is_loopback])

    def of(self, request: ApiRequest) -> Host:
        """The last address in the chain that is not a trusted proxy. Raises ``HTTPException`` (400)."""
        address = request.address or ""
        if b"x-forwarded-for" not in request.raw_headers:
            address = address.removeprefix("::ffff:") if "." in address else address
            return Host(address, self._proxies, is_proxy=address in self._proxies)
        values = [value for name, value in request.scope["headers"] if name == b"x-forwarded-for"]
        hops = [hop.strip() for hop in b",".join(values).decode("latin-1").rsplit(",", HOPS_MAX)[-HOPS_MAX:]]
        current = _parse(address)
        if not self._trusts(current):
            client = _client_elsewhere(hops, current)
            return Host(str(current), self._proxies, is_proxy=client is not None, claimed_client=client)
        passed = []
        while hops and self._trusts(current):
            passed.append(str(current))
            current = _parse(hops.pop())
        return Host(str(current), tuple(dict.fromkeys([*self._proxies, *passed])))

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
            if not host.is_proxy and self.silent_proxy(request) is None:
                return host
        return None

    def forwarded_address(self, request: ApiRequest) -> str | None:
        """The address that the history shows for a deregistration: behind a trusted proxy, that of its client.

        Other writes keep the proxy's address, because holds match instances by the address that registered them.
        """
        if b"x-forwarded-for" in request.raw_headers:
            with suppress(HTTPException):  # the catalog API accepts any such header
                return self.of(request).address
        return request.address

    def _trusts(self, address: IPv4Address | IPv6Address) -> bool:
        return any(address in network for network in self._trusted)


def _client_elsewhere(hops: list[str], proxy: IPv4Address | IPv6Address) -> str | None:
    """The last entry of an untrusted proxy's ``X-Forwarded-For`` that does not name the proxy's own machine.

    None for a proxy beside its client, such as a sidecar. Empty if the entry is no address, such as ``unknown``.
    """
    for hop in filter(None, reversed(hops)):
        try:
            client = _parse(hop)
        except HTTPException:
            return ""
        if client != proxy and not client.is_loopback:
            return str(client)
    return None


def _parse(text: str) -> IPv4Address | IPv6Address:
    """Parse an address. Some proxies add the port."""
    bare = text[1:].partition("]")[0] if text.startswith("[") else text
    try:
        address = ip_address(bare.partition(":")[0] if bare.count(":") == 1 else bare)
    except ValueError:
        raise bad_request(f"X-Forwarded-For: must list IP addresses, not {shown(text)}") from None
    return (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address
