"""Cuts slow HTTP clients: those that stop in the middle of a request, or do not read an answer.

uvicorn waits for ever for the rest of a request. A client whose machine vanished sends no end; ``connections_max`` such
clients would block a node. So a request must arrive within one to two times ``RECEIVE_SECONDS``, however steadily its
bytes trickle. The same holds for the first request of a new connection. All connections are checked at intervals, which
costs requests nothing.

An unread answer keeps its bytes in memory, and a transport that is told to close waits until they are written. It is
cut when the client has read nothing for as long.

Slow WebSockets are cut in ``api/http/sockets.py``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable

from uvicorn.protocols.http.httptools_impl import RequestResponseCycle

from artemis.api.server.http_protocol import HttpProtocol

RECEIVE_SECONDS = 30.0


class SlowClientMonitor:
    """Checks the HTTP connections of a server. ``connections`` returns the open ones."""

    def __init__(self, connections: Callable[[], Iterable[object]]) -> None:
        self._connections = connections
        self._waiting: dict[HttpProtocol, RequestResponseCycle | None] = {}
        """Connections that waited for bytes at the last check, and their latest request."""
        self._unread: dict[HttpProtocol, int] = {}
        """Connections with unwritten bytes at the last check, and their number."""
        self._timer: asyncio.TimerHandle | None = None

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Check the connections every ``RECEIVE_SECONDS``."""
        self._timer = loop.call_later(RECEIVE_SECONDS, self._look, loop)

    def stop(self) -> None:
        """Stop checking."""
        if self._timer is not None:
            self._timer.cancel()

    def _look(self, loop: asyncio.AbstractEventLoop) -> None:
        before, self._waiting = self._waiting, {}
        unread_before, self._unread = self._unread, {}
        for connection in list(self._connections()):
            if not isinstance(connection, HttpProtocol):
                continue
            unread = connection.transport.get_write_buffer_size()
            if unread and unread_before.get(connection) == unread:
                connection.transport.abort()
                continue
            if unread:
                self._unread[connection] = unread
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
    if connection.is_answering:
        return False
    if cycle.response_complete:
        # Between two requests the keep-alive timeout applies, until the next head begins.
        return not connection.idle
    return cycle.more_body
