"""Mutual TLS on the connections between members.

Each side's certificate must name its node id, so a client certificate from the same CA cannot open such a connection.

A running cluster enables TLS in three rolling steps: ``accept`` both kinds of connection, ``send`` over TLS, and
``require`` it.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Literal

from artemis.consensus.tls.certificates import Certificates
from artemis.consensus.tls.connection import TlsConnection
from artemis.consensus.tls.validation import peer_names

TLS_HANDSHAKE = 0x16
"""The first byte of a TLS connection. A plaintext connection starts with ``handshake.MAGIC``."""


@dataclass(slots=True)
class LinkTls:
    """Wraps connections between members in TLS, depending on the setting ``tls_members``."""

    certificates: Certificates
    mode: Literal["off", "accept", "send", "require"]
    """A change applies to new connections only."""

    def accepted(
        self, protocol: asyncio.BufferedProtocol, failed: Callable[[ssl.SSLError], None], opened: Callable[[], None]
    ) -> asyncio.BaseProtocol:
        """Wrap ``protocol`` for an inbound connection, which may turn out to be plaintext or TLS.

        ``opened`` is called once TLS has verified the peer's certificate.
        """
        if self.mode == "off":
            return protocol
        connection = _OptionalTlsConnection(self.certificates.current.listener, protocol, failed)
        connection.opened = opened
        return connection

    def dialed(self, protocol: asyncio.BaseProtocol, failed: Callable[[ssl.SSLError], None]) -> asyncio.BaseProtocol:
        """Wrap ``protocol`` for an outbound connection, if the mode calls for TLS."""
        if self.mode in ("off", "accept"):
            return protocol
        return TlsConnection(self.certificates.current.dialer, protocol, failed, server_side=False)


class _OptionalTlsConnection(TlsConnection):
    """Falls back to plaintext unless the first byte starts a TLS handshake."""

    opened: Callable[[], None]
    _is_plain: bool | None = None

    def data_received(self, data: bytes) -> None:
        if self._is_plain is None:
            self._is_plain = data[0] != TLS_HANDSHAKE
        if self._is_plain:
            self._deliver(data)
        else:
            super().data_received(data)

    def _receive(self, data: bytes) -> None:
        was_open = self._handshake_done
        super()._receive(data)
        if self._handshake_done and not was_open:
            self.opened()

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._is_plain:
            self._tcp.write(data)
        else:
            super().write(data)

    def close(self) -> None:
        if self._is_plain:
            self._tcp.close()
        else:
            super().close()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._tcp.get_extra_info(name, default) if self._is_plain else super().get_extra_info(name, default)


def names_of(transport: asyncio.BaseTransport) -> frozenset[str] | None:
    """Return the names in the peer's certificate, or None for a plaintext connection."""
    tls: ssl.SSLObject | None = transport.get_extra_info("ssl_object")
    return None if tls is None else peer_names(tls)
