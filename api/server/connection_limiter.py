"""Limits the number of connections, and the memory that is buffered for them.

Whether a connection is served is decided when it opens and never changes. So new connections never displace a client
that has sent a request.

*Silent connections are evicted.* At the limit, a new connection replaces the oldest one that has sent no request, so
connections that only wait lock nobody out.

*Refusals.* If there is no silent connection, the new one is refused: its request gets HTTP 503 with the name of the
setting. Up to ``REFUSED_MAX`` refused connections stay open to receive that response. Beyond that number the oldest is
aborted, so that a health probe can always connect.

*Memory.* Unread responses, those that are being built, and unparsed requests count towards ``held_bytes_max``. At that
limit the oldest unread response is dropped. If that is not enough, a large read gets 503, and a client that pipelines
further requests is disconnected. A large body counts once for all its readers (``response_memory.py``).
"""

from __future__ import annotations

from asyncio import Transport
from collections.abc import Collection, Sequence
from http import HTTPStatus
from typing import Final, NamedTuple

from starlette.responses import PlainTextResponse

from artemis.api.config.machine import RESERVED_FILES
from artemis.api.load.limits import LimitReached, ResourceLimit, ResourceLimits
from artemis.api.load.queue import Client
from artemis.api.server.mover import ConnectionMover
from artemis.api.server.response_memory import BodyId, SharedBodies
from artemis.api.server.statuses import status_at

REFUSED_MAX: Final = 100
"""Maximum number of refused connections kept open.

More would use up the file descriptors that the journal and the connections between members need.
"""
ALWAYS_SERVED: Final = frozenset(("/livez", "/health", "/readyz", "/metrics", "/artemis/api/status/node.json"))
"""Health and metrics paths, served even on a refused connection.

Clients use ``node.json`` as their health probe.
"""

RETRY_AFTER: Final = "1"
"""Seconds after which a client that was refused for a lack of capacity should try this node again."""

Peer = tuple[str, int] | None
"""Address and port of the other end of a connection."""


def refusal_response(reason: str, path: str) -> PlainTextResponse:
    """The response to every request on a refused connection."""
    headers = {"connection": "close", "retry-after": RETRY_AFTER, "x-artemis-outcome": "not-applied"}
    return PlainTextResponse(reason, status_at(path, HTTPStatus.SERVICE_UNAVAILABLE), headers)


def shed_response(path: str, reason: str) -> bytes:
    """The response to a request that is shed without being parsed."""
    status = HTTPStatus(status_at(path, HTTPStatus.SERVICE_UNAVAILABLE))
    text = reason.encode()
    return (
        b"HTTP/1.1 %d %b\r\ncontent-type: text/plain; charset=utf-8\r\ncontent-length: %d\r\n"
        b"retry-after: %b\r\nconnection: close\r\nx-artemis-outcome: not-applied\r\n\r\n%b"
    ) % (status, status.phrase.encode(), len(text), RETRY_AFTER.encode(), text)


class Allocation(NamedTuple):
    """What one connection has acquired of a resource limit."""

    client: Client
    amount: int


def _size_of(bodies: Collection[BodyId]) -> int:
    return sum([body.size for body in bodies])


