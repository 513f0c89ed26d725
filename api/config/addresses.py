"""Address types for settings. Each is a string that is validated on construction."""

from __future__ import annotations

import re
from ipaddress import ip_address, ip_network
from urllib.parse import urlsplit

from artemis.common.text import url_host

RAFT_PORT_OFFSET = 1_000
"""In generated configurations, the Raft port is the HTTP port plus this."""
NAME = "[A-Za-z0-9][A-Za-z0-9._-]{0,63}"
"""Pattern for the names of members, clusters and tokens. No slash or leading dot, since it may name a directory."""
NAME_RULE = "1 to 64 letters, digits, '.', '_' or '-', beginning with a letter or digit"
DEFAULT_CLUSTER_NAME = "artemis"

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
        """The host, without the brackets of an IPv6 address."""
        return self.rpartition(":")[0].strip("[]")

    @property
    def port(self) -> int:
        return int(self.rpartition(":")[2])

    def with_port(self, port: int) -> Address:
        """Return this address with another port. Raises ``ValueError`` unless that is 1 to 65535."""
        return Address(f"{self.rpartition(':')[0]}:{port}")

    @property
    def is_loopback(self) -> bool:
        """Whether only this machine can connect. False for names other than localhost, which may resolve to
        anything."""
        try:
            return ip_address(self.host).is_loopback
        except ValueError:
            return self.host.lower() == "localhost"

    @property
    def is_unspecified(self) -> bool:
        """Whether this is the wildcard address, which can be listened on but not connected to."""
        try:
            return ip_address(self.host).is_unspecified
        except ValueError:
            return False


class Url(str):
    """A node's URL: http or https, a host, an optional port and path, and no trailing slash."""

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
        """The host and port, with the scheme's default port if there is none."""
        parts = urlsplit(self)
        host = url_host(parts.hostname or "")
        # Not validated again: a URL allows more hosts than a listen address, such as international names.
        return str.__new__(Address, f"{host}:{parts.port or (443 if parts.scheme == 'https' else 80)}")


class IpAddress(str):
    """An IPv4 or IPv6 address in canonical form."""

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
