"""Builds the ``Host`` entries of the node's results."""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import ip_address

from artemis.api.config.addresses import Url
from artemis.api.protocols.dns.messages import Host
from artemis.model import Member

TEXT_BYTES_MAX = 255


def host_at(host: str, port: int = 0, weight: int = 0, text: bytes = b"") -> Host:
    """The entry for an IP address or a host name."""
    try:
        return Host(ip_address(host).packed, "", port, weight, text)
    except ValueError:
        return Host(b"", host, port, weight, text)


def host_of_member(member: Member) -> Host:
    address = Url(member.url).address
    return host_at(address.host, address.port, 1)


def txt_data(strings: Iterable[str]) -> bytes:
    """Encode the data of a TXT record, omitting strings that are too long for it."""
    encoded = map(str.encode, strings)
    return b"".join([len(each).to_bytes() + each for each in encoded if len(each) <= TEXT_BYTES_MAX])
