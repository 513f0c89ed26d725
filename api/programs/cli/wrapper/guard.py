"""Runs a program under a lock, so that none of its processes outlives the lock.

A helper process, ``watchdog.py``, is the program's parent and enforces the lock's deadline. This module runs in the
``artemis`` process. It sends deadlines and signals to the watchdog, and kills the program's processes itself if the
watchdog is killed or paused. *Leftovers* are the processes that still run after the program has exited.
"""

from __future__ import annotations

import math
import os
import signal
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from typing import Self

from artemis.api.programs.cli.output import CommandError, hint, warn
from artemis.api.programs.cli.target import program_environment
from artemis.api.programs.cli.wrapper import helpers, job_control, programs, watchdog
from artemis.api.programs.cli.wrapper.relay import ENDING, STOPPING, SignalRelay
from artemis.api.programs.cli.wrapper.watchdog import Process, ProcessTree
from artemis.api.server import stderr
from artemis.client.coordination.keeper import MARGIN
from artemis.client.coordination.locks import LockHandle
from artemis.client.runtime import clock

EXIT_LOCK_LOST = 75
"""EX_TEMPFAIL of sysexits.h: the command was stopped, and may be run again."""
POLL_S = 0.02
"""How often the lock is checked."""
KILL_MARGIN = 1 / 50
"""Fraction of the TTL by which SIGKILL precedes the deadline of the lock, up to ``KILL_MARGIN_S_MAX``."""
KILL_MARGIN_S_MAX = 0.5
NAMED_MAX = 5


