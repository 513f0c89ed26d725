"""The messages between a node and its DNS process.

The DNS process sends a ``QueryBatch``. The node responds to each query, in order, with a ``NameResult``, or with None
if the version that the DNS process has cached is still current.
"""

from __future__ import annotations

from typing import Literal

import msgspec

SRV_WEIGHT_MAX = 65_535
HOSTS_BYTES_MAX = 65_535
"""Maximum size of a DNS message, and so of the hosts of one name."""


class DnsServerSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The command-line argument of the DNS process. The file descriptors are inherited from the node."""

    node_fd: int
    udp_fd: int
    tcp_fd: int
    domain: str
    region: str
    ttl_s: int
    resolve_hosts: bool
    allowed: tuple[str, ...]
    """Networks that may query, in addition to loopback."""
    udp_limit: int | None
    """UDP responses per client in ten seconds, or None for no limit."""
    client_percent: int
    exempt: tuple[str, ...]


class NameQuery(msgspec.Struct, frozen=True, array_like=True):
    """A request to resolve ``name``, which is in lower case and relative to the zone."""

    name: str
    with_text: bool
    version: int
    """The version of the cached result, or 0 if there is none."""


class QueryBatch(msgspec.Struct, frozen=True, array_like=True):
    """Zero or more queries, and the counters of the DNS process since it started."""

    lookups: list[NameQuery] = []
    answers: dict[str, int] = {}
    """Responses by response code."""
    ignored: dict[str, int] = {}
    """Queries that were dropped, refused or redirected to TCP, by reason."""
    connections: int = 0
    cache_bytes: int = 0
    dropped_log_lines: int = 0
    warnings: list[str] = []
    """New lines for the node's log."""


class Host(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An instance, member or node that a name resolves to. Without a port, it has no SRV record."""

    address: bytes
    """A packed IPv4 or IPv6 address. Empty if the host has only a name."""
    name: str = ""
    """With a final dot if it was registered with one."""
    port: int = 0
    weight: int = 0
    text: bytes = b""
    """The metadata as TXT record data: length-prefixed strings."""


class NameResult(msgspec.Struct, frozen=True, array_like=True):
    """The node's result for one name. The state ``unable`` means that the node is not ready."""

    state: Literal["present", "missing", "unable"]
    revision: int = 0
    version: int = 0
    fresh_ms: int = 200
    """How long the DNS process may cache this result."""
    hosts: msgspec.Raw = msgspec.Raw(b"\x90")
    """An encoded list of ``Host``."""
    is_volatile: bool = False
    """Whether the result identifies a service's elected primary, in which case resolvers must not cache it."""


_hosts_decoder = msgspec.msgpack.Decoder(list[Host])


def encode_hosts(hosts: list[Host]) -> msgspec.Raw:
    return msgspec.Raw(msgspec.msgpack.encode(hosts))


def decode_hosts(encoded: msgspec.Raw) -> list[Host]:
    return _hosts_decoder.decode(encoded)
