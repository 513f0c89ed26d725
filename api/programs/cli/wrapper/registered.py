"""Supervises the program of plain ``artemis run``."""

from __future__ import annotations

import signal
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

import click

from artemis.api.programs.cli.output import hint
from artemis.api.programs.cli.wrapper import crashes, programs
from artemis.api.programs.cli.wrapper.readiness import Readiness
from artemis.api.programs.cli.wrapper.relay import ENDING, Received, SignalRelay
from artemis.api.programs.cli.wrapper.settings import ProgramSettings
from artemis.client import ArtemisClient, Check, Instance, Registration
from artemis.client.registration.registrations import note_crash
from artemis.errors import ArtemisError

POLL_S = 0.1
"""Interval between attempts to connect to the program's port."""


@dataclass
class RegisteredProcess:
    """A child process that is registered once it listens, and drained before it is terminated."""

    _child: subprocess.Popen[bytes]
    _signals: SignalRelay
    _client: ArtemisClient
    _instance: Instance
    _ttl_ms: int
    _drain_s: float
    _announce: Callable[[], None]
    """Reads and prints what the registration is going to replace. It may take seconds if the registry hangs."""
    _settings: ProgramSettings
    _checks: Sequence[Check] = ()
    _reports_crash: bool = True
    _received: set[int] = field(default_factory=set)
    """The signals that were meant for the program."""
    _announcer: threading.Thread | None = None
    _registration: Registration | None = None
    _terminate_at: float | None = None
    """When to forward SIGTERM. None until one has arrived, infinity once it was forwarded."""

    def wait(self, readiness: Readiness) -> int:
        """Supervise the process until it exits, and return its exit code in the shell's convention."""
        while (code := self._child.poll()) is None:
            if self._registration is None and self._terminate_at is None and readiness.is_ready():
                if self._has_announced():
                    self._registration = self._client.register(
                        self._instance, self._ttl_ms, checks=self._checks, wait=False
                    )
            elif self._registration is not None and self._terminate_at is None and readiness.has_closed():
                hint(f"artemis: unlisted, because the process that had port {readiness.port} open has closed it")
                with suppress(ArtemisError):  # on failure, the lease expires by itself
                    # ``unregister`` leaves the instance listed if a previous run has renewed it too, so also remove it
                    # unconditionally.
                    self._registration.unregister()
                    body = {"instances": [self._registration.instance.to_dict()]}
                    self._client.request("/api/registry/unregister.json", body=body)
                self._registration = None
            if (received := self._next_signal()) is not None and not self._signals.ignores(received):
                self._received.add(received.number)
                self._forward(received, readiness)
            # A program that does not listen yet may have no handler for the signal, and would die from it.
            is_serving = self._registration is not None and self._terminate_at is None
            if is_serving and (number := self._settings.take_signal()) is not None:
                if number in ENDING:
                    self._received.add(number)
                self._forward(Received(number, is_for_group=False), readiness)
            if self._terminate_at is not None and time.monotonic() >= self._terminate_at:
                self._child.terminate()
                self._terminate_at = float("inf")
        if self._reports_crash and (crash := crashes.confirmed_crash(code, self._received, self._signals)):
            if self._registration is None:
                crashes.report_unregistered(self._client, self._instance, crash)
            else:
                note_crash(self._registration, crash)
        return programs.shell_code(code)

    def _has_announced(self) -> bool:
        """Run ``_announce`` once, in a thread so that signals are still forwarded, and return whether it has ended."""
        if self._announcer is None:
            context = click.get_current_context()

            def announce() -> None:
                with context.scope(cleanup=False):
                    self._announce()

            self._announcer = threading.Thread(target=announce, name="notice", daemon=True)
            self._announcer.start()
            self._announcer.join(POLL_S)  # a healthy registry responds sooner than the next poll
        return not self._announcer.is_alive()

    def _forward(self, received: Received, readiness: Readiness) -> None:
        child_has_it = received.has_reached(self._child.pid)
        if received.number == signal.SIGTERM and self._registration is not None and self._terminate_at is None:
            readiness.announce_drain()
            self._drain(self._registration)
            if child_has_it:
                if self._drain_s:
                    hint("artemis: no drain, because the program got SIGTERM too; send it only to artemis run")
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
            self._terminate_at = time.monotonic() + self._drain_s  # clients could not notice before now
        except ArtemisError as exc:
            hint(f"artemis: stopping, although it could not be unregistered: {exc}")
