"""The rule that decides to which IP addresses a health check may connect."""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network

DENIED = tuple(
    ip_network(network)
    for network in (
        "0.0.0.0/8",  # "this host": Linux connects 0.0.0.0 to loopback
        "169.254.0.0/16",  # link-local, with the metadata service of most clouds
        "224.0.0.0/3",  # multicast, reserved and broadcast
        "::/96",  # the unspecified address, and deprecated IPv4-compatible addresses; ::1 is treated as loopback
        "fe80::/10",
        "ff00::/8",
        "100.100.100.200",  # metadata service of Alibaba Cloud
        "168.63.129.16",  # Azure
        "fd00:ec2::/32",  # AWS
        "fd20:ce::254",  # Google Cloud
        "fd00:c1::a9fe:a9fe",  # Oracle Cloud
    )
)
"""Never probed, whatever ``check_networks`` says."""

_LOOPBACK = (ip_network("127.0.0.0/8"), ip_network("::1"))
_IPV4_IN_IPV6 = (IPv6Network("::ffff:0:0/96"), IPv6Network("64:ff9b::/96"))
"""IPv4-mapped and NAT64 addresses. Their last 32 bits are the IPv4 address that a connection reaches."""


class CheckNetworks:
    """The parsed setting ``check_networks``. The object is falsy if the setting is empty, which disables probing."""

    def __init__(self, networks: Iterable[str]) -> None:
        self._networks = tuple(_unwrap_network(ip_network(network)) for network in networks)
        # Allow loopback only through networks that lie entirely within it. Otherwise 0.0.0.0/0 would let checks probe
        # the services on a member's own loopback interface.
        self._loopback_networks = tuple(
            network
            for network in self._networks
            if any(network.network_address in block and network.broadcast_address in block for block in _LOOPBACK)
        )

    def __bool__(self) -> bool:
        return bool(self._networks)

    def allows(self, address: str) -> bool:
        """Whether a probe may connect to ``address``. False for anything that is not an IP address."""
        return self.refusal(address) is None

    def refusal(self, address: str) -> str | None:
        """Why no probe may connect to ``address``, as words that follow the address. None if it is allowed."""
        try:
            parsed = ip_address(address)
        except ValueError:
            return "is not an IP address"
        if isinstance(parsed, IPv6Address) and parsed.scope_id:
            return "has a zone, and is never probed"
        parsed = _unwrap(parsed)
        if parsed.is_loopback:
            if any(parsed in network for network in self._loopback_networks):
                return None
            return "is a loopback address, which check_networks must list separately"
        if any(parsed in network for network in DENIED):
            return "is a link-local, multicast, reserved or metadata address, and is never probed"
        return None if any(parsed in network for network in self._networks) else "is not in check_networks"


def is_loopback(address: str) -> bool:
    """Whether the IP address is a loopback address, in any spelling. Raises ``ValueError``."""
    return _unwrap(ip_address(address)).is_loopback


def _unwrap(address: IPv4Address | IPv6Address) -> IPv4Address | IPv6Address:
    if isinstance(address, IPv6Address) and any(address in network for network in _IPV4_IN_IPV6):
        return IPv4Address(address.packed[-4:])
    return address


def _unwrap_network(network: IPv4Network | IPv6Network) -> IPv4Network | IPv6Network:
    if isinstance(network, IPv6Network) and any(map(network.subnet_of, _IPV4_IN_IPV6)):
        return IPv4Network((network.network_address.packed[-4:], network.prefixlen - 96))
    return network
