"""``artemis run``: keeps a program registered while it runs.

The program behaves as if it had been started directly: it keeps the terminal, receives signals, and its exit code is
passed on. A registry outage neither stops nor delays it, unless it runs as the primary.
"""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any

import click

from artemis.api.cli.api_client import connect
from artemis.api.cli.checks import check_fields, check_options
from artemis.api.cli.completion import service_names
from artemis.api.cli.options import CliCommand, seconds, seconds_or_zero
from artemis.api.cli.output import EXIT_USAGE, CommandError, hint, printable
from artemis.api.cli.register import instance_fields, instance_options
from artemis.api.cli.wrapper import programs
from artemis.api.cli.wrapper.relay import ENDING, Received, SignalRelay
from artemis.errors import ArtemisError

if TYPE_CHECKING:
    from artemis.client import ArtemisClient, Check, Instance, Lock, Registration
    from artemis.client.serving import AcceptProbe

POLL_S = 0.1
"""Interval between attempts to connect to the program's port."""
STANDBY_S = 1.0
"""How long a deposed primary delays its successor to register as ``starting`` first."""


@click.command(cls=CliCommand, short_help="Run a program and keep it registered.")
@click.argument("service", shell_complete=service_names)
@click.argument("command", metavar="-- COMMAND…", nargs=-1, required=True, type=click.UNPROCESSED)
@click.option(
    "--instance", metavar="NAME", default="", help="The instance id. [default: HOSTNAME-PORT, or HOSTNAME-PID]"
)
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
@click.option("--primary", is_flag=True, help="Compete to be the primary of SERVICE, and run COMMAND only while it is.")
def run(
    service: str, command: tuple[str, ...], instance: str, ttl: float, drain: float, primary: bool, **given: Any
) -> int:
    """Run COMMAND, and keep it registered as an instance of SERVICE once it accepts connections at its port.

    After SIGTERM, the instance is unregistered first. The exit code is that of COMMAND, or 128 + the number of the
    signal that ended it. The program keeps running if no node responds.

    With --primary, COMMAND starts when the instance is elected, with the fencing token in ARTEMIS_LOCK_TOKEN. It is
    stopped before another instance can be elected, also if no node responds for most of --ttl, and then competes
    again. Such a program needs no port, so this also runs a scheduler on exactly one of several machines.

    Example: artemis run orders --port 8080 -- gunicorn orders:app
    """
    from artemis.client import Check, Instance

    if primary and click.get_current_context().get_parameter_source("drain") != click.core.ParameterSource.DEFAULT:
        raise CommandError(
            "--drain cannot be combined with --primary: the successor starts after the program", EXIT_USAGE
        )
    fields = instance_fields(service, instance, given, needs_address=not primary)
    checks = [Check(**check) for check in check_fields(given, fields["url"])]
    has_address = given["port"] or given["url"]
    probes_instance = any(each.type != "ttl" and each.url in (None, "/") and not each.address for each in checks)
    if probes_instance and not has_address:  # the cluster would refuse it, and the candidate would wait for ever
        raise CommandError("--check needs --port, or an address of its own such as tcp=HOST:PORT", EXIT_USAGE)
    ttl_ms = round(ttl * 1000)
    with SignalRelay() as signals:
        with connect() as client:  # first, so that a bad option does not leave the program running unsupervised
            signals.start()
            programs.show_client_log()
            if primary:
                code = _Candidate(command, signals, client, Instance(**fields), ttl_ms, checks).run()
            else:
                child = programs.start(command, signals)
                process = _RegisteredProcess(child, signals, client, Instance(**fields), ttl_ms, drain, checks)
                code = process.wait(_Readiness(Instance(**fields), command))
        return signals.finish(code)


@dataclass
class _RegisteredProcess:
    """A child process that is registered once it listens, and drained before it is terminated."""

    _child: subprocess.Popen[bytes]
    _signals: SignalRelay
    _client: ArtemisClient
    _instance: Instance
    _ttl_ms: int
    _drain_s: float
    _checks: Sequence[Check] = ()
    _registration: Registration | None = None
    _terminate_at: float | None = None
    """When to forward SIGTERM. None until one has arrived, infinity once it was forwarded."""

    def wait(self, readiness: _Readiness) -> int:
        """Supervise the process until it exits, and return its exit code in the shell's convention."""
        while (code := self._child.poll()) is None:
            if self._registration is None and self._terminate_at is None and readiness.is_ready():
                self._registration = self._client.register(
                    self._instance, self._ttl_ms, checks=self._checks, wait=False
                )
            if (received := self._next_signal()) is not None:
                self._forward(received)
            if self._terminate_at is not None and time.monotonic() >= self._terminate_at:
                self._child.terminate()
                self._terminate_at = float("inf")
        return programs.shell_code(code)

    def _forward(self, received: Received) -> None:
        child_has_it = received.has_reached(self._child.pid)
        if received.number == signal.SIGTERM and self._registration is not None and self._terminate_at is None:
            self._drain(self._registration)
            if child_has_it:
                self._terminate_at = float("inf")
        elif not child_has_it:
            self._child.send_signal(received.number)

    def _next_signal(self) -> Received | None:
        """Wait for a signal to forward. Returns None when the process or a deadline needs checking instead."""
        if self._terminate_at is not None:
            timeout_s = max(0.0, min(self._terminate_at - time.monotonic(), 3600.0))
        else:
            timeout_s = POLL_S if self._registration is None else 3600.0
        return self._signals.receive(timeout_s)

    def _drain(self, registration: Registration) -> None:
        """Unregister, and give clients time to notice before the program is terminated."""
        self._terminate_at = time.monotonic() + self._drain_s
        try:
            registration.unregister()
        except ArtemisError as exc:
            hint(f"artemis: stopping, although it could not be unregistered: {exc}")


