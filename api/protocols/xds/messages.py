"""The messages between a node and its xDS process, and the names that both understand."""

from __future__ import annotations

from typing import Literal

import msgspec

from artemis.access.actor import Actor
from artemis.access.scopes import ServiceScope
from artemis.api.protocols.common.watchers import Listener

ALL_SERVICES = "*"
"""The name under which Envoy subscribes to the list of all services."""
NAME_BYTES_MAX = 255
NAME_RULE = f"must have 1 to {NAME_BYTES_MAX} bytes, and neither be * nor begin with xdstp:"
NAMES_MAX = 10_000
"""Maximum number of resource names in one xDS request."""
TICK_S = 0.5
"""Interval of ``NodeState`` and ``Report``, which are also the heartbeats of the two processes."""
TOKEN_KEY = "artemis.token"
SERVICE_CONFIG_KEY = "artemis.service_config"
"""Keys in the node metadata of a bootstrap file, which a client sends with the first request of each stream."""

Alternative = Literal["ready", "none", "unknown"]
"""Whether another member could serve the clients of a node: one is ready, none is, or some do not respond."""
StatusName = Literal["UNAUTHENTICATED", "PERMISSION_DENIED", "UNAVAILABLE", "INVALID_ARGUMENT", "RESOURCE_EXHAUSTED"]
"""The gRPC status codes with which a stream is closed."""


def is_resource_name(name: str) -> bool:
    """Whether a name follows ``NAME_RULE``. Clients parse names that begin with ``xdstp:`` as URLs."""
    return 0 < len(name.encode()) <= NAME_BYTES_MAX and name != ALL_SERVICES and not name.startswith("xdstp:")


class Port(msgspec.Struct, frozen=True):
    """An address on which the xDS process listens."""

    setting: str
    """``xds_listen``, ``xds_tls_listen`` or ``xds_plain_listen``, which determines how the port is secured."""
    address: str
    """An IP address and a port."""


class XdsServerSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The command-line argument of the xDS process."""

    node_fd: int
    ports: tuple[Port, ...]
    client_percent: int
    exempt: tuple[str, ...]


class Target(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An instance that gets traffic."""

    host: str
    port: int
    weight: int
    region: str
    zone: str
    weight_class: str
    """A label shared by targets of equal weight. Unlike the weight, it stays the same when other instances change."""


# From the node


class NodeState(msgspec.Struct, frozen=True, tag=True):
    """The node's readiness, and the age of its state."""

    is_ready: bool
    is_current: bool
    """False if the node may have missed changes, as without a quorum."""
    revision: int
    alternative: Alternative = "unknown"
    """Whether another member could serve this node's clients. Meaningful only while ``is_current`` is False."""


class TlsSettings(msgspec.Struct, frozen=True, tag=True):
    """The contents of the node's TLS files. It precedes the first ``NodeState``, and is sent again after a change."""

    certificate: bytes
    key: bytes
    client_cas: bytes | None
    """If set, each client must present a certificate from one of these CAs."""
    revocation_lists: bytes


class Update(msgspec.Struct, frozen=True, tag=True):
    """The current content of a watched name."""

    name: str
    revision: int
    content: list[bytes]
    """For each priority, one ``Target`` per line, in JSON. For ``ALL_SERVICES``, the ids of the services."""
    service_id: str = ""
    """The service that the name stands for now."""


class Admit(msgspec.Struct, frozen=True, tag=True):
    """Authorizes a stream. The node sends this message again when ``scope`` changes."""

    stream_id: int
    scope: ServiceScope | None = None
    """The services that the stream may read; None for all."""
    actor: Actor | None = None


class Deny(msgspec.Struct, frozen=True, tag=True):
    """The stream lacks the permission, or has lost it."""

    stream_id: int
    status: StatusName
    message: str
    is_routine: bool = False
    """The client only has to reconnect with its next JWT, so this is not reported as a problem."""


class ListStreams(msgspec.Struct, frozen=True, tag=True):
    """Requests a ``StreamList``."""

    request_id: int
    service_id: str
    """Canonical, or empty for all streams."""


# From the xDS process


class Opened(msgspec.Struct, frozen=True, tag=True):
    """A new stream with its credentials. The node responds with ``Admit`` or ``Deny``."""

    stream_id: int
    address: str
    headers: list[tuple[bytes, bytes]]
    certificate_names: list[str]


class Closed(msgspec.Struct, frozen=True, tag=True):
    """A stream has ended."""

    stream_id: int


class Watch(msgspec.Struct, frozen=True, tag=True):
    """A canonical name has its first subscriber. The node sends an ``Update`` now and after each change."""

    name: str


class Unwatch(msgspec.Struct, frozen=True, tag=True):
    """A canonical name has lost its last subscriber."""

    name: str


class StreamList(msgspec.Struct, frozen=True, tag=True):
    """The response to ``ListStreams``."""

    request_id: int
    count: int
    rows: list[Listener]


class Report(msgspec.Struct, tag=True):
    """The state of the xDS process, and its counters since it started."""

    is_listening: bool = False
    streams: int = 0
    responses: int = 0
    rejections: int = 0
    """Responses that a client has rejected (NACKs)."""
    last_rejection: str = ""
    refused: dict[str, int] = {}
    """Streams that were refused or closed, by status code."""
    problems: list[str] = []
    """What has recently gone wrong for clients: the latest case of each kind."""
    dropped_log_lines: int = 0


FromNode = NodeState | TlsSettings | Update | Admit | Deny | ListStreams
ToNode = Opened | Closed | Watch | Unwatch | StreamList | Report
