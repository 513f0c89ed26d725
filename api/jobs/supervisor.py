"""Runs a node's child processes (workers, DNS, xDS and prober) and restarts them with exponential backoff."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import NoReturn

from artemis.common.backoff import ExponentialBackoff

logger = logging.getLogger(__name__)

BACKOFF_S_MIN = 0.25
BACKOFF_S_MAX = 10.0
STABLE_S = 5.0
"""Uptime after which the backoff starts again from its minimum."""
TICK_S = 1.0
SILENT_TICKS_MAX = 10
"""A child is restarted after this many ticks without a message.

Counting ticks instead of time keeps a stall of the node itself from counting against the child.
"""
START_TICKS_MAX = 60
REPORTED_S = 300.0
"""How long a failure is reported after the restart.

Otherwise a crash loop would go unnoticed, because the process is up most of the time.
"""


@dataclass(eq=False)
class ChildState:
    """The state of a child process, as the node's health endpoints report it."""

    name: str
    required: bool
    """Whether the node is unready while this process is down."""
    problem: str | None
    """Why the process is not serving, or None if it is."""
    failures: int = 0
    warning: str | None = None
    """What an operator should know although the process is serving."""
    dropped_log_lines: int = 0
    """The total across restarts. Always 0 for a worker, which has metrics of its own."""
    last_failure: str | None = None
    failed_at: float = 0.0
    """The time of the last failure, on the monotonic clock, which the processes of a node share."""

    def recent_failure(self) -> str | None:
        """Describe the last failure, unless it is older than ``REPORTED_S``."""
        if self.last_failure is None or time.monotonic() - self.failed_at >= REPORTED_S:
            return None
        state = "is down" if self.problem else "was restarted"
        return f"the {self.name} process {state}, because {self.last_failure} (failure {self.failures}); see the log"


class ChildProcess(ChildState):
    """One supervised child process, across its restarts."""

    def __init__(self, name: str, module: str, *, required: bool) -> None:
        super().__init__(name, required, "it is starting")
        self._module = module
        self._process: subprocess.Popen[bytes] | None = None
        self._up_since: float | None = None
        self._dropped_before_start = 0
        self._ticks_left = START_TICKS_MAX

    def spawn(
        self, arguments: Sequence[str], pass_fds: Sequence[int], environment: Mapping[str, str] | None = None
    ) -> subprocess.Popen[bytes]:
        """Start the process. Only the ``session`` of ``supervise`` may call this. Raises ``OSError``."""
        # -P keeps the working directory off sys.path, so a stray dns.py there is never imported. -I would also ignore
        # PYTHONPATH and the user's site-packages, where this package or a discovery filter may be installed.
        command = (sys.executable, "-P", "-m", self._module, *arguments)
        # Block the signals while spawning: the child inherits the mask and keeps it, from its first instruction on.
        # Only the node should handle them, but a terminal or a service manager signals the whole process group.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGINT, signal.SIGTERM, signal.SIGHUP))
        try:
            self._process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, pass_fds=pass_fds, env={**os.environ, **(environment or {})}
            )
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        self._dropped_before_start = self.dropped_log_lines
        logger.info("%s started as process %d", self.name, self._process.pid)
        return self._process

    async def converse(
        self,
        spawn: Callable[[int], object],
        talk: Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[NoReturn]],
    ) -> str:
        """A session for ``supervise``: talk to a new process over a socket until it exits or falls silent.

        ``spawn`` starts the process with the file descriptor of its end. ``talk`` must call ``note_alive`` whenever it
        hears from the process.
        """
        near, far = socket.socketpair()
        with near, far:
            spawn(far.fileno())
            reader, writer = await asyncio.open_unix_connection(sock=near.dup())
        self._ticks_left = START_TICKS_MAX
        watchdog = asyncio.create_task(self._abort_when_silent(writer))
        try:
            await talk(reader, writer)
        except (asyncio.IncompleteReadError, ConnectionError):
            return "it does not respond" if watchdog.done() else "it has exited"
        finally:
            watchdog.cancel()
            writer.close()

    async def _abort_when_silent(self, writer: asyncio.StreamWriter) -> None:
        while self._ticks_left > 0:
            await asyncio.sleep(TICK_S)
            self._ticks_left -= 1
        writer.transport.abort()

    def note_alive(self) -> None:
        """Record a sign of life from the process."""
        self._ticks_left = SILENT_TICKS_MAX

    def mark_up(self) -> None:
        """Record that the process has finished starting and is serving."""
        self.problem = None
        self._up_since = self._up_since or time.monotonic()

    def note_dropped_lines(self, count: int) -> None:
        """Record how many log lines the running process has dropped since it started."""
        self.dropped_log_lines = self._dropped_before_start + count

    async def supervise(self, session: Callable[[], Awaitable[str | None]]) -> NoReturn:
        """Keep the process running until cancelled.

        ``session`` calls ``spawn`` and talks to the process for as long as it is usable. It returns what went wrong, or
        None for a planned restart. The process is then killed.
        """
        backoff = ExponentialBackoff(BACKOFF_S_MIN, BACKOFF_S_MAX)
        while True:
            failure = await self._run_once(session)
            if failure is None or (self._up_since and time.monotonic() - self._up_since >= STABLE_S):
                backoff.reset()
            delay_s = backoff.next_delay_s()
            self._up_since = None
            if failure is not None:
                self.failures += 1
                self.last_failure = failure
                self.failed_at = time.monotonic()
                logger.error("the %s process is restarted in %g s, because %s", self.name, delay_s, failure)
            await asyncio.sleep(delay_s)

    async def _run_once(self, session: Callable[[], Awaitable[str | None]]) -> str | None:
        failure = None
        try:
            failure = await session()
        except OSError as exc:
            failure = f"it cannot run: {exc}"
        except Exception as exc:
            logger.exception("unexpected error while talking to the %s process", self.name)
            failure = f"of an internal error: {exc!r}"
        finally:
            self.problem = failure or "it is restarting"
            process, self._process = self._process, None
            if process is not None:
                process.kill()  # children hold no state that needs saving
                await asyncio.to_thread(process.wait)
        return failure