class GuardedProgram:
    """A program whose processes all end before the deadline of a lock. Leaving its ``with`` statement stops them."""

    def __init__(
        self,
        command: Sequence[str],
        lock: LockHandle,
        ttl_s: float,
        signals: SignalRelay,
        *,
        with_marker: bool = False,
        environment: Mapping[str, str] | None = None,
    ) -> None:
        """With ``with_marker``, the program inherits the write end of a pipe, which ``is_marker_closed`` observes."""
        self._with_marker = with_marker
        self._environment = environment or program_environment()
        self._marker: int | None = None
        self.lock_name = lock.name
        self._command = command
        self._lock = lock
        self._signals = signals
        self._ttl_s = ttl_s
        self._margin_s = min(KILL_MARGIN * ttl_s, KILL_MARGIN_S_MAX)
        self._lock_deadline = math.nan
        self._terminate_at = math.inf
        self._kill_at = math.inf
        self._kill_at_max = math.inf
        self._spares = False
        self._pid: int | None = None
        self._start_errno: int | None = None
        self._failure: str | None = None
        self._is_stopping = False
        self._is_done = False
        """Whether no process is left that has to be stopped."""
        self.exit_code: int | None = None
        """The program's exit code in the shell's convention, or None until it has exited."""
        self.return_code: int | None = None
        """As ``Popen.returncode``. Unlike ``exit_code``, it tells a signal from an exit status, and never changes."""
        self.received: dict[int, bool] = {}
        """Maps each signal received so far to whether it was last sent to the whole process group."""

    def __enter__(self) -> Self:
        self._is_subreaper = watchdog.become_subreaper()
        # A shell may have left us children of its own, for example those of ``<(…)``.
        self._unrelated = {each.pid for each in ProcessTree(os.getpid(), is_subreaper=True).scan()}
        with ExitStack() as cleanup:
            self._group = job_control.join_job(self._signals, self._warn_of_suspend)
            cleanup.callback(self._group.close)
            self._start_watchdog(cleanup)
            self._cleanup = cleanup.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        with self._cleanup:
            self._stop()
        if self._spares and (spared := [each for each in self._orphans().scan() if not each.is_zombie]):
            kind = "daemons" if all(map(is_daemon, spared)) else "processes"
            warn(f"{kind} go on without the lock: {names(spared)}")
        if self._start_errno is not None:
            raise programs.start_error(self._command, self._start_errno)

    @property
    def lost_reason(self) -> str | None:
        """Why the program had to be stopped, or None while it may run."""
        return self._lock.lost_reason or self._failure

    @property
    def is_running(self) -> bool:
        """Whether the program runs and may go on."""
        return self.exit_code is None and not self._is_done and self.lost_reason is None

    @property
    def has_leftovers(self) -> bool:
        """Whether the program has exited, and the lock is still held for other processes that it has started."""
        return self.exit_code is not None and not self._is_done and self.lost_reason is None

    @property
    def ending_signal(self) -> int | None:
        """A signal in ``received`` that asks the command to end, or None."""
        return next((number for number in ENDING if number in self.received), None)

    def poll(self) -> None:
        """Pass the deadline to the watchdog, wait briefly for a signal to forward, and read the watchdog's reports."""
        if self._update_deadline():
            self._channel.send("deadline", self._terminate_at, self._kill_at)
        self._group.poll()
        if self._pid is None and not self._channel.is_closed:  # signals stay queued until the program can get them
            self._read_reports(POLL_S)
            return
        had_exited = self.exit_code is not None
        self._forward_signal()
        self._read_reports(0)
        if self.has_leftovers and not had_exited:
            # Poll once more, because two things may still be on their way: our copy of the signal that ended the
            # program, and the watchdog's report that no process is left.
            self._group.poll()
            self._forward_signal()
            self._read_reports(0)

    def send_signal(self, number: int) -> None:
        """Send the program a signal of our own. One that asks it to stop counts as received."""
        if number in ENDING:
            self.received[number] = False
        self._channel.send("signal", number)

    def repeat_terminal_signals(self) -> None:
        """Make sure that the wrapper has its copy of a Ctrl-C or a hangup that only the program's group has got."""
        self._group.catch_up()

    def _forward_signal(self) -> None:
        """Wait briefly for a signal, and pass it on."""
        received = self._signals.receive(POLL_S)
        if received is None:
            return
        received = self._group.relay(received)
        if received.number not in STOPPING and not self._signals.ignores(received):
            self.received[received.number] = received.is_for_group
            if self._pid is not None and not received.has_reached(self._pid, self._group.id):
                self._channel.send("signal", received.number)

    # Processes that the program leaves behind

    def leftovers(self) -> list[Process]:
        """The processes that would be stopped now."""
        return [each for each in self._tree.scan() if not each.is_zombie]

    def spare_daemons(self) -> None:
        """From now on, neither wait for nor stop the processes that have left our session."""
        self._spares = True
        self._tree.session = os.getsid(0)
        self._channel.send("spare-daemons")

    def spare_all(self) -> None:
        """Let the leftovers run on without the lock."""
        self._spares = True
        self._is_done = True

    def kill_within(self, limit_s: float) -> None:
        """Send SIGKILL within ``limit_s`` from now if the processes get stopped, even if the TTL would allow longer."""
        self._kill_at_max = clock.now() + limit_s

    def is_marker_closed(self) -> bool:
        """Whether all processes have closed the inherited marker pipe. ``flock(1)`` would release its lock then."""
        with suppress(BlockingIOError):
            return self._marker is not None and not os.read(self._marker, 1 << 16)
        return False

    # The watchdog

    def _start_watchdog(self, cleanup: ExitStack) -> None:
        marker = None
        if self._with_marker:
            self._marker, writer = os.pipe()
            cleanup.callback(os.close, self._marker)
            os.set_blocking(self._marker, False)
            marker = helpers.inheritable_copy(writer)
            os.close(writer)
        try:
            self._watchdog, self._channel = helpers.start("watchdog.py")
        finally:
            if marker is not None:
                os.close(marker)
        cleanup.callback(os.close, self._channel.descriptor)
        self._signals.children.add(self._watchdog)

        self._tree = ProcessTree(self._watchdog.pid, is_subreaper=self._is_subreaper)
        self._update_deadline()
        variables = {"ARTEMIS_LOCK_NAME": self._lock.name, "ARTEMIS_LOCK_TOKEN": str(self._lock.token)}
        launch = {
            "command": list(self._command),
            "environment": {**self._environment, **variables},
            "ignored": self._signals.inherited,
            "blocked": sorted(signal.pthread_sigmask(signal.SIG_BLOCK, ())),
            "marker": marker,
            "group": self._group.id,
            "foreground": self._group.needs_terminal(),
            "clock": clock.CLOCK_ID,
            "terminate_at": self._terminate_at,
            "kill_at": self._kill_at,
        }
        self._channel.send("start", launch)
        os.set_blocking(self._channel.descriptor, False)  # a paused watchdog must not block us

    def _update_deadline(self) -> bool:
        """Follow the deadline of the lock, and return whether it has changed. Once stopping, it is not extended."""
        lock_deadline = self._lock.deadline
        if lock_deadline == self._lock_deadline:
            return False
        self._lock_deadline = lock_deadline
        # Convert to the watchdog's clock. Reading that clock first means that a pause between the two readings makes
        # the deadline early, not late.
        deadline = clock.now() - time.monotonic() + self._lock.deadline
        if self._is_stopping:
            self._kill_at = min(self._kill_at, deadline - self._margin_s)
        else:
            self._kill_at = deadline - self._margin_s
            self._terminate_at = deadline - MARGIN * self._ttl_s
        return True

    def _read_reports(self, timeout_s: float) -> None:
        for kind, *values in self._channel.receive(timeout_s):
            if kind == "started":
                self._pid = values[0]
                self._group.on_program_start()
                if not self._is_subreaper:
                    self._tree.groups = {values[0], self._group.id or values[0]}
            elif kind == "failed":
                self._start_errno = values[0]
            elif kind == "exited":
                self.return_code = values[0]
                self.exit_code = programs.shell_code(values[0])
                if not self._is_subreaper:
                    self._group.close()  # the helper process that leads the group would count as a leftover
            elif kind == "empty":
                self._is_done = True
            elif not self._is_stopping:
                self._failure = "no renewal reached the watchdog in time"
        if self._channel.is_closed and not self._is_done and not self._is_stopping:
            self._failure = self._failure or "the watchdog process was killed"

    def _stop(self) -> None:
        """Send SIGTERM to all processes, and wait until they have exited or have been killed at the deadline."""
        if not self._is_done:
            self._update_deadline()
            self._is_stopping = True
            self._terminate_at = 0.0
            self._kill_at = min(self._kill_at, self._kill_at_max)
            self._channel.send("deadline", self._terminate_at, self._kill_at)
        while not (self._is_done or self._channel.is_closed) and clock.now() < self._kill_at + self._margin_s / 2:
            self.poll()
        self._watchdog.kill()
        self._watchdog.wait()
        self._read_reports(0)
        self._group.close()
        if self._is_done:
            return

        # Kill the processes that the watchdog has left running.
        orphans = self._orphans()
        orphans.session = self._tree.session
        give_up_at = clock.now() + watchdog.KILL_S_MAX
        # A zombie counts until it is collected, because it may have started a process that the scan has missed.
        while (survivors := orphans.send(signal.SIGKILL)) and clock.now() < give_up_at:
            self._signals.reap_orphans()
            for zombie in [each for each in survivors if each.is_zombie]:
                with suppress(ChildProcessError):
                    os.waitpid(zombie.pid, os.WNOHANG)
        if survivors := [each for each in survivors if not each.is_zombie]:
            message = f"cannot stop {names(survivors)}, probably of another user; the lock no longer covers that work"
            raise CommandError(message, EXIT_LOCK_LOST, "lock-lost")

    def _orphans(self) -> ProcessTree:
        """The program's processes, after the watchdog has exited."""
        if not self._is_subreaper:
            return self._tree
        unrelated = {*self._unrelated, self._signals.witness_pid or 0}
        return ProcessTree(os.getpid(), is_subreaper=True, unrelated=unrelated)

    def _warn_of_suspend(self) -> None:
        """Tell the user what Ctrl-Z means for the lock."""
        remaining_s = max(0, int(self._terminate_at - clock.now()))
        hint(f"artemis: a stopped job cannot renew its lock; it is terminated unless continued within {remaining_s} s")
        stderr.drain()


def is_daemon(process: Process) -> bool:
    return process.has_left(os.getsid(0))


def names(processes: Sequence[Process]) -> str:
    shown = [f"{each.name} (pid {each.pid})" for each in processes[:NAMED_MAX]]
    if len(processes) > NAMED_MAX:
        shown.append(f"{len(processes) - NAMED_MAX} more")
    return ", ".join(shown) or "a process that is hidden from this user"
