"""The connection of one probe. asyncio's own streams would take a quarter of a probe's processor time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import cast

from artemis.api.jobs.checks.errors import ProbeFailed
from artemis.api.jobs.checks.tls import TlsConnection
from artemis.api.service.checks.results import TlsCause

RESPONSE_BYTES_MAX = 64 * 1024
"""How much of a response a probe examines."""
RECEIVED_BYTES_MAX = 4 * 1024 * 1024
"""The connection is reset once it has received more than this, including discarded bytes."""

IsComplete = Callable[[bytes], bool]
"""A callback that receives each further piece of a response, and returns whether the response has ended."""


class Stream(asyncio.Protocol):
    """Sends a request and receives the response, with or without TLS."""

    def __init__(self) -> None:
        self.on_closed: Callable[[], None] | None = None
        self.is_closed = False
        self._tls: TlsConnection | None = None
        self._unsent = b""
        """What ``send`` was given during the handshake. It leaves in one packet with the handshake's last message."""
        self._unread = b""
        self._received = 0
        self._read = 0
        self._failure: ProbeFailed | None = None
        self._is_complete: IsComplete | None = None
        """Detects the end of the response that is being discarded. None until ``finish`` is called."""
        self._has_shut_down = False
        self._waiter: asyncio.Future[None] | None = None

    # Callbacks of the event loop

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self._received += len(data)
        if self._received > RECEIVED_BYTES_MAX:
            self.abort()
        elif self._tls is not None:
            self._on_tls_data(self._tls, data)
        else:
            self._on_data(data)

    def eof_received(self) -> None:
        self._shut_down()  # the transport closes when this returns

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_closed = True
        self._wake()
        on_closed, self.on_closed = self.on_closed, None
        if on_closed is not None:
            on_closed()

    # Methods for probes

    @property
    def is_connected_to_itself(self) -> bool:
        """Whether this is a TCP self-connection.

        Connecting to a closed local port succeeds if the kernel happens to pick the same port as the source port.
        """
        peer = self._transport.get_extra_info("peername")
        return peer is not None and peer == self._transport.get_extra_info("sockname")

    def start_tls(self, tls: TlsConnection) -> None:
        """Begin the TLS handshake. Raises ``ProbeFailed``."""
        if self._received:
            raise ProbeFailed("tls", TlsCause.NOT_TLS)  # the server has greeted in plain text
        self._tls = tls
        self._write(tls.take_output())

    async def established(self) -> None:
        """Wait for the end of the TLS handshake, if there is one. Raises ``ProbeFailed``."""
        while self._tls is not None and not self._tls.is_established:
            await self._wait()

    def send(self, data: bytes) -> None:
        """Write, or queue until the handshake ends. If the connection is lost, ``read`` reports it."""
        if self._tls is None:
            self._write(data)
        elif not self._tls.is_established:
            self._unsent += data
        elif data:
            self._tls.send(data)
            self._write(self._tls.take_output())

    async def read(self) -> bytes:
        """Return more of the response. Raises ``ProbeFailed`` if it has ended or is too long."""
        if self._read == RESPONSE_BYTES_MAX:
            raise ProbeFailed("protocol")
        while not self._unread:
            await self._wait()
        size = RESPONSE_BYTES_MAX - self._read
        data, self._unread = self._unread[:size], self._unread[size:]
        self._read += len(data)
        return data

    def finish(self, is_complete: IsComplete, rest: bytes = b"") -> None:
        """Discard the remaining response, then close gracefully. ``rest``: response bytes already read but not used.

        The response is drained because closing with unread data would reset the connection, which servers log as an
        error.
        """
        self._is_complete = is_complete
        unread, self._unread = self._unread, b""
        if is_complete(rest + unread):
            self._shut_down()

    def abort(self) -> None:
        """Close at once."""
        self._transport.abort()

    def _on_tls_data(self, tls: TlsConnection, data: bytes) -> None:
        awaits_handshake = not tls.is_established and not self._unsent
        try:
            data = tls.receive(data)
        except ProbeFailed as exc:
            self._failure = exc.with_traceback(None)
            self._write(tls.take_output())  # the alert tells the server what is wrong
            self.abort()
            return
        if tls.is_established and self._unsent:
            tls.send(self._unsent)
            self._unsent = b""
        self._write(tls.take_output())
        if data:
            self._on_data(data)
        elif tls.is_established and awaits_handshake:
            self._wake()
        if tls.has_ended:
            self._shut_down()
            self._transport.close()

    def _on_data(self, data: bytes) -> None:
        if self._is_complete is None:
            self._unread += data
            self._wake()
        elif not self._has_shut_down and self._is_complete(data):
            self._shut_down()

    def _shut_down(self) -> None:
        """Close the sending side only, so that what the server has yet to send causes no reset."""
        if self._has_shut_down:
            return
        if self._tls is not None and self._tls.is_established:
            self._tls.shut_down()
            self._write(self._tls.take_output())
        self._has_shut_down = True
        if not self._transport.is_closing():
            self._transport.write_eof()

    def _write(self, data: bytes) -> None:
        if data and not self._has_shut_down and not self._transport.is_closing():  # uvloop would raise RuntimeError
            self._transport.write(data)

    async def _wait(self) -> None:
        if self.is_closed:
            raise self._end()
        self._waiter = asyncio.get_running_loop().create_future()
        await self._waiter

    def _end(self) -> ProbeFailed:
        """Why the connection has ended before the probe had a result."""
        if self._failure is not None:
            return ProbeFailed(self._failure.reason, self._failure.code)
        if self._tls is not None and self._tls.wants_certificate:  # some servers close without an alert
            return ProbeFailed("tls", TlsCause.CLIENT_CERTIFICATE)
        return ProbeFailed("protocol" if self._read else "reset")

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


def no_response(_: bytes) -> bool:
    """The ``IsComplete`` of a connection on which nothing more is expected."""
    return True
