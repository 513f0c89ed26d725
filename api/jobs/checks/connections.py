"""Opens the connections of probes. No other code in this package connects, so the address rule is applied here only."""

from __future__ import annotations

import asyncio
import errno
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager

from artemis.api.jobs.checks.errors import ProbeFailed, failure_reason
from artemis.api.service.check_networks import CheckNetworks
from artemis.api.service.check_targets import CheckTarget
from artemis.health.definitions import SILENCE_REASONS, TIMEOUT_MS_MAX

RESPONSE_BYTES_MAX = 16 * 1024
"""How much of a response a probe reads."""
USER_AGENT = "artemis-check"

Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]
Connect = Callable[[str, int], Awaitable[Stream]]


async def connect_tcp(address: str, port: int) -> Stream:
    """Connect to an IP address. Raises ``OSError``."""
    try:
        return await asyncio.open_connection(address, port, flags=socket.AI_NUMERICHOST, limit=RESPONSE_BYTES_MAX)
    except OSError as exc:
        # The error means either that the local ports are used up or that this machine has no IPv6 address.
        if exc.errno == errno.EADDRNOTAVAIL and ":" in address and not _has_ipv6_route(address, port):
            raise OSError(errno.ENETUNREACH, "no local IPv6 address") from exc
        raise


def _has_ipv6_route(address: str, port: int) -> bool:
    with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as datagrams:
        return datagrams.connect_ex((address, port)) == 0  # chooses a route, and sends nothing


def send(writer: asyncio.StreamWriter, data: bytes) -> None:
    """Write unless the connection is lost, for which uvloop would raise ``RuntimeError``. The next read reports it."""
    if not writer.is_closing():
        writer.write(data)


class Connector:
    """Connects to those addresses of a target that ``check_networks`` allows."""

    def __init__(self, networks: CheckNetworks, ca_pem: str | None = None, connect: Connect = connect_tcp) -> None:
        """``ca_pem``: the certificates of trusted CAs, or None for those of the system."""
        self._networks = networks
        self._ca_pem = ca_pem
        self._connect = connect
        self._contexts: dict[tuple[bool, bool], ssl.SSLContext] = {}

    @asynccontextmanager
    async def open(self, target: CheckTarget, addresses: Sequence[str], deadline: float) -> AsyncIterator[Stream]:
        """Yield a new connection, with TLS if the target has it. Raises ``ProbeFailed`` or ``OSError``.

        ``deadline`` is on the event loop's clock. The caller enforces it; here it is shared among the addresses.
        """
        reader, writer = await self._connect_any(addresses, target.port, deadline)
        transport = writer.transport
        try:
            if target.tls:
                if transport.is_closing():
                    raise ProbeFailed("reset")
                await writer.start_tls(
                    self.tls_context(target),
                    server_hostname=(target.tls_server_name or target.host).removesuffix("."),
                    ssl_handshake_timeout=2 * TIMEOUT_MS_MAX / 1000,  # never before the probe's own timeout
                )
            yield reader, writer
        finally:
            # An orderly TLS shutdown would wait for the peer, and keep the descriptor beyond the probe's timeout.
            writer.transport.abort()
            transport.abort()

    def tls_context(self, target: CheckTarget) -> ssl.SSLContext:
        """The context for ``target``. It is created on first use, because loading the system's CAs is slow."""
        key = verify, is_grpc = not target.tls_skip_verify, target.type == "grpc"
        if key not in self._contexts:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            if not verify:
                context.check_hostname = False
                context.verify_mode = ssl.CERT_NONE
            elif self._ca_pem is None:
                context.load_default_certs()
            else:
                context.load_verify_locations(cadata=self._ca_pem)
            if is_grpc:
                context.set_alpn_protocols(["h2"])
            self._contexts[key] = context
        return self._contexts[key]

    async def _connect_any(self, addresses: Sequence[str], port: int, deadline: float) -> Stream:
        allowed = [address for address in addresses if self._networks.allows(address)]
        if not allowed:
            raise ProbeFailed("not-allowed")
        if len(allowed) == 1:
            return await self._connect(allowed[0], port)
        errors: list[OSError] = []
        for index, address in enumerate(allowed):
            # An address that drops packets must leave time for the others.
            share_s = (deadline - asyncio.get_running_loop().time()) / (len(allowed) - index)
            try:
                async with asyncio.timeout(share_s):
                    return await self._connect(address, port)
            except OSError as exc:
                errors.append(exc)
        raise min(errors, key=_precedence)


def _precedence(error: OSError) -> int:
    """Overload comes first, because the address that was not tried may work. Then an answer, then silence."""
    reason = failure_reason(error)
    return 0 if reason is None else 2 if reason in SILENCE_REASONS else 1
