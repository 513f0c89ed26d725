"""Decides when the program of ``artemis run`` is ready to be registered."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from artemis.api.cli.output import hint, printable
from artemis.api.cli.wrapper.listeners import listening_sockets
from artemis.api.cli.wrapper.reachability import warn_if_refused
from artemis.api.cli.wrapper.watchdog import ProcessTree
from artemis.client import Instance
from artemis.client.adapters.claims import ProcessClaim
from artemis.client.adapters.ports import is_local_ip
from artemis.client.adapters.serving import AcceptProbe
from artemis.client.adapters.supervisor import sockets_of
from artemis.client.local_instances import local_address

REPORT_AFTER_S = 30.0
"""A program that is not ready this long after its start gets one message. The wait continues."""


class ProgramPort(NamedTuple):
    """Where the program is expected to listen."""

    number: int
    """0 if the program has no port."""
    hosts: Sequence[str]
    is_ip_detected: bool
    """Whether the registered IP was auto-detected, not given by the user. Only then is it tested for reachability."""


def program_port(
    instance: Instance, listen_port: int | None, nodes: Sequence[str], *, is_ip_detected: bool
) -> ProgramPort:
    """Decide where to wait for the program of ``instance``. ``nodes`` are the URLs of the cluster."""
    hosts = ["127.0.0.1", "::1"]
    ip = instance.ip or ""
    if listen_port is None:
        return ProgramPort(instance.port or 0, [*hosts, ip], is_ip_detected)
    if ip not in hosts and is_local_ip(ip):
        hosts.append(ip)
    elif own_ip := local_address(nodes):
        # Use our own address instead of the registered one. That may belong to the container's host, where an unrelated
        # program can listen on this port.
        hosts.append(own_ip)
    return ProgramPort(listen_port, hosts, is_ip_detected)


class Readiness:
    """Tells when a program is ready for calls: when its port is open, or at once if it has none."""

    def __init__(self, instance: Instance, command: Sequence[str], port: ProgramPort) -> None:
        self._instance = instance
        self.port = port.number
        self._hosts = port.hosts
        self._open_host = ""
        self._should_check_address = port.is_ip_detected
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
        if self._accepts():
            self._report_at = None
            if self._should_check_address:
                self._should_check_address = False
                warn_if_refused(self._instance, self._open_host, self.port)
            return True
        if self._report_at is not None and time.monotonic() >= self._report_at:
            self._report_at = None
            hint(
                f"artemis: {printable(self._instance.service_id)} is not listed after {REPORT_AFTER_S:g} s;"
                f" still waiting for the program to accept connections on port {self.port}"
            )
        return False

    def _accepts(self) -> bool:
        if self._draining.has_other_holder() and self._foreign.issuperset(listening_sockets(self.port)):
            return False
        if self._probe is None:
            address = self._open_address()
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
        return self._open_address() is None

    def announce_drain(self) -> None:
        """Mark the port as draining if our program owns the listening socket.

        The next ``artemis run`` on this port then does not mistake that socket for its own program being ready.
        """
        opened = set(listening_sockets(self.port)) - self._foreign
        if not opened:
            return
        for process in ProcessTree(os.getpid(), is_subreaper=False).scan():
            with suppress(OSError):
                if opened.intersection(sockets_of(process.pid).values()):
                    self._draining.hold()

    def _open_address(self) -> tuple[str, int] | None:
        for host in dict.fromkeys(self._hosts):
            try:
                socket.create_connection((host, self.port), timeout=1.0).close()
            except OSError:
                continue
            return host, self.port
        return None
