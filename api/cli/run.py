"""``artemis run``: keeps a program registered while it runs.

The program behaves as if it had been started directly: it keeps the terminal, receives signals, and its exit code is
passed on. A registry outage neither stops nor delays it.
"""

from __future__ import annotations

import logging
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Any

import click

from artemis.api.cli.api_client import connect
from artemis.api.cli.checks import check_fields, check_options
from artemis.api.cli.completion import service_names
from artemis.api.cli.options import CliCommand, options, seconds, seconds_or_zero
from artemis.api.cli.output import CommandError, hint
from artemis.api.cli.register import instance_fields, instance_options
from artemis.errors import ArtemisError

if TYPE_CHECKING:
    from artemis.client import ArtemisClient, Check, Instance, Registration

POLL_S = 0.1
"""Interval between attempts to connect to the program's port."""
EXIT_NOT_EXECUTABLE, EXIT_NOT_FOUND = 126, 127
"""The exit codes that shells use."""
_FORWARDED_SIGNALS = ("SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2")


@click.command(cls=CliCommand, short_help="Run a program and keep it registered.")
@click.argument("service", shell_complete=service_names)
@click.argument("command", metavar="-- COMMAND…", nargs=-1, required=True, type=click.UNPROCESSED)
@click.option("--instance", metavar="NAME", default="", help="The instance id. [default: HOSTNAME-PORT]")
@instance_options
@check_options
@click.option("--ttl", metavar="TIME", type=seconds, default="20s", show_default=True, help="Lease TTL.")
@click.option(
    "--drain",
    metavar="TIME",
    type=seconds_or_zero,
    default="3s",
    show_default=True,
    help="Delay between unregistering and forwarding SIGTERM, so that clients can move away.",
)
def run(service: str, command: tuple[str, ...], instance: str, ttl: float, drain: float, **given: Any) -> int:
    """Run COMMAND, and keep it registered as an instance of SERVICE once it accepts connections at its port.

    After SIGTERM, the instance is unregistered first. The exit code is that of COMMAND, or 128 + the number of the
    signal that ended it. The program keeps running if no node responds.

    Example: artemis run orders --port 8080 -- gunicorn orders:app
    """
    from artemis.client import Check, Instance

    fields = instance_fields(service, instance, given)
    checks = [Check(**check) for check in check_fields(given, fields["url"])]
    with connect() as client:  # first, so that a bad option does not leave the program running unsupervised
        signals = _queue_signals()
        try:
            child = subprocess.Popen(command)
        except OSError as exc:
            exit_code = EXIT_NOT_FOUND if isinstance(exc, FileNotFoundError) else EXIT_NOT_EXECUTABLE
            raise CommandError(f"{command[0]}: {exc.strerror}", exit_code, "not-started") from exc
        if not options().quiet:
            log = logging.StreamHandler()
            log.setFormatter(logging.Formatter("artemis: %(message)s"))
            logging.getLogger("artemis.client").addHandler(log)
        return _RegisteredProcess(child, signals, client, Instance(**fields), round(ttl * 1000), drain, checks).wait()


def _queue_signals() -> SimpleQueue[int]:
    """Install handlers that put signals on the returned queue. SIGCHLD only wakes up its reader."""
    signals = SimpleQueue[int]()
    for name in (*_FORWARDED_SIGNALS, "SIGCHLD"):
        signal.signal(getattr(signal, name), lambda number, _: signals.put(number))
    return signals


@dataclass
class _RegisteredProcess:
    """A child process that is registered once it listens, and drained before it is terminated."""

    _child: subprocess.Popen[bytes]
    _signals: SimpleQueue[int]
    _client: ArtemisClient
    _instance: Instance
    _ttl_ms: int
    _drain_s: float
    _checks: Sequence[Check] = ()
    _registration: Registration | None = None
    _terminate_at: float | None = None
    """When to forward SIGTERM. None until one has arrived, infinity once it was forwarded."""

    def wait(self) -> int:
        """Supervise the process until it exits, and return its exit code in the shell's convention."""
        while (code := self._child.poll()) is None:
            if self._registration is None and self._terminate_at is None and self._is_listening():
                self._registration = self._client.register(
                    self._instance, self._ttl_ms, checks=self._checks, wait=False
                )
            number = self._next_signal()
            if number == signal.SIGTERM and self._registration is not None and self._terminate_at is None:
                self._drain(self._registration)
            elif number is not None:
                self._child.send_signal(number)
            if self._terminate_at is not None and time.monotonic() >= self._terminate_at:
                self._child.terminate()
                self._terminate_at = float("inf")
        return code if code >= 0 else 128 - code

    def _next_signal(self) -> int | None:
        """Wait for a signal to forward. Returns None when the process or a deadline needs checking instead."""
        if self._terminate_at is not None:
            timeout_s = max(0.0, min(self._terminate_at - time.monotonic(), 3600.0))
        else:
            timeout_s = POLL_S if self._registration is None else 3600.0
        try:
            number = self._signals.get(timeout=timeout_s)
        except Empty:
            return None
        # The terminal sends Ctrl-C to the whole process group, so forwarding it would deliver it twice.
        child_got_it = number == signal.SIGINT and sys.stdin is not None and sys.stdin.isatty()
        return None if number == signal.SIGCHLD or child_got_it else number

    def _is_listening(self) -> bool:
        """Whether the program accepts connections on its port. True if it has no port."""
        if not self._instance.port:
            return True
        for host in dict.fromkeys(("127.0.0.1", "::1", self._instance.ip)):
            try:
                socket.create_connection((host, self._instance.port), timeout=1.0).close()
            except OSError:
                continue
            return True
        return False

    def _drain(self, registration: Registration) -> None:
        """Unregister, and give clients time to notice before the program is terminated."""
        self._terminate_at = time.monotonic() + self._drain_s
        try:
            registration.unregister()
        except ArtemisError as exc:
            hint(f"artemis: stopping, although it could not be unregistered: {exc}")