class ConnectionLimiter:
    """Tracks the HTTP and WebSocket connections of one server."""

    def __init__(self, resources: ResourceLimits, connections_max: int) -> None:
        import resource  # not at the top, because artemis.client.testing imports this module on Windows too

        self._resources = resources
        self.memory = resources.memory
        self._connections = resources.add("connections_max", connections_max)
        files = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        self._process_max = connections_max if files == resource.RLIM_INFINITY else files - RESERVED_FILES
        """Most connections for which this process has file descriptors. In a worker process, this may be less than
        ``connections_max``, which applies to the whole node."""
        self._mover = resources.mover = ConnectionMover(self._connections)
        self._served: dict[Transport, Allocation] = {}
        self._buffered: dict[Transport, Allocation] = {}
        """Bytes that were received and not yet processed."""
        self._reserved: dict[Transport, Allocation] = {}
        """Bytes of responses that are being built or streamed."""
        # The remaining dictionaries are eviction queues: the oldest connection is first.
        self._silent: dict[Transport, Allocation] = {}
        """Served connections that have sent no request."""
        self._unread: dict[Transport, Allocation] = {}
        """Bytes that the client has not read, apart from large bodies."""
        self._bodies = SharedBodies(self.memory)
        self._bodies_of: dict[Transport, Sequence[BodyId]] = {}
        """The large bodies of the connections in ``_unread``."""
        self._refused: dict[Transport, None] = {}
        self.waiting = 0
        """Number of accepted connections that have not been passed to ``add`` yet. Each ``Acceptor`` updates it."""

    @property
    def free_connections(self) -> int:
        """How many more connections fit into ``connections_max``, once the waiting ones are admitted."""
        return self._connections.capacity - self._connections.used - self.waiting

    @property
    def free_files(self) -> int:
        """How many more connections this process has file descriptors for, once the waiting ones are admitted."""
        return self._process_max - len(self._served) - self.waiting

    def add(self, transport: Transport, peer: Peer) -> str | None:
        """Admit a new connection. Returns the reason if it is refused."""
        allocation = Allocation(self._resources.client_at(peer), 1)
        reason = self._acquire(self._connections, allocation, self._silent)
        if reason is None:
            self._served[transport] = self._silent[transport] = allocation
            self._mover.add(transport)
            return None
        self._refused[transport] = None
        if len(self._refused) > REFUSED_MAX:
            self._abort(next(iter(self._refused)))
        return reason

    def mark_active(self, transport: Transport) -> None:
        """Protect a connection from eviction, because its first request has arrived."""
        self._silent.pop(transport, None)

    def set_buffered(self, transport: Transport, peer: Peer, size: int) -> bool:
        """Record that ``size`` received bytes wait to be processed. Returns False if there is no memory for them."""
        before = self._buffered.pop(transport, None)
        if before is not None:
            self.memory.release(*before)
        if size:
            allocation = Allocation(self._resources.client_at(peer), size)
            if self._acquire(self.memory, allocation, {}) is not None:
                return False
            self._buffered[transport] = allocation
        return True

    def reserve(self, transport: Transport, peer: Peer, size: int) -> None:
        """Record that the response in progress holds ``size`` bytes. Raises ``LimitReached``."""
        before = self._reserved.pop(transport, None)
        if before is not None:
            self.memory.release(*before)
        if not size or transport.is_closing():
            return
        # Cap the reservation plus the unread bytes at the client's limit, so that a single larger response can be sent.
        unread = self._unread.get(transport)
        unread_bytes = (0 if unread is None else unread.amount) + _size_of(self._bodies_of.get(transport, ()))
        size = min(size, max(0, self.memory.client_capacity - unread_bytes))
        allocation = Allocation(self._resources.client_at(peer), size)
        if (reason := self._acquire(self.memory, allocation, self._unread)) is not None:
            raise LimitReached(reason, by_client=False)
        self._reserved[transport] = allocation

    def stalled(
        self, transport: Transport, peer: Peer, response_bytes: int = 0, bodies: Collection[BodyId] = ()
    ) -> None:
        """Record that a client reads too slowly.

        ``bodies``: the large pieces of its responses that are still in memory. ``response_bytes``: the rest of them.
        """
        self.caught_up(transport)
        client = self._resources.client_at(peer)
        # Capped, so that a client may still receive a single response that is larger than its limit.
        reserved = self._reserved.get(transport)
        room = self.memory.client_capacity - (0 if reserved is None else reserved.amount)
        size = min(max(transport.get_write_buffer_size() - _size_of(bodies), response_bytes), room)
        # Join first: making room may drop the other readers of a body, which this connection keeps in memory anyway.
        joined = self._bodies_of[transport] = [body for body in bodies if body in self._bodies]
        for body in joined:
            self._bodies.join(body, transport, client)
        room = max(0, room - size - _size_of(joined))
        new: dict[BodyId, int] = {}
        for body in dict.fromkeys(bodies):
            if body not in self._bodies:
                new[body] = min(body.size, room)
                room -= new[body]

        total = Allocation(client, size + sum(new.values()))
        if self._acquire(self.memory, total, self._unread) is not None:
            self._abort(transport)
        elif transport not in self._bodies_of:  # it was dropped meanwhile, as the last reader of a body
            self.memory.release(*total)
        else:
            self._unread[transport] = Allocation(client, size)
            for body, amount in new.items():
                self._bodies.add(body, amount)
                self._bodies.join(body, transport, client)
            self._bodies_of[transport] = [*joined, *new]

    def caught_up(self, transport: Transport) -> None:
        """Record that a client has read everything."""
        allocation = self._unread.pop(transport, None)
        if allocation is not None:
            self.memory.release(*allocation)
        for body in self._bodies_of.pop(transport, ()):
            for reader in self._bodies.leave(body, transport):
                self._abort(reader)

    def remove(self, transport: Transport) -> None:
        """Release everything that a closed connection holds. Idempotent."""
        self._refused.pop(transport, None)
        self._silent.pop(transport, None)
        self.set_buffered(transport, None, 0)
        self.reserve(transport, None, 0)
        self.caught_up(transport)
        allocation = self._served.pop(transport, None)
        if allocation is not None:
            self._connections.release(*allocation)
            self._mover.remove(transport)

    def _acquire(self, limit: ResourceLimit, wanted: Allocation, evictable: dict[Transport, Allocation]) -> str | None:
        """Acquire ``wanted``, evicting the oldest connections as needed. Returns the reason if that is not enough.

        A client that is at its own limit evicts only its own connections.
        """
        while True:
            try:
                limit.acquire(*wanted)
            except LimitReached as reached:
                for transport, allocation in evictable.items():
                    if not reached.by_client or self._counts_towards(wanted.client, transport, allocation):
                        self._abort(transport)
                        break
                else:
                    return reached.message
            else:
                return None

    def _counts_towards(self, client: Client, transport: Transport, allocation: Allocation) -> bool:
        """Whether a connection belongs to ``client``, and keeps something that counts towards its share."""
        if allocation.client != client:
            return False
        bodies = self._bodies_of.get(transport, ())
        return allocation.amount > 0 or any(self._bodies.is_paid_by(body, client) for body in bodies)

    def _abort(self, transport: Transport) -> None:
        self.remove(transport)
        transport.abort()
