"""Accepts connections of a listening socket.

``loop.create_server`` is not used: on CPython 3.11, a connection that is accepted while the server closes leaves its
socket open.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable

_log = logging.getLogger("artemis.consensus.links.acceptor")

_ACCEPT_BATCH_SIZE = 16
_RETRY_S = 1.0


class Acceptor:
    """Accepts connections and attaches a protocol to each.

    ``new_protocol`` creates a protocol for a peer address. ``failed`` is called for a protocol that never got its
    connection, and so gets no other callback. ``wrap`` adds TLS around a protocol.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        listener: socket.socket,
        new_protocol: Callable[[str], asyncio.BaseProtocol],
        failed: Callable[[asyncio.BaseProtocol], None],
        wrap: Callable[[asyncio.BaseProtocol], asyncio.BaseProtocol] = lambda protocol: protocol,
    ) -> None:
        self._loop = loop
        self._listener = listener
        self._new_protocol = new_protocol
        self._failed = failed
        self._wrap = wrap
        self._retry: asyncio.TimerHandle | None = None
        self._attaching: set[asyncio.Task[object]] = set()

    def listen(self, backlog: int) -> None:
        """Start to accept connections."""
        self._listener.setblocking(False)
        self._listener.listen(backlog)
        self._watch()

    def _watch(self) -> None:
        self._retry = None
        self._loop.add_reader(self._listener, self._accept)

    def _accept(self) -> None:
        for _ in range(_ACCEPT_BATCH_SIZE):
            try:
                connection, address = self._listener.accept()
            except (BlockingIOError, InterruptedError, ConnectionAbortedError):
                return
            except OSError as exc:
                # Out of file descriptors or memory. The connection stays in the backlog, so the socket stays readable,
                # and the loop would spin.
                _log.warning("cannot accept peer connections, next attempt in %s s: %s", _RETRY_S, exc)
                self._loop.remove_reader(self._listener)
                self._retry = self._loop.call_later(_RETRY_S, self._watch)
                return
            self._attach(self._new_protocol(f"{address[0]}:{address[1]}"), connection)

    def _attach(self, protocol: asyncio.BaseProtocol, connection: socket.socket) -> None:
        connection.setblocking(False)
        task: asyncio.Task[object] = self._loop.create_task(
            self._loop.connect_accepted_socket(lambda: self._wrap(protocol), connection)
        )

        def attached(done: asyncio.Task[object]) -> None:
            self._attaching.discard(done)
            if done.cancelled() or done.exception() is not None:
                connection.close()
                self._failed(protocol)

        self._attaching.add(task)
        task.add_done_callback(attached)

    def close(self) -> None:
        """Stop accepting. Connections that were just accepted still reach their protocols."""
        if self._retry is not None:
            self._retry.cancel()
        self._loop.remove_reader(self._listener)
        self._listener.close()

    async def wait_closed(self) -> None:
        """Wait until all accepted sockets have reached their protocols."""
        await asyncio.gather(*self._attaching, return_exceptions=True)
