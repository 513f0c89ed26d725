"""Decides when ``artemis run`` may list its program."""

from __future__ import annotations

import os
import socket
from collections.abc import Sequence

from artemis.client import Instance
from artemis.client.adapters.serving import AcceptProbe


class Readiness:
    """Tells when a program is ready for calls: when its port is open, or at once if it has none."""

    def __init__(self, instance: Instance, command: Sequence[str]) -> None:
        self._instance = instance
        # Gunicorn opens its port before it imports the application, which may fail. So wait for one of its workers.
        # Other programs may never close an empty connection, which is how the probe notices a worker.
        self._is_gunicorn = any(os.path.basename(word) == "gunicorn" for word in command)
        self._probe: AcceptProbe | None = None

    def is_ready(self) -> bool:
        if not self._instance.port:
            return True
        if self._probe is None:
            address = self._open_address()
            if address is None:
                return False
            if not self._is_gunicorn:
                return True
            self._probe = AcceptProbe(address)
        return self._probe.was_accepted()

    def _open_address(self) -> tuple[str | None, int] | None:
        for host in dict.fromkeys(("127.0.0.1", "::1", self._instance.ip)):
            try:
                socket.create_connection((host, self._instance.port), timeout=1.0).close()
            except OSError:
                continue
            return host, self._instance.port
        return None
