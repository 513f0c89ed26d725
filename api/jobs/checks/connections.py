"""Opens the connections of health-check probes.

No other code in this package connects, so the ``check_networks`` allowlist is enforced only here.
"""

from __future__ import annotations

import asyncio
import errno
import socket
from collections.abc import Awaitable, Callable, Sequence
from functools import lru_cache

from artemis.api.common.checks.networks import CheckNetworks
from artemis.api.common.checks.targets import CheckTarget
from artemis.api.jobs.checks.errors import ProbeFailed, failure_reason
from artemis.api.jobs.checks.resumption import Resumption, SessionCache
from artemis.api.jobs.checks.stream import Stream
from artemis.api.jobs.checks.tls import TlsConnection, TlsContext
from artemis.checks.definitions import CLUSTER_CHECKS_MAX, SILENCE_REASONS

USER_AGENT = "artemis-check"

Connect = Callable[[str, int], Awaitable[Stream]]


async def connect_tcp(address: str, port: int) -> Stream:
    """Connect to an IP address. Raises ``OSError``."""
    try:
        _, stream = await asyncio.get_running_loop().create_connection(
            Stream, address, port, flags=socket.AI_NUMERICHOST
        )
    except OSError as exc:
        # The error means either that the local ports are used up or that this machine has no IPv6 address.
        if exc.errno == errno.EADDRNOTAVAIL and ":" in address and not _has_ipv6_route(address, port):
            raise OSError(errno.ENETUNREACH, "no local IPv6 address") from exc
        raise
    return stream


def _has_ipv6_route(address: str, port: int) -> bool:
    with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as datagrams:
        return datagrams.connect_ex((address, port)) == 0  # chooses a route, and sends nothing


class Connector:
    """Connects to those addresses of a target that ``check_networks`` allows."""

    def __init__(self, networks: CheckNetworks, ca_pem: str | None = None, connect: Connect = connect_tcp) -> None:
        """``ca_pem``: the certificates of trusted CAs, or None for those of the system."""
        self._allows = lru_cache(maxsize=CLUSTER_CHECKS_MAX)(networks.allows)
        self._ca_pem = ca_pem
        self._connect = connect
        self._contexts: dict[tuple[bool, bool], TlsContext] = {}
        self.sessions = SessionCache()
        """TLS sessions for resumption.

        The connector is replaced when the trusted CAs change, so sessions verified with the old CAs are never resumed.
        """

    async def open(
        self, target: CheckTarget, addresses: Sequence[str], deadline: float, resumption: Resumption | None = None
    ) -> Stream:
        """Return a new connection, and begin its TLS handshake if it has one. Raises ``ProbeFailed`` or ``OSError``.

        ``deadline`` is on the event loop's clock, and the caller enforces it. This method uses it only to divide the
        remaining time among the addresses.
        """
        stream, address = await self._connect_any(addresses, target.port, deadline)
        try:
            if stream.is_connected_to_itself:
                raise ProbeFailed("refused")
            if target.tls:
                session = None if resumption is None else resumption.session_for(address)
                tls = TlsConnection(self.tls_context(target), target.tls_server_name or target.request_host, session)
                if resumption is not None:
                    resumption.connection = tls
                stream.start_tls(tls)
        except BaseException:
            stream.abort()
            raise
        return stream

    def tls_context(self, target: CheckTarget) -> TlsContext:
        """The context for ``target``. It is created on first use, because loading the system's CAs is slow."""
        key = verify, is_grpc = not target.tls_skip_verify, target.type == "grpc"
        if key not in self._contexts:
            self._contexts[key] = TlsContext(verify=verify, ca_pem=self._ca_pem, http2=is_grpc)
        return self._contexts[key]

    async def _connect_any(self, addresses: Sequence[str], port: int, deadline: float) -> tuple[Stream, str]:
        allowed = [address for address in addresses if self._allows(address)]
        if not allowed:
            raise ProbeFailed("not-allowed")
        if len(allowed) == 1:
            return await self._connect(allowed[0], port), allowed[0]
        errors: list[OSError] = []
        for index, address in enumerate(allowed):
            # An address that drops packets must leave time for the others. The last one has all that remains.
            remaining = len(allowed) - index
            share_s = (deadline - asyncio.get_running_loop().time()) / remaining if remaining > 1 else None
            try:
                async with asyncio.timeout(share_s):
                    return await self._connect(address, port), address
            except OSError as exc:
                errors.append(exc)
        raise min(errors, key=_precedence)


def _precedence(error: OSError) -> int:
    """Sort key that chooses which error to report when all addresses fail.

    Local overload comes first, because the address that could not be tried may work. An active rejection is next, and
    the lack of any response is last.
    """
    reason = failure_reason(error)
    if reason is None:
        return 0
    return 2 if reason in SILENCE_REASONS else 1