@dataclass
class _Candidate:
    """An instance that runs its program only while it is the primary.

    It is registered as ``starting`` while it waits, so that it gets no traffic, and as ``up`` once the program listens.
    """

    _command: Sequence[str]
    _signals: SignalRelay
    _client: ArtemisClient
    _instance: Instance
    _ttl_ms: int
    _checks: Sequence[Check] = ()
    _terms: SimpleQueue[threading.Event] = field(default_factory=SimpleQueue)
    """One event for each election, which the main thread sets when the program of that term is gone."""

    def run(self) -> int:
        """Compete until the program exits by itself or a signal ends the wait. Return the exit code."""
        from artemis.api.cli.wrapper import guard

        if shutil.which(self._command[0]) is None:  # rather now than at the first failover
            raise CommandError(
                f"{self._command[0]}: not found, or not executable", programs.EXIT_NOT_FOUND, "not-started"
            )
        registration = self._register("starting")
        campaign = self._client.campaign(
            registration, on_elected=self._wait_out_term, ttl_ms=self._ttl_ms, standby=True
        )
        hint(f"artemis: waiting to become the primary of {printable(self._instance.service_id)}")
        while True:
            if not self._terms.empty():
                term_ended = self._terms.get()
                try:
                    if (code := self._serve(campaign.lock)) is not None:
                        return code
                finally:
                    term_ended.set()
            elif (received := self._signals.receive(guard.POLL_S)) and received.number in ENDING:
                return 128 + received.number
            elif (error := campaign.last_error) is not None and not programs.is_temporary(error):
                raise error

    def _wait_out_term(self) -> None:
        """Hand an election to the main thread. The campaign releases the lock only after this has returned."""
        term_ended = threading.Event()
        self._terms.put(term_ended)
        term_ended.wait()

    def _serve(self, lock: Lock) -> int | None:
        """Run the program for one term. Return its exit code, or None if the instance was deposed."""
        from artemis.api.cli.wrapper.guard import GuardedProgram

        hint(f"artemis: elected with the token {lock.token}")
        registration: Registration | None = None
        readiness = _Readiness(self._instance, self._command)
        with GuardedProgram(self._command, lock, self._ttl_ms / 1000, self._signals) as program:
            # No drain after SIGTERM: clients have nowhere to go until the successor starts, after this program.
            while program.is_running:
                program.poll()
                is_starting = registration is None and program.is_running and signal.SIGTERM not in program.received
                if is_starting and readiness.is_ready():
                    registration = self._register(self._instance.status)
            program.wait_for_leftovers(is_primary=True)
            if (reason := program.lost_reason) is None:
                return program.exit_code
            hint(f"artemis: no longer the primary, because {reason}; stopping the program")
            if signal.SIGTERM not in program.received:
                program.received.clear()  # the program has survived them
        if program.ending_signal is not None:
            return 128 + program.ending_signal
        lock.release()  # the watchdog may have ended the term, and not the cluster
        # If this change arrived during the next term, it would end that term.
        self._register("starting").wait(STANDBY_S)
        return None

    def _register(self, status: str | None) -> Registration:
        instance = self._instance.replace(status=status)
        return self._client.register(instance, self._ttl_ms, checks=self._checks, wait=False)


class _Readiness:
    """Tells when a program is ready for calls: when its port is open, or at once if it has none."""

    def __init__(self, instance: Instance, command: Sequence[str]) -> None:
        self._instance = instance
        # Gunicorn opens its port before it imports the application, which may fail. So wait for one of its workers.
        # Other programs may never close an empty connection, which is how the probe notices a worker.
        self._is_gunicorn = any(os.path.basename(word) == "gunicorn" for word in command)
        self._probe: AcceptProbe | None = None

    def is_ready(self) -> bool:
        from artemis.client.serving import AcceptProbe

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
