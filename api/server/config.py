"""The objects that all connections of a server share, and what the server needs from its application."""

from __future__ import annotations

from functools import cached_property
from typing import Protocol, runtime_checkable

import uvicorn

from artemis.api.load.limits import ResourceLimits
from artemis.api.load.queue import Accounts, Kind
from artemis.api.server.connection_limiter import ALWAYS_SERVED, ConnectionLimiter, Peer
from artemis.api.server.header_cache import ParsedHeaderCache
from artemis.api.server.plans import SHARED_BYTES_MAX, PlanTable
from artemis.api.server.request_age import RequestAgeTracker


@runtime_checkable
class NodeApplication(Protocol):
    """Hooks of a node's application. The server also runs plain ASGI applications that lack them."""

    resources: ResourceLimits

    def has_socket(self, path: str) -> bool:
        """Whether a WebSocket is served at ``path``, which is given as it was sent."""

    def kind_of(self, method: str, path: str) -> Kind:
        """The work queue's scheduling class for a request, or for the WebSocket that the request opens."""

    def drain(self) -> None:
        """Complete requests that wait for an event, because the server is about to close."""


class ServerConfig(uvicorn.Config):
    """uvicorn's configuration, which is the only object it passes to every connection, with our shared objects."""

    node_app: NodeApplication | None
    """The application if it is a ``NodeApplication``, else None. Stored because ``isinstance`` is slow."""
    age_tracker: RequestAgeTracker
    limiter: ConnectionLimiter
    resources: ResourceLimits
    header_cache: ParsedHeaderCache

    @cached_property
    def shared_plans(self) -> PlanTable:
        return PlanTable(SHARED_BYTES_MAX)

    @cached_property
    def seen_reads(self) -> set[int]:
        return set()

    def accounts_at(self, peer: Peer) -> Accounts:
        """The work queue's accounts, one per scheduling class, to which the work for the client ``peer`` is charged."""
        return self.resources.queue.accounts(self.resources.client_at(peer))

    def kind_of(self, method: str, path: str) -> Kind:
        """The work queue's scheduling class for a request, or for the WebSocket that the request opens."""
        if path in ALWAYS_SERVED:
            return "probe"
        return "request" if self.node_app is None else self.node_app.kind_of(method, path)

    def kind_of_unparsed(self, data: bytes) -> Kind:
        """The scheduling class of the request that begins with ``data``."""
        method, _, rest = data[:1024].decode("latin-1").partition(" ")
        return self.kind_of(method, rest.partition(" ")[0].partition("?")[0])
