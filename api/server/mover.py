"""Asks clients to move to another member, in ways that are safe for a client which ignores the request.

An HTTP connection is closed after its next response, which names the other member in ``x-artemis-move-to``. A streamed
watch ends with a line that names it. A watch over a WebSocket is closed with 1013, after which clients resume at
another node. The WebSockets of Java and Rust clients stay open: a Java client would reconnect to this node, and a Rust
client would not reconnect at all.

``jobs/rebalancing.py`` decides how many connections move, and where to.
"""

from __future__ import annotations

import time
from asyncio import Transport
from collections.abc import Callable
from typing import Protocol, cast

from artemis.api.load.limits import MoveRequest, ResourceLimit


class Movable(Protocol):
    """The protocol of a client connection."""

    def ask_to_move(self, url: str | None) -> bool:
        """Ask the client to use the member at ``url``; None cancels the request.

        Returns False if this client cannot be asked.
        """


class ConnectionMover:
    """Selects the connections of one process that are asked to move, the oldest first."""

    def __init__(self, connections: ResourceLimit, clock: Callable[[], float] = time.monotonic) -> None:
        """``connections`` counts the client connections of all processes of the node."""
        self._connections = connections
        self._clock = clock
        self._opened_at: dict[Transport, float] = {}
        self._asked: set[Transport] = set()
        self._owed = 0.0
        """The fractional remainder of this process's share of connections to move, carried over to the next request."""
        self._moved = 0

    def add(self, transport: Transport) -> None:
        self._opened_at[transport] = self._clock()

    def remove(self, transport: Transport) -> None:
        self._opened_at.pop(transport, None)
        if transport in self._asked:
            self._asked.remove(transport)
            self._moved += 1

    def move(self, request: MoveRequest | None) -> tuple[int, int]:
        """Carry out this process's part of ``request``. None withdraws the requests that have had no effect yet.

        Returns how many asked connections are still open, and how many have closed since the last call.
        """
        if request is None:
            self._asked = {each for each in self._asked if not _ask(each, None)}
        else:
            self._ask_oldest(request)
        moved, self._moved = self._moved, 0
        return len(self._asked), moved

    def _ask_oldest(self, request: MoveRequest) -> None:
        self._owed += request.connections * len(self._opened_at) / max(1, self._connections.used)
        opened_before = self._clock() - request.older_than_s
        for transport, opened_at in self._opened_at.items():
            if self._owed < 1 or opened_at >= opened_before:
                break
            if transport not in self._asked and _ask(transport, request.url):
                self._asked.add(transport)
                self._owed -= 1
        self._owed %= 1


def _ask(transport: Transport, url: str | None) -> bool:
    return not transport.is_closing() and cast(Movable, transport.get_protocol()).ask_to_move(url)
