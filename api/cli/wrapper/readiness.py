"""Decides when ``artemis run`` may list its program."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice, takewhile

from artemis.api.cli.wrapper.watchdog import ProcessTree
from artemis.client import Instance
from artemis.client.adapters.claims import Claim
from artemis.client.adapters.serving import AcceptProbe
from artemis.client.adapters.supervisor import sockets_of


class Readiness:
    """Tells when a program is ready for calls: when its port is open, or at once if it has none."""

    def __init__(self, instance: Instance, command: Sequence[str]) -> None:
        self._instance = instance
        # Gunicorn opens its port before it imports the application, which may fail. So wait for one of its workers.
        # Other programs may never close an empty connection, which is how the probe notices a worker.
        self._is_gunicorn = any(os.path.basename(word) == "gunicorn" for word in command)
        self._probe: AcceptProbe | None = None
        # The program has not started yet, so these are a proxy's, systemd's or a predecessor's.
        self._foreign = set(_listening_sockets(instance.port))
        self._draining = Claim(("draining", instance.port))

    def is_ready(self) -> bool:
        if not self._instance.port:
            return True
        if self._draining.has_other_holder() and self._foreign.issuperset(_listening_sockets(self._instance.port)):
            return False
        if self._probe is None:
            address = self._open_address()
            if address is None:
                return False
            if not self._is_gunicorn:
                return True
            self._probe = AcceptProbe(address)
        return self._probe.was_accepted()

    def has_closed(self) -> bool:
        """Whether the port was open because of a foreign socket, and no longer is."""
        if not self._foreign or not self._foreign.isdisjoint(_listening_sockets(self._instance.port)):
            return False
        self._foreign.clear()
        return self._open_address() is None

    def announce_drain(self) -> None:
        """Tell a successor that the port is about to close, if the program has opened it, and not a proxy."""
        opened = set(_listening_sockets(self._instance.port)) - self._foreign
        for process in ProcessTree(os.getpid(), is_subreaper=False).scan() if opened else ():
            with suppress(OSError):
                if opened.intersection(sockets_of(process.pid).values()):
                    self._draining.hold()

    def _open_address(self) -> tuple[str | None, int] | None:
        for host in dict.fromkeys(("127.0.0.1", "::1", self._instance.ip)):
            try:
                socket.create_connection((host, self._instance.port), timeout=1.0).close()
            except OSError:
                continue
            return host, self._instance.port
        return None


def _listening_sockets(port: int | None) -> Iterator[str]:
    """Yield the name of each socket that listens on ``port``, without connecting to it. Only Linux shows them."""
    for path in ("/proc/net/tcp", "/proc/net/tcp6"):
        # Listeners (state 0A) come first. A small buffer spares the kernel the walk through all connections.
        with suppress(OSError), open(path, "rb", buffering=256) as table:
            rows = takewhile(lambda row: row[3] == b"0A", map(bytes.split, islice(table, 1, None)))
            yield from (f"socket:[{int(row[9])}]" for row in rows if int(row[1][-4:], 16) == port)
