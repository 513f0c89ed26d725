"""Addresses as an operator writes them. Each class is text that is checked when it is made."""

from __future__ import annotations

import re
from ipaddress import ip_address, ip_network
from urllib.parse import urlsplit

NAME = "[A-Za-z0-9][A-Za-z0-9._-]{0,63}"
"""Of members, clusters and tokens. Also a directory name, hence no slash and no leading dot."""
NAME_RULE = "1 to 64 letters, digits, '.', '_' or '-', beginning with a letter or digit"

_ADDRESS = re.compile(r"(?:\[([0-9A-Fa-f:.]+)\]|[A-Za-z0-9._-]+):([0-9]{1,5})")


class Address(str):
    """A TCP address, ``host:port`` or ``[IPv6]:port``. A host name is resolved where the address is used."""

    __slots__ = ()

    def __new__(cls, text: str) -> Address:
        """Raises ``ValueError``."""
        match = _ADDRESS.fullmatch(text)
        if match is None or not 1 <= int(match[2]) <= 65535:
            raise ValueError(f"{text} is not host:port")
        if match[1] is not None:
            ip_address(match[1])
        return super().__new__(cls, text)

    @property
    def host(self) -> str:
        """Without the brackets of IPv6."""
        return self.rpartition(":")[0].strip("[]")

    @property
    def port(self) -> int:
        return int(self.rpartition(":")[2])

    def with_port(self, port: int) -> Address:
        """The same host. Raises ``ValueError`` for a port beyond 1 to 65535."""
        return Address(f"{self.rpartition(':')[0]}:{port}")

    @property
    def is_loopback(self) -> bool:
        """Certainly reachable from this machine only. A name other than localhost may resolve to anything: False."""
        try:
            return ip_address(self.host).is_loopback
        except ValueError:
            return self.host.lower() == "localhost"

    @property
    def is_unspecified(self) -> bool:
        """All interfaces: an address to listen on, not one to connect to."""
        try:
            return ip_address(self.host).is_unspecified
        except ValueError:
            return False


class Url(str):
    """The URL of a node: http or https, a host, perhaps a port and a path, no slash at the end."""

    __slots__ = ()

    def __new__(cls, text: str) -> Url:
        """Raises ``ValueError``."""
        parts = urlsplit(text)
        if parts.scheme not in ("http", "https") or not parts.hostname or parts.port == 0:
            raise ValueError(f"{text} is not an http:// or https:// URL")
        if "@" in parts.netloc or parts.query or parts.fragment or not text.isprintable() or " " in text:
            raise ValueError(f"{text} has more than host, port and path")
        return super().__new__(cls, text.rstrip("/"))

    @property
    def address(self) -> Address:
        """Where it leads, the scheme's port included."""
        parts = urlsplit(self)
        host = f"[{parts.hostname}]" if ":" in (parts.hostname or "") else parts.hostname
        # Not validated again: a URL allows more hosts than a listen address, such as international names.
        return str.__new__(Address, f"{host}:{parts.port or (443 if parts.scheme == 'https' else 80)}")


class IpAddress(str):
    """An IPv4 or IPv6 address in its shortest spelling."""

    __slots__ = ()

    def __new__(cls, text: str) -> IpAddress:
        """Raises ``ValueError``."""
        return super().__new__(cls, ip_address(text))


class IpNetwork(str):
    """An IPv4 or IPv6 network such as ``10.0.0.0/8``, or a single address."""

    __slots__ = ()

    def __new__(cls, text: str) -> IpNetwork:
        """Raises ``ValueError``."""
        return super().__new__(cls, ip_network(text))
