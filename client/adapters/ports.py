"""Decides whether the port that a server registers leads to that server.

A server knows its own sockets. Any other port is either a proxy in front of it, or a mistake, such as a hard-coded port
that the previous release still has open. So a server with such a port is unregistered while the port is closed, or
while another server claims the port as its own.
"""

from __future__ import annotations

import logging
import os
import socket
import stat
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from ipaddress import ip_address
from urllib.parse import urlsplit

from artemis.client.adapters.claims import ProcessClaim
from artemis.client.adapters.serving import Address
from artemis.model import Instance

logger = logging.getLogger("artemis.client")

CONNECT_S = 1.0
CHECK_INTERVAL_S = 1.0
"""How often a server checks a port that is not its own."""


class Port:
    """The registered port of a server. Its methods block for up to ``CONNECT_S`` for each of ``hosts``."""

    def __init__(
        self, instance: Instance, hosts: Sequence[str], number: int | None, *, may_be_nat: bool = False
    ) -> None:
        """``hosts`` are the addresses at which to look for the port. If empty, the port is assumed to be open.

        ``may_be_nat``: if the port has never been seen open, assume that NAT forwards it for other machines only.
        """
        url = urlsplit(instance.url or "")
        number = number or url.port or (443 if url.scheme == "https" else 80)
        self._name = instance.instance_id
        self._hosts = hosts
        self._number = number
        self._ownership = ProcessClaim(("port", instance.key.service_id, instance.url))
        self._owner_seen_at: float | None = None
        self._was_open = not hosts
        self._was_proxy = False
        self._may_be_nat = may_be_nat
        self.problem = f"this process does not listen on port {number}"
        """Why the port does not lead to the server, as of the last check."""

    def is_among(self, listeners: Sequence[Address]) -> bool:
        return any(isinstance(address, tuple) and address[1] == self._number for address in listeners)

    def claim(self) -> None:
        """Tell other local servers that this server listens on the port, so they do not take it for their proxy."""
        self._ownership.hold()

    def release(self) -> None:
        self._ownership.release()

    def is_open(self) -> bool:
        """Whether the port accepts connections. After a timeout, which may be overload, return the last result."""
        is_refused = False
        is_uncertain = False
        for host in self._hosts:
            try:
                socket.create_connection((host, self._number), CONNECT_S).close()
            except OSError as exc:
                is_refused = isinstance(exc, ConnectionRefusedError)  # the last host is the registered one
                is_uncertain = is_uncertain or isinstance(exc, TimeoutError)
                self.problem = f"port {self._number} accepts no connections at {host}"
            else:
                self._was_open = True
                return True
        if is_refused and not is_uncertain:
            self._was_open = False
        return self._was_open

    def may_be_proxy(self, listeners: Sequence[Address]) -> bool:
        """Whether the port, which is not among the server's ``listeners``, may forward to them."""
        now = time.monotonic()
        if self._ownership.has_other_holder():
            self._owner_seen_at = now
            self._may_be_nat = False
        # Distrust the port for a while after the claim is gone: the other server's parent process keeps the port open
        # for a moment after its last worker has released the claim.
        if self._owner_seen_at is not None and now < self._owner_seen_at + 2 * CHECK_INTERVAL_S:
            self.problem = f"port {self._number} belongs to another server"
            return False
        if self.is_open():
            self._may_be_nat = False
        elif not self._may_be_nat:
            return False
        own_ports = [str(address[1]) for address in listeners if isinstance(address, tuple)]
        if own_ports and self._hosts and not self._was_proxy:
            text = "%r is registered with port %d, but listens on port %s; calls reach it only through a proxy"
            logger.warning(text, self._name, self._number, ", ".join(own_ports))
        self._was_proxy = True
        return True


def owns_url(instance: Instance, listeners: Sequence[Address]) -> bool:
    """Whether the URL of ``instance`` leads to one of ``listeners`` without a proxy. This may resolve a host name."""
    url = urlsplit(instance.url or "")
    number = url.port or (443 if url.scheme == "https" else 80)
    with suppress(OSError, UnicodeError):
        if bound := {address[0] for address in listeners if isinstance(address, tuple) and address[1] == number}:
            ips = {str(address[0]) for *_, address in socket.getaddrinfo(url.hostname, number)}
            return any(map(is_local_ip, ips)) if bound & {"0.0.0.0", "::"} else bool(bound & ips)
    return False


def is_local_ip(host: str) -> bool:
    """Whether ``host`` is an IP address of this machine."""
    try:
        with socket.socket(socket.AF_INET6 if ip_address(host).version == 6 else socket.AF_INET) as probe:
            probe.bind((host, 0))
    except (OSError, ValueError):
        return False
    return True


def listening_sockets() -> Iterator[tuple[int, Address]]:
    """Yield the descriptor and the address of each listening socket of this process. Raises ``OSError``."""
    if sys.platform != "linux":
        raise OSError("only Linux shows which sockets listen")
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):  # closed meanwhile
            if not stat.S_ISSOCK(os.fstat(descriptor).st_mode):
                continue
            # With ``fileno``, SOCK_NONBLOCK affects only the Python object. Without the flag, a timeout from
            # ``socket.setdefaulttimeout`` would switch the server's own socket to non-blocking mode.
            kind = socket.SOCK_STREAM | socket.SOCK_NONBLOCK
            with socket.socket(type=kind, fileno=os.dup(descriptor)) as found:
                if found.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                    yield descriptor, found.getsockname()
