"""What a node and its DNS process tell each other over their socket.

The DNS process sends ``QueryBatch``. The node answers each lookup in order with a ``NameResult``, or with None if the
``version`` that the other side has is still right.
"""

from __future__ import annotations

from typing import Literal

import msgspec


class DnsServerSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of the DNS process. Its file descriptors are those of the node."""

    node_fd: int
    udp_fd: int
    tcp_fd: int
    domain: str
    region: str
    ttl_s: int
    allowed: tuple[str, ...]
    """Networks whose questions are answered, besides this machine."""
    udp_limit: int | None
    """Answers over UDP to one client in ten seconds. None: no limit."""
    client_percent: int
    exempt: tuple[str, ...]


class NameQuery(msgspec.Struct, frozen=True, array_like=True):
    """A name under the zone, in lower case and without the zone."""

    name: str
    with_text: bool
    version: int
    """Of what the DNS process has; 0 for nothing."""


class QueryBatch(msgspec.Struct, frozen=True, array_like=True):
    """Names, which may be none, and the counters of the DNS process since its start."""

    lookups: list[NameQuery] = []
    answers: dict[str, int] = {}
    """By response code."""
    ignored: dict[str, int] = {}
    """Questions without a real answer, by reason."""
    connections: int = 0
    cache_bytes: int = 0


class Host(msgspec.Struct, frozen=True, array_like=True, gc=False):
    address: bytes
    """IPv4 or IPv6, in network order. Empty for a host name."""
    name: str = ""
    port: int = 0
    weight: int = 0
    text: bytes = b""
    """Its metadata as a text record has it: strings, each with its length before it."""


class NameResult(msgspec.Struct, frozen=True, array_like=True):
    """What the node knows of a name. ``unable``: it cannot tell now."""

    state: Literal["present", "missing", "unable"]
    revision: int = 0
    version: int = 0
    fresh_ms: int = 200
    """How long this may be used without asking again."""
    hosts: msgspec.Raw = msgspec.Raw(b"\x90")
    """An encoded list of ``Host``."""
