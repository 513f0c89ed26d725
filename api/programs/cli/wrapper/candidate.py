"""Supervises the program of ``artemis run --primary``."""

from __future__ import annotations

import math
import shutil
import signal
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from queue import SimpleQueue

from artemis.api.programs.cli.output import CommandError, hint, printable, warn
from artemis.api.programs.cli.wrapper import crashes, flags, guard, leftovers, programs
from artemis.api.programs.cli.wrapper.readiness import ProgramPort, Readiness
from artemis.api.programs.cli.wrapper.relay import ENDING, SignalRelay
from artemis.api.programs.cli.wrapper.settings import ProgramSettings
from artemis.client import ArtemisClient, Campaign, Check, Instance, Registration
from artemis.client.coordination.campaigns import detach_instance
from artemis.client.registration.registrations import note_crash
from artemis.client.runtime.blocking import run_sync
from artemis.errors import ArtemisError

STANDBY_S = 1.0
"""How long a deposed primary waits for its registration as ``starting``. This can delay its successor."""


@dataclass
class Candidate:
    """An instance that runs its program only while it is the primary.

    It is registered as ``starting`` while it waits, so that it gets no traffic, and as ``up`` once the program listens.
    """

    _command: Sequence[str]
    _signals: SignalRelay
    _client: ArtemisClient
    _instance: Instance
    _port: ProgramPort
    _ttl_ms: int
    _settings: ProgramSettings
    _checks: Sequence[Check] = ()
    _leftovers: flags.LeftoverPolicy | None = None
    _reports_crash: bool = True
    _start_timeout_s: float = math.inf
    """How long after its election the program may take to listen, and to pass its checks."""
    _registration: Registration = field(init=False)
    _terms: SimpleQueue[threading.Event] = field(default_factory=SimpleQueue)
    """One event per election won. The main thread sets it once all processes of that term's program have ended."""

    def run(self) -> int:
        """Compete until the program exits by itself or a signal ends the wait. Return the exit code."""
        if shutil.which(self._command[0]) is None:  # fail now, rather than at the first failover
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
                    if (code := self._serve(campaign)) is not None:
                        return code
                finally:
                    term_ended.set()
            elif (received := self._signals.receive(guard.POLL_S)) and received.number in ENDING:
                if not self._signals.ignores(received):
                    return 128 + received.number
            elif (error := campaign.last_error) is not None and not programs.is_temporary(error):
                raise error

    def _wait_out_term(self) -> None:
        """Hand an election to the main thread. The campaign releases the lock only after this has returned."""
        term_ended = threading.Event()
        self._terms.put(term_ended)
        term_ended.wait()

    def _serve(self, campaign: Campaign) -> int | None:
        """Run the program for one term. Return its exit code, or None if the instance was deposed or resigns."""
        lock = campaign.lock
        hint(f"artemis: elected with the token {lock.token}")
        self._settings.reload_variables()  # a standby may have waited for months
        readiness = Readiness(self._instance, self._command, self._port)
        # By default, the program's daemons may finish before they are stopped, as long as they hold an inherited
        # descriptor (the marker) and so may still write. Daemons that close it, like ``gpg-agent``, are not awaited.
        with_marker = self._leftovers is None
        ttl_s = self._ttl_ms / 1000
        with guard.GuardedProgram(
            self._command, lock, ttl_s, self._signals, with_marker=with_marker, environment=self._settings.environment()
        ) as program:
            if not self._supervise(program, readiness):
                reason: str | None = f"the program was not ready within {self._start_timeout_s:g} s"
            elif program.has_leftovers:
                self._report_crash(program)
                self._hand_over(program, campaign)
                return program.exit_code
            elif (reason := program.lost_reason) is None:
                self._report_crash(program)
                return program.exit_code
            hint(f"artemis: no longer the primary, because {reason}; stopping the program")
            if signal.SIGTERM not in program.received:
                program.received.clear()  # the program has survived the earlier signals, so they must not end us
        if program.ending_signal is not None:
            return 128 + program.ending_signal
        lock.release()  # the lock may still be held, if a deadline of ours has ended the term
        # Wait for the status change: if it reached the cluster during our next term, it would end that term.
        self._register("starting").wait(STANDBY_S)
        return None

    def _supervise(self, program: guard.GuardedProgram, readiness: Readiness) -> bool:
        """List the instance once the program listens, and wait until it ends. False if it starts too slowly."""
        is_listed, ready_by = False, time.monotonic() + self._start_timeout_s
        is_failing = threading.Event()
        # No drain after SIGTERM: clients have nowhere to go until the successor starts, after this program.
        while self._is_serving(program):
            program.poll()
            if signal.SIGTERM in program.received or not self._is_serving(program):
                continue
            if is_listed and (number := self._settings.take_signal()) is not None:
                program.send_signal(number)
            if not is_listed and readiness.is_ready():
                self._register(self._instance.status)
                is_listed = True
            elif time.monotonic() >= ready_by:
                if not is_listed:
                    return False
                ready_by = math.inf
                if self._checks:  # in a thread, because a slow cluster must not delay deadlines and signals
                    threading.Thread(
                        target=self._set_if_unlisted, args=(is_failing,), name="start", daemon=True
                    ).start()
            elif is_failing.is_set():
                return False
        return True

    def _set_if_unlisted(self, event: threading.Event) -> None:
        """Ask whether the checks of the instance still hide it. Without a response, the program may go on."""
        with suppress(ArtemisError):
            found = self._client.lookup(self._instance.service_id, rule=None).instances
            if not any(each.key.instance_id == self._instance.key.instance_id for each in found):
                event.set()

    def _is_serving(self, program: guard.GuardedProgram) -> bool:
        leftovers_serve = self._leftovers == "wait-all" and program.has_leftovers and program.ending_signal is None
        return program.is_running or leftovers_serve

    def _report_crash(self, program: guard.GuardedProgram) -> None:
        """Report a crash of a program that has exited during its term. One that lost the lock was stopped by us."""
        if self._reports_crash and program.return_code:
            program.repeat_terminal_signals()
            if crash := crashes.confirmed_crash(program.return_code, program.received, self._signals):
                note_crash(self._registration, crash)

    def _hand_over(self, program: guard.GuardedProgram, campaign: Campaign) -> None:
        """Unregister the instance of an exited program, and keep the lock while its remaining processes finish."""
        # In a thread, because a slow cluster must not delay deadlines and signals.
        threading.Thread(target=self._unlist, args=(campaign,), name="unlist", daemon=True).start()
        leftovers.after_primary(program, self._leftovers)
        if (reason := program.lost_reason) is not None:
            warn(f"lost the lock, because {reason}; stopping what the program has left behind")

    def _unlist(self, campaign: Campaign) -> None:
        try:
            run_sync(detach_instance(campaign))  # unlink lock and instance, or unregistering would revoke the lock
            self._registration.unregister()
        except ArtemisError as exc:
            if campaign.is_primary:  # otherwise the leftovers have ended meanwhile
                warn(f"the instance stays listed until the lock is released: {exc}")

    def _register(self, status: str | None) -> Registration:
        instance = self._instance.replace(status=status)
        self._registration = self._client.register(instance, self._ttl_ms, checks=self._checks, wait=False)
        return self._registration
