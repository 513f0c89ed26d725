"""A blocking httpx transport for connections to nodes, built on ``http.client``.

httpx's own transport acquires locks in Python code. If a signal handler raises there, a lock is never released, and the
cleanup of the same request deadlocks. ``http.client`` has no locks.

A forked child is disconnected from the parent's sockets at once. Under gevent, a greenlet that was reading one of them
survives the fork, and would take responses and stream lines away from the parent.
"""

from __future__ import annotations

import _socket
import http.client
import os
import select
import socket
import ssl
import threading
import time
import weakref
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import httpx

from artemis.client.connection.resolver import Resolver, split_timeout

KEEP_ALIVE_S = 50.0
"""How long an idle connection is reused: longer than the heartbeat interval of common TTLs, and shorter than the idle
timeouts of many load balancers (60 s) and of nodes (90 s)."""

_sockets = weakref.WeakSet[socket.socket]()
"""The connected sockets of all clients in this process."""


def _disconnect_inherited_sockets() -> None:
    """Replace each inherited socket with an unconnected one, using ``dup2``.

    Closing the descriptor instead would free its number for reuse while the socket object still refers to it.
    """
    for inherited in list(_sockets):
        with suppress(OSError):  # already closed
            unconnected = _socket.socket()  # not ``socket.socket``, which gevent cannot create during a fork
            try:
                os.dup2(unconnected.fileno(), inherited.fileno(), inheritable=False)
            finally:
                unconnected.close()
    _sockets.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_disconnect_inherited_sockets)


class _Connection(http.client.HTTPConnection):
    """One connection. ``http.client`` calls ``connect`` when it needs a socket."""

    def __init__(self, url: httpx.URL, tls: ssl.SSLContext | None, resolver: Resolver) -> None:
        super().__init__(url.host, url.port or (443 if tls else 80))
        self._tls = tls
        self._resolver = resolver
        self.idle_since = 0.0
        self._unsent: list[bytes] = []

    def send(self, data: Any) -> None:
        """Collect the parts of a request for ``flush``."""
        self._unsent.append(data)

    def flush(self) -> None:
        """Send the request in one write. Head and body in separate packets would wake the node twice."""
        data, self._unsent = b"".join(self._unsent), []
        self.sock.sendall(data)

    def connect(self) -> None:
        """Try the addresses of the host within ``timeout`` seconds. Raises ``OSError``."""
        self._unsent = []
        pid = os.getpid()
        deadline = time.monotonic() + (self.timeout or 0.0)
        addresses = self._resolver.addresses(self.host, (self.timeout or 0.0) / 2)
        for address, timeout_s, is_last in split_timeout(addresses, deadline):
            try:
                connected = socket.create_connection((address, self.port), timeout_s)
                break
            except OSError:
                if is_last:
                    raise
        try:
            if os.getpid() != pid:
                raise ConnectionAbortedError("the process has forked, and the connection belongs to the parent")
            connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if self._tls is None:
                _sockets.add(connected)
            else:
                connected = self._tls.wrap_socket(connected, server_hostname=self.host, do_handshake_on_connect=False)
                _sockets.add(connected)
                connected.do_handshake()
        except BaseException:
            connected.close()
            raise
        self.sock = connected

    def is_usable(self) -> bool:
        """Whether the connection can be reused. A readable idle socket was closed by the peer or has unexpected
        data."""
        if self.sock is None or self.idle_since < time.monotonic() - KEEP_ALIVE_S:
            return False
        if not hasattr(select, "poll"):
            return not select.select([self.sock], [], [], 0)[0]
        poll = select.poll()
        poll.register(self.sock, select.POLLIN)
        return not poll.poll(0)


