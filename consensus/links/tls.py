"""TLS on the links between members.

The certificate of each end must name its node id. So a certificate that the same CA gave to a client opens no link.

A running cluster changes in three steps, each on one member after the other: ``accept`` both kinds of
connections, ``send`` over TLS, ``require`` it.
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
"""First byte of a TLS connection. A plain one begins with ``handshake.MAGIC``."""


@dataclass(slots=True)
class LinkTls:
    """How this node uses TLS on its links."""

    certificates: Certificates
    mode: Literal["off", "accept", "send", "require"]
    """For connections that begin now."""

    def accepted(
        self, protocol: asyncio.BufferedProtocol, failed: Callable[[ssl.SSLError], None], opened: Callable[[], None]
    ) -> asyncio.BaseProtocol:
        """The protocol of an accepted connection, plain or with TLS, for ``protocol``.

        ``opened`` is called when TLS has checked the certificate of the other end.
        """
        if self.mode == "off":
            return protocol
        connection = _OptionalTlsConnection(self.certificates.current.listener, protocol, failed)
        connection.opened = opened
        return connection

    def dialed(self, protocol: asyncio.BaseProtocol, failed: Callable[[ssl.SSLError], None]) -> asyncio.BaseProtocol:
        """The protocol of a connection that this node opens."""
        if self.mode in ("off", "accept"):
            return protocol
        return TlsConnection(self.certificates.current.dialer, protocol, failed, server_side=False)


class _OptionalTlsConnection(TlsConnection):
    """Is plain if its first byte is not that of TLS."""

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
    """The names in the certificate of the other end. None for a plain connection."""
    tls: ssl.SSLObject | None = transport.get_extra_info("ssl_object")
    return None if tls is None else peer_names(tls)
