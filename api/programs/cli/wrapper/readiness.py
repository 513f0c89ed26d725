"""Decides when the program of ``artemis run`` is ready to be registered.

A port that was open before the program started may belong to a proxy, to systemd's socket activation, or to a
predecessor. On Linux, the instance is then not listed while the port belongs to another ``artemis run`` that is
stopping. If the earlier socket closes, the instance is unlisted until the port is open again.
"""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from artemis.api.common.endpoints import address_of, endpoint_of, with_final_dot
from artemis.api.programs.cli.output import hint, printable, warn
from artemis.api.programs.cli.wrapper.listeners import listening_ips, listening_sockets
from artemis.api.programs.cli.wrapper.reachability import listen_advice, warn_if_refused
from artemis.api.programs.cli.wrapper.watchdog import ProcessTree
from artemis.client import Instance
from artemis.client.adapters.claims import ProcessClaim
from artemis.client.adapters.ports import is_local_ip
from artemis.client.adapters.serving import AcceptProbe
from artemis.client.adapters.supervisor import sockets_of
from artemis.client.local_instances import local_address

REPORT_AFTER_S = 30.0
"""A program that is not ready this long after its start gets one message. The wait continues."""
LOOPBACK = ("127.0.0.1", "::1")


class ProgramPort(NamedTuple):
    """Where the program is expected to listen."""

    number: int
    """0 if the program has no port."""
    hosts: Sequence[str]
    """The program is ready when one of these accepts."""
    is_registered_address: bool = False
    """Whether ``hosts`` are what callers connect to. Otherwise something is expected to forward their calls."""
    has_doubtful_ip: bool = False
    """Whether calls are forwarded from an IP that was detected, not given. That IP is then tested too."""


def program_port(
    instance: Instance, listen_port: int | None, nodes: Sequence[str], *, is_ip_detected: bool
) -> ProgramPort:
    """Decide where to wait for the program of ``instance``. ``nodes`` are the URLs of the cluster."""
    hosts = list(LOOPBACK)
    ip = instance.ip or ""
    if listen_port is None:
        if instance.port and (own_ips := _own_ips(instance)):
            return ProgramPort(instance.port, own_ips, is_registered_address=True)
        return ProgramPort(instance.port or 0, [*hosts, ip])
    if ip not in hosts and is_local_ip(ip):
        hosts.append(ip)
    elif own_ip := local_address(nodes):
        # Use our own address instead of the registered one. That may belong to the container's host, where an unrelated
        # program can listen on this port.
        hosts.append(own_ip)
    return ProgramPort(listen_port, hosts, has_doubtful_ip=is_ip_detected)


def _own_ips(instance: Instance) -> list[str]:
    """The IP addresses of this machine that the host of ``instance`` stands for. This may resolve a host name."""
    endpoint = endpoint_of(instance)
    if endpoint is None:
        return []
    try:
        found = socket.getaddrinfo(with_final_dot(endpoint[0], instance), None, type=socket.SOCK_STREAM)
    except OSError:
        return []
    return [ip for ip in dict.fromkeys(str(address[0]) for *_, address in found) if is_local_ip(ip)]


