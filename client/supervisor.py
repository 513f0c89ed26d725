"""Tells whether the parent of a web server's worker replaces it, or stops the whole server.

A worker gets the same SIGTERM in both cases. But Gunicorn closes its listening sockets before it stops, and keeps them
when it reloads. Linux shows that in ``/proc``. If the parent belongs to another user, its sockets are hidden, and
with ``--reuse-port`` it has none. The sign of a reload is then that it has just doubled its workers.
"""

from __future__ import annotations

import math
import multiprocessing
import os
import re
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

NEW_WORKER_S = 1.0
"""A worker counts as just started for this long."""


class Supervisor:
    """The parent process of this worker, which keeps the port open between two workers."""

    def __init__(self, *, is_gunicorn: bool) -> None:
        self.is_gunicorn = is_gunicorn
        self._pid = os.getppid()
        self._listeners: set[str] = set()
        """The names in ``/proc`` of the listening sockets that this worker shares with its parent."""

    @classmethod
    def detect(cls, sigterm_handler: object) -> Supervisor | None:
        """Return the parent if it is Gunicorn or uvicorn. Other servers stop their workers without a signal."""
        if "gunicorn.arbiter" in sys.modules and os.environ.get("SERVER_SOFTWARE", "").startswith("gunicorn"):
            return cls(is_gunicorn=True)
        if uvicorn_server(sigterm_handler) is not None and multiprocessing.parent_process() is not None:
            return cls(is_gunicorn=False)
        return None

    def note_listeners(self) -> None:
        """Remember this worker's listening sockets, which are closed by the time it exits."""
        with suppress(OSError):
            own = {name for descriptor, name in _sockets("self") if _is_listener(descriptor)}
            self._listeners = own.intersection(name for _, name in _sockets(str(self._pid)))

    def has_stopped_listening(self) -> bool | None:
        """Whether the parent has closed the sockets that it shared with this worker. None if that is hidden."""
        if os.getppid() != self._pid:
            return True
        if not self._listeners:
            return None
        try:
            return self._listeners.isdisjoint(name for _, name in _sockets(str(self._pid)))
        except OSError:
            return None

    def is_reloading(self) -> bool:
        """Whether the SIGTERM that this worker has just received is part of a reload.

        Since version 0.51, uvicorn stops a worker only after its successor serves, so the worker need not know. Earlier
        ones stop each worker right after they have started the successor of the previous one.
        """
        if not self.is_gunicorn:
            version = tuple(map(int, re.findall(r"\d+", sys.modules["uvicorn"].__version__)))
            if version >= (0, 51):
                return False
            return _age_s("self") >= NEW_WORKER_S and any(age_s < NEW_WORKER_S for age_s in self._worker_ages_s())
        has_stopped = self.has_stopped_listening()
        if has_stopped is None:
            return self._has_doubled_its_workers()
        return not has_stopped

    def _has_doubled_its_workers(self) -> bool:
        ages_s = self._worker_ages_s()
        new_count = sum(age_s < NEW_WORKER_S for age_s in ages_s)
        old_count = sum(NEW_WORKER_S <= age_s < math.inf for age_s in ages_s)
        return _age_s("self") >= NEW_WORKER_S and new_count >= max(1, old_count)

    def _worker_ages_s(self) -> list[float]:
        """Return the ages of the parent's children, or none if they are hidden."""
        try:
            siblings = Path(f"/proc/{self._pid}/task/{self._pid}/children").read_text().split()
        except OSError:
            return []
        return [_age_s(pid) for pid in siblings]


def uvicorn_server(sigterm_handler: object) -> Any:
    """Return the ``uvicorn.Server`` that handles SIGTERM in this process, or None under another server."""
    server = getattr(sigterm_handler, "__self__", None)
    return server if type(server).__module__.startswith("uvicorn") else None


def _sockets(pid: str) -> Iterator[tuple[int, str]]:
    """Yield the descriptor and the name of each socket of a process. Raises ``OSError``."""
    for path in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):  # closed meanwhile
            if (name := os.readlink(path)).startswith("socket:"):
                yield int(path.name), name


def _is_listener(descriptor: int) -> bool:
    with suppress(OSError), socket.socket(fileno=os.dup(descriptor)) as found:
        return bool(found.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN))
    return False


def _age_s(pid: str) -> float:
    """Seconds since a process was started. Infinite if it has ended."""
    try:
        # The start time is field 22. Field 2 is the command in parentheses, which may contain anything.
        started_ticks = int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[19])
    except OSError:
        return math.inf
    return time.clock_gettime(time.CLOCK_BOOTTIME) - started_ticks / os.sysconf("SC_CLK_TCK")
