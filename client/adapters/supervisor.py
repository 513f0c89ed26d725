"""Tells whether the parent of an ASGI worker replaces it, or stops the whole server.

A worker gets the same SIGTERM in both cases. Linux shows two facts in ``/proc`` that tell them apart: whether the
parent still has the sockets that it shared with the worker, and whether it has a new child that is still starting.
"""

from __future__ import annotations

import multiprocessing
import os
import sys
from contextlib import suppress
from pathlib import Path

from artemis.client.adapters.claims import ProcessClaim
from artemis.client.adapters.ports import listening_sockets
from artemis.client.adapters.server_internals import is_called_by
from artemis.client.adapters.uvicorn_server import UvicornServer

UVICORN_OVERLAPS_WORKERS = (0, 51)
"""From this version on, a reload stops a worker only after its successor serves."""


class Supervisor:
    """The parent process of this worker, which keeps the port open while a worker is replaced."""

    def __init__(self, *, is_gunicorn: bool, overlaps_workers: bool = False) -> None:
        self._is_gunicorn = is_gunicorn
        self._overlaps_workers = overlaps_workers
        self._pid = os.getppid()
        self._first_children = _children(self._pid)
        self._started = _started(os.getpid())
        self._shared = self._shared_sockets()

    @classmethod
    def detect(cls, server: UvicornServer | None) -> Supervisor | None:
        """Return the parent if it is Gunicorn or uvicorn. Other servers stop their workers without a signal."""
        if "gunicorn.arbiter" in sys.modules and os.environ.get("SERVER_SOFTWARE", "").startswith("gunicorn"):
            return cls(is_gunicorn=True)
        if is_called_by("gunicorn.workers"):  # in case a release drops ``gunicorn.arbiter`` or the variable
            return cls(is_gunicorn=True)
        if server is not None and multiprocessing.parent_process() is not None:
            return cls(is_gunicorn=False, overlaps_workers=server.version >= UVICORN_OVERLAPS_WORKERS)
        return None

    def _shared_sockets(self) -> set[str]:
        """Return the names of the sockets shared with the parent. Empty if ``/proc`` cannot be read."""
        try:
            own = sockets_of(os.getpid())
            if self._is_gunicorn:  # only listeners count, because a reload may close other sockets, such as syslog
                own = {descriptor: own.get(descriptor, "") for descriptor, _ in listening_sockets()}
            return set(own.values()).intersection(sockets_of(self._pid).values())
        except OSError:
            return set()

    def note_started(self) -> None:
        """Tell the other workers that this one is no longer starting."""
        self._started.hold()

    def has_dismissed_worker(self) -> bool | None:
        """Whether the parent has closed a socket that it shared with this worker. None if ``/proc`` cannot tell.

        Gunicorn closes its listeners when it stops. uvicorn closes the health-check socket of a worker it terminates.
        """
        if os.getppid() != self._pid:
            return True
        if not self._shared:
            return None
        try:
            return not self._shared.issubset(sockets_of(self._pid).values())
        except OSError:
            return None

    def replaces_worker(self) -> bool:
        """Whether a successor is on its way, so that the address has to stay listed even if no other worker serves."""
        if self._overlaps_workers:
            return False
        if self._is_gunicorn and self.has_dismissed_worker() is False:
            return True
        return any(map(self._is_starting, _children(self._pid) - self._first_children))

    def _is_starting(self, pid: int) -> bool:
        with suppress(OSError):
            # Only a child with the server's socket can be a worker, or the new master after SIGUSR2.
            if self._shared and self._shared.isdisjoint(sockets_of(pid).values()):
                return False
        return os.path.exists(f"/proc/{pid}") and not _started(pid).has_other_holder()


def _started(pid: int) -> ProcessClaim:
    return ProcessClaim(("started", pid))


def _children(pid: int) -> set[int]:
    try:
        return set(map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split()))
    except OSError:
        return set()


def sockets_of(pid: int) -> dict[int, str]:
    """Return the name of each socket of a process, by descriptor. Raises ``OSError``."""
    found = {}
    for path in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):  # closed meanwhile
            if (name := os.readlink(path)).startswith("socket:"):
                found[int(path.name)] = name
    return found