class Readiness:
    """Tells when a program is ready for calls: when its port is open, or at once if it has none."""

    def __init__(self, instance: Instance, command: Sequence[str], port: ProgramPort) -> None:
        self._instance = instance
        self.port = port.number
        self._hosts = port.hosts
        self._open_host = ""
        self._should_check_address = port.has_doubtful_ip
        self._should_explain_refusal = port.is_registered_address
        self._examined: set[str] = set()
        """The listening sockets when ``_has_new_socket`` last looked."""
        self._report_at: float | None = time.monotonic() + REPORT_AFTER_S
        # Gunicorn opens its port before it imports the application, which may fail. So wait until a worker accepts and
        # closes an empty connection. Other programs may never close one, so only Gunicorn is probed this way.
        self._is_gunicorn = any(os.path.basename(word) == "gunicorn" for word in command)
        self._probe: AcceptProbe | None = None
        # The program has not started yet, so these sockets belong to a proxy, systemd or a previous run.
        self._foreign = set(listening_sockets(self.port))
        self._draining = ProcessClaim(("draining", self.port))

    def is_ready(self) -> bool:
        """Try the port. A long wait, and a registered address that refuses, are each reported once on stderr."""
        if not self.port:
            return True
        # Look before connecting, so that a socket that opens in between is not taken for one at a wrong address.
        has_new_socket = self._should_explain_refusal and self._has_new_socket()
        if self._accepts():
            self._report_at = None
            if self._should_check_address:
                self._should_check_address = False
                warn_if_refused(self._instance, self._open_host, self.port)
            return True
        is_overdue = self._report_at is not None and time.monotonic() >= self._report_at
        if self._should_explain_refusal and (has_new_socket or is_overdue):
            self._explain_refusal()
        if is_overdue and self._report_at is not None:
            self._report_at = None
            hint(
                f"artemis: {printable(self._instance.service_id)} is not listed after {REPORT_AFTER_S:g} s;"
                f" still waiting for the program to accept connections on port {self.port}"
            )
        return False

    def _has_new_socket(self) -> bool:
        """Whether the program has begun to listen on the port, at any address, since the last call."""
        listening = set(listening_sockets(self.port))
        opened = listening - self._examined - self._foreign
        self._examined = listening
        return _is_held_by_program(opened)

    def _explain_refusal(self) -> None:
        """Tell the user if the port is open, but not at the registered address."""
        if self._open_host or self._is_predecessor_draining():  # the address is not the problem
            return
        others = [ip for ip in (*LOOPBACK, *listening_ips(self.port)) if ip not in self._hosts]
        if (address := self._open_address(others)) is None:
            return
        self._should_explain_refusal = False
        self._report_at = None
        ip = self._hosts[0]
        warn(
            f"{self._instance.service_id} is not listed, because {address_of(ip, self.port)} refuses connections, while"
            f" {address_of(*address)} accepts them. To fix that, {listen_advice(ip, self.port)}. If a proxy or a"
            f" published port forwards the calls, pass --listen-port {self.port}."
        )

    def _is_predecessor_draining(self) -> bool:
        return self._draining.has_other_holder() and self._foreign.issuperset(listening_sockets(self.port))

    def _accepts(self) -> bool:
        if self._is_predecessor_draining():
            return False
        if self._probe is None:
            address = self._open_address(self._hosts)
            if address is None:
                return False
            self._open_host = address[0]
            if not self._is_gunicorn:
                return True
            self._probe = AcceptProbe(address)
        return self._probe.was_accepted()

    def has_closed(self) -> bool:
        """Whether the sockets that listened before the program started have closed, and nothing else has the port."""
        if not self._foreign or not self._foreign.isdisjoint(listening_sockets(self.port)):
            return False
        self._foreign.clear()
        return self._open_address(self._hosts) is None

    def announce_drain(self) -> None:
        """Mark the port as draining if our program owns the listening socket.

        The next ``artemis run`` on this port then does not mistake that socket for its own program being ready.
        """
        if _is_held_by_program(set(listening_sockets(self.port)) - self._foreign):
            self._draining.hold()

    def _open_address(self, hosts: Sequence[str]) -> tuple[str, int] | None:
        for host in dict.fromkeys(hosts):
            try:
                socket.create_connection((host, self.port), timeout=1.0).close()
            except OSError:
                continue
            return host, self.port
        return None


def _is_held_by_program(sockets: set[str]) -> bool:
    """Whether a descendant of this process has one of ``sockets`` open."""
    if not sockets:
        return False
    for process in ProcessTree(os.getpid(), is_subreaper=False).scan():
        with suppress(OSError):
            if sockets.intersection(sockets_of(process.pid).values()):
                return True
    return False
