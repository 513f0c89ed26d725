"""Disconnects HTTP clients that stop in the middle of a request, or do not read their response.

uvicorn waits forever for the rest of a request, and a client whose machine has vanished never closes its connection:
``connections_max`` such clients would block a node. So a request must arrive within one to two times
``RECEIVE_S``, however steadily its bytes trickle in. That includes the first request of a new connection. All
connections are checked periodically, so requests need no timer.

An unread response stays in memory, and a closing transport waits until it is written. Such a connection is aborted when
the client has read nothing for the same time.

``api/http/sockets.py`` disconnects slow WebSocket clients.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable

from uvicorn.protocols.http.httptools_impl import RequestResponseCycle

from artemis.api.server.http_protocol import HttpProtocol

RECEIVE_S = 30.0


class SlowClientMonitor:
    """Checks the HTTP connections of a server. ``connections`` returns the open ones."""

    def __init__(self, connections: Callable[[], Iterable[object]]) -> None:
        self._connections = connections
        self._waiting: dict[HttpProtocol, RequestResponseCycle | None] = {}
        """Connections that waited for bytes at the last check, and their latest request."""
        self._unread: dict[HttpProtocol, tuple[int, int]] = {}
        """For each connection that had unwritten bytes at the last check: the byte count, and ``flow.drains``."""
        self._timer: asyncio.TimerHandle | None = None

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Check the connections every ``RECEIVE_S``."""
        self._timer = loop.call_later(RECEIVE_S, self._check, loop)

    def stop(self) -> None:
        """Stop checking."""
        if self._timer is not None:
            self._timer.cancel()

    def _check(self, loop: asyncio.AbstractEventLoop) -> None:
        before, self._waiting = self._waiting, {}
        unread_before, self._unread = self._unread, {}
        for connection in list(self._connections()):
            if not isinstance(connection, HttpProtocol):
                continue
            unread = connection.transport.get_write_buffer_size()
            # The size alone does not show progress: a streamed response often refills the buffer to the same size.
            progress = unread, connection.flow.drains
            if unread and unread_before.get(connection) == progress:
                connection.transport.abort()
                continue
            if unread:
                self._unread[connection] = progress
            if not _waits_for_bytes(connection):
                continue
            if connection in before and before[connection] is connection.cycle:
                connection.transport.close()
            else:
                self._waiting[connection] = connection.cycle
        self.start(loop)


def _waits_for_bytes(connection: HttpProtocol) -> bool:
    cycle = connection.cycle
    if cycle is None:
        return True  # nothing yet, or a part of the first head
    if connection.is_responding:
        return False
    if cycle.response_complete:
        # Between two requests the keep-alive timeout applies, until the next head begins.
        return not connection.idle
    return cycle.more_body
