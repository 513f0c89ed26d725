"""Which connections are served, and which are cut when there are too many or too much waits in them.

Whether a connection is served is decided when it opens, and holds until it closes. So clients that are connected keep
their place, among them the members and the probes of a platform.

*Silent connections give way.* At a limit, a new connection takes the place of the oldest one that has sent no request.
So connections that only wait keep nobody out.

*Refusals.* Without such a connection, the new one is refused: its request gets HTTP 503 with the limit and its setting.
``REFUSED_MAX`` refused connections stay open to hear this. Then the oldest of them is cut, so a probe always gets in.

*Unread answers* and requests that wait take memory. At its limit, the oldest unread answer is given up, and a client
that sends ahead is cut.
"""

from __future__ import annotations

from asyncio import Transport
from http import HTTPStatus
from typing import Final, NamedTuple

from uvicorn._types import ASGIReceiveCallable, ASGISendCallable, Scope

from artemis.api.server.limits import Budget, Budgets, Client, LimitReached

REFUSED_MAX: Final = 100
"""More would use up the files that the journal and the links need."""
ALWAYS_SERVED: Final = frozenset(("/livez", "/health", "/readyz", "/metrics", "/artemis/api/status/node.json"))
"""Probes. The last one is asked by clients, and by members of version 0.1.0."""

Peer = tuple[str, int] | None
"""Address and port of the other end."""


async def refuse(reason: str, _scope: Scope, _receive: ASGIReceiveCallable, send: ASGISendCallable) -> None:
    """The application of refused connections: HTTP 503, nothing applied."""
    body = reason.encode()
    headers = [
        (b"content-type", b"text/plain; charset=utf-8"),
        (b"content-length", b"%d" % len(body)),
        (b"connection", b"close"),
        (b"x-artemis-outcome", b"not-applied"),
    ]
    await send({"type": "http.response.start", "status": HTTPStatus.SERVICE_UNAVAILABLE, "headers": headers})
    await send({"type": "http.response.body", "body": body})


class Taken(NamedTuple):
    """What a connection has of a budget."""

    client: Client
    amount: int


class ConnectionLimiter:
    """The connections of one server, HTTP and WebSocket."""

    def __init__(self, budgets: Budgets, connections_max: int) -> None:
        self._budgets = budgets
        self.memory = budgets.memory
        self._connections = budgets.budget("connections_max", connections_max)
        self._served: dict[Transport, Taken] = {}
        self._waiting: dict[Transport, Taken] = {}
        """Bytes that were read and not used yet."""
        # In these, the oldest connection is first.
        self._silent: dict[Transport, Taken] = {}
        """Those of ``_served`` that have sent no request."""
        self._unread: dict[Transport, Taken] = {}
        """Bytes that the client has not read."""
        self._refused: dict[Transport, str] = {}
        """The reason for each."""

    def add(self, transport: Transport, peer: Peer) -> None:
        """A connection was opened."""
        taken = Taken(self._budgets.client_at(peer), 1)
        reached = self._take(self._connections, taken, self._silent)
        if reached is None:
            self._served[transport] = self._silent[transport] = taken
            return
        self._refused[transport] = str(reached)
        if len(self._refused) > REFUSED_MAX:
            self._cut(next(iter(self._refused)))

    def mark_active(self, transport: Transport) -> None:
        """The first request has begun."""
        self._silent.pop(transport, None)

    def refusal(self, transport: Transport) -> str | None:
        """The reason not to serve the requests of a connection."""
        return self._refused.get(transport)

    def set_buffered(self, transport: Transport, peer: Peer, size: int) -> bool:
        """``size`` bytes of the client wait for their turn, or for the rest of a message. False: there is no memory."""
        before = self._waiting.pop(transport, None)
        if before is not None:
            self.memory.give(*before)
        if size:
            taken = Taken(self._budgets.client_at(peer), size)
            if self._take(self.memory, taken, {}) is not None:
                return False
            self._waiting[transport] = taken
        return True

    def stalled(self, transport: Transport, peer: Peer, kept_bytes: int = 0) -> None:
        """The client does not read as fast as it gets bytes. ``kept_bytes``: its answers, all still in memory."""
        self.caught_up(transport)
        # A single answer may be larger than the limit, for a client that has no other.
        size = min(max(transport.get_write_buffer_size(), kept_bytes), self.memory.client_most)
        taken = Taken(self._budgets.client_at(peer), size)
        if self._take(self.memory, taken, self._unread) is None:
            self._unread[transport] = taken
        else:
            transport.abort()

    def caught_up(self, transport: Transport) -> None:
        """The client has read everything."""
        taken = self._unread.pop(transport, None)
        if taken is not None:
            self.memory.give(*taken)

    def remove(self, transport: Transport) -> None:
        """The connection is closed. May be called again."""
        self._refused.pop(transport, None)
        self._silent.pop(transport, None)
        for budget, held in (
            (self._connections, self._served),
            (self.memory, self._waiting),
            (self.memory, self._unread),
        ):
            taken = held.pop(transport, None)
            if taken is not None:
                budget.give(*taken)

    def _take(self, budget: Budget, taken: Taken, others: dict[Transport, Taken]) -> LimitReached | None:
        """Take something. At a limit, cut the oldest of ``others`` first: of the same client, if the limit is its."""
        while True:
            try:
                budget.take(*taken)
            except LimitReached as reached:
                for transport, of_other in others.items():
                    if of_other.client == taken.client or not reached.by_client:
                        self._cut(transport)
                        break
                else:
                    return reached
            else:
                return None

    def _cut(self, transport: Transport) -> None:
        self.remove(transport)
        transport.abort()
