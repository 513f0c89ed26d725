"""The connection of one probe. asyncio's own streams would take a quarter of a probe's processor time."""

from __future__ import annotations

import asyncio
import ssl
from typing import cast

from artemis.api.jobs.checks.errors import ProbeFailed
from artemis.health.definitions import TIMEOUT_MS_MAX

RESPONSE_BYTES_MAX = 16 * 1024
"""How much of a response a probe reads."""


class Stream(asyncio.Protocol):
    """Sends a request, and receives up to ``RESPONSE_BYTES_MAX``."""

    def __init__(self) -> None:
        self._unread = b""
        self._received = 0
        self._has_ended = False
        self._has_tls_error = False
        self._waiter: asyncio.Future[None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._socket = self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        data = data[: RESPONSE_BYTES_MAX - self._received]
        self._unread += data
        self._received += len(data)
        if self._received == RESPONSE_BYTES_MAX:
            self._socket.abort()
        self._wake()

    def connection_lost(self, exc: Exception | None) -> None:
        self._has_ended = True
        self._has_tls_error = isinstance(exc, ssl.SSLError)
        self._wake()

    @property
    def is_connected_to_itself(self) -> bool:
        """A connection to a closed port of this machine succeeds if the kernel happens to pick it as the local port."""
        peer = self._socket.get_extra_info("peername")
        return peer is not None and peer == self._socket.get_extra_info("sockname")

    async def start_tls(self, context: ssl.SSLContext, server_name: str) -> None:
        """Make the TLS handshake. Raises ``ProbeFailed`` or ``OSError``."""
        if self._socket.is_closing():
            raise ProbeFailed("reset")
        if self._received:
            raise ProbeFailed("tls")  # the server has greeted in plain text
        secured = await asyncio.get_running_loop().start_tls(
            self._socket,
            self,
            context,
            server_hostname=server_name,
            ssl_handshake_timeout=2 * TIMEOUT_MS_MAX / 1000,  # never before the probe's own timeout
        )
        self._transport = cast(asyncio.Transport, secured)

    def send(self, data: bytes) -> None:
        """Write unless the connection is lost, for which uvloop would raise ``RuntimeError``. ``read`` reports it."""
        if not self._socket.is_closing():
            self._transport.write(data)

    async def read(self) -> bytes:
        """Return more of the response. Raises ``ProbeFailed`` if it has ended or is too long."""
        while not self._unread:
            if self._has_ended:
                raise ProbeFailed("tls" if self._has_tls_error else "protocol" if self._received else "reset")
            self._waiter = asyncio.get_running_loop().create_future()
            await self._waiter
        data, self._unread = self._unread, b""
        return data

    def close(self) -> None:
        """Close at once. An orderly TLS shutdown would wait for the peer, beyond the probe's timeout."""
        self._socket.abort()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)