class InterruptibleSockets:
    """The sockets on which threads are blocked in long polls, so that ``close`` can wake them."""

    def __init__(self) -> None:
        self._sockets: dict[socket.socket, threading.Thread] = {}
        self._ended = False
        self._ended_threads = weakref.WeakSet[threading.Thread]()

    def add(self, connected: socket.socket) -> None:
        """Track a socket of this thread. Raises ``OSError`` if the thread has been interrupted."""
        thread = threading.current_thread()
        self._sockets[connected] = thread
        if self._ended or thread in self._ended_threads:
            raise ConnectionAbortedError("the client is closed")

    def discard(self, connected: socket.socket) -> None:
        self._sockets.pop(connected, None)

    def interrupt_all(self) -> None:
        """Shut down all tracked sockets, and reject new ones."""
        self._ended = True
        for connected in self._sockets.copy():
            _shut_down(connected)

    def interrupt_thread(self, thread: threading.Thread) -> None:
        """Shut down the tracked socket of one thread, and reject its new ones."""
        self._ended_threads.add(thread)
        for connected, owner in self._sockets.copy().items():
            if owner is thread:
                _shut_down(connected)


def _shut_down(connected: socket.socket) -> None:
    with suppress(OSError):  # already closed
        connected.shutdown(socket.SHUT_RDWR)


class _ResponseStream(httpx.SyncByteStream):
    def __init__(self, connection: _Connection, response: http.client.HTTPResponse) -> None:
        self._connection = connection
        self._response = response
        self._is_complete = False

    def __iter__(self) -> Iterator[bytes]:
        with _translate_errors(self._connection):
            while chunk := self._response.read1(65536):
                yield chunk
            if self._response.length:
                raise http.client.IncompleteRead(b"", self._response.length)
        self._response.close()
        self._is_complete = True

    def close(self) -> None:
        """Keep the connection for reuse if the whole body was read."""
        if self._is_complete:
            self._connection.idle_since = time.monotonic()
        else:
            self._response.close()  # after "Connection: close", the response owns the socket
            self._connection.close()


class SyncTransport(httpx.BaseTransport):
    """Keeps one connection to each node. Serves one request at a time."""

    def __init__(self, tls: ssl.SSLContext, resolver: Resolver, interruptible: InterruptibleSockets) -> None:
        self._tls = tls
        self._resolver = resolver
        self._interruptible = interruptible
        self._connections: dict[tuple[str, str, int | None], _Connection] = {}

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        """Send ``request`` and read the response headers. Raises httpx exceptions."""
        url, timeouts = request.url, request.extensions["timeout"]
        origin = (url.scheme, url.host, url.port)
        connection = self._connections.get(origin)
        if connection is None:
            connection = _Connection(url, self._tls if url.scheme == "https" else None, self._resolver)
            self._connections[origin] = connection
        if not connection.is_usable():
            connection.close()
            connection.timeout = timeouts["connect"]
            try:
                connection.connect()
            except TimeoutError as exc:
                raise httpx.ConnectTimeout(str(exc)) from exc
            except OSError as exc:
                raise httpx.ConnectError(str(exc)) from exc
        with _translate_errors(connection):
            sock = connection.sock
            sock.settimeout(timeouts["read"])
            connection.putrequest(
                request.method, url.raw_path.decode("ascii"), skip_host=True, skip_accept_encoding=True
            )
            for name, value in request.headers.raw:
                connection.putheader(name, value)
            connection.endheaders(request.read())
            connection.flush()
            response = self._read_response(connection, interruptible=request.extensions.get("interruptible", False))
        stream = _ResponseStream(connection, response)
        return httpx.Response(
            response.status, headers=response.getheaders(), stream=stream, extensions={"socket": sock}
        )

    def _read_response(self, connection: _Connection, *, interruptible: bool) -> http.client.HTTPResponse:
        if not interruptible:
            return connection.getresponse()
        sock = connection.sock
        try:
            self._interruptible.add(sock)
            return connection.getresponse()
        finally:
            self._interruptible.discard(sock)

    def close(self) -> None:
        """Close all connections. Safe at any time, even after an interrupted request."""
        for connection in list(self._connections.values()):
            connection.close()


@contextmanager
def _translate_errors(connection: _Connection) -> Iterator[None]:
    """Raise the exceptions of httpx, and close the connection: it cannot send while a response is outstanding."""
    try:
        yield
    except (OSError, http.client.HTTPException) as exc:
        connection.close()
        if isinstance(exc, TimeoutError):
            raise httpx.ReadTimeout(str(exc)) from exc
        raise httpx.ReadError(f"{type(exc).__name__}: {exc}") from exc
