"""Warns if nothing seems to forward calls from the registered address to the port of ``artemis run --listen-port``."""

from __future__ import annotations

import socket
from ipaddress import ip_address

from artemis.api.common.endpoints import address_of
from artemis.api.programs.cli.output import warn
from artemis.api.programs.cli.wrapper.listeners import listening_ips
from artemis.client import Instance

CONNECT_S = 0.1
"""Timeout of the test connection. A local address refuses at once, and waiting delays registration and signals."""


def warn_if_refused(instance: Instance, open_ip: str, open_port: int) -> None:
    """Warn if the address of ``instance`` refuses connections, although ``open_ip:open_port`` has accepted one."""
    ip = instance.ip or ""
    port = instance.port or 0
    if not any(listening_ips(open_port)):  # the program has closed its port again, or this is not Linux
        return
    # Check the kernel's socket table first, to avoid a second test connection: some programs serve only a few.
    if _has_listener(ip, port, open_ip) or not _refuses(ip, port):
        return
    remedy = _remedy(ip, port, open_ip, open_port)
    warn(
        f"{instance.service_id} is registered at {address_of(ip, port)}, which refuses connections, while"
        f" {address_of(open_ip, open_port)} accepts them. Unless a proxy forwards the calls, {remedy}."
    )


def listen_advice(ip: str, port: int) -> str:
    """Say where a program has to listen to be reached at ``ip``."""
    wanted = ip if ip_address(ip).is_loopback else _wildcard(ip)  # do not advise exposing a local service
    return f"make the program listen on {address_of(wanted, port)}"


def _remedy(ip: str, port: int, open_ip: str, open_port: int) -> str:
    listen = listen_advice(ip, open_port)
    if port == open_port:
        return listen
    publish = f"pass --ip with the address at which port {port} is published"
    is_local_service = ip_address(ip).is_loopback
    if is_local_service or _has_listener(ip, open_port, open_ip):
        return publish
    # Once the user passes --ip, this check no longer runs. So also say now that the program listens on loopback.
    return f"{publish}, and {listen}"


def _has_listener(ip: str, port: int, open_ip: str) -> bool:
    bound = set(listening_ips(port))
    if ip in bound or _wildcard(ip) in bound:
        return True
    # The table does not say whether a socket on :: serves IPv4 too. It does if it has accepted at 127.0.0.1.
    return "::" in bound and open_ip == "127.0.0.1" and open_ip not in bound


def _refuses(ip: str, port: int) -> bool:
    """Whether a connection is refused. The socket table cannot tell, since NAT can forward a port with no listener."""
    try:
        socket.create_connection((ip, port), CONNECT_S).close()
    except OSError as exc:
        return isinstance(exc, ConnectionRefusedError)
    return False


def _wildcard(ip: str) -> str:
    return "::" if ":" in ip else "0.0.0.0"
