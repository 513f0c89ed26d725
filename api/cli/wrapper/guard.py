"""Runs a program under a lock, so that none of its processes outlives the lock.

``watchdog`` is the program's parent and enforces the deadline. This side passes on deadlines and signals, decides about
the processes that the program leaves behind, and takes over if the watchdog itself is killed or paused.
"""

from __future__ import annotations

import fcntl
import math
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Self

from artemis.api.cli import watchdog
from artemis.api.cli.output import CommandError, hint, warn
from artemis.api.cli.watchdog import Channel, Process, ProcessTree
from artemis.api.cli.wrapper import programs
from artemis.api.cli.wrapper.relay import ENDING, SignalRelay
from artemis.api.server import stderr
from artemis.client.coordination.keeper import MARGIN
from artemis.client.coordination.locks import LockHandle
from artemis.client.runtime import clock

EXIT_LOCK_LOST = 75
"""EX_TEMPFAIL of sysexits.h: the command was stopped, and may be run again."""
POLL_S = 0.02
"""How often the lock is checked."""
KILL_MARGIN = 1 / 50
"""Part of the TTL by which SIGKILL precedes the deadline of the lock, up to the next value."""
KILL_MARGIN_S_MAX = 0.5

SCAN_S = 0.25
"""Interval at which the processes that the program has left behind are listed."""
SETTLE_S = 2.0
"""How long leftover processes may run before a message names them, or before SIGTERM if the command is ending."""
LEFTOVER_S = 60.0
"""How long leftover processes may hold the lock while all but daemons are idle. Also the interval of the warning."""
NAMED_MAX = 5
FIRST_DESCRIPTOR = 10
"""Lowest descriptor that we pass on. Scripts use the lower ones, and 0 to 2 may be closed."""


class GuardedProgram:
    """A program whose processes all end before the deadline of a lock. Leaving its ``with`` statement stops them."""

    def __init__(self, command: Sequence[str], lock: LockHandle, ttl_s: float, signals: SignalRelay) -> None:
        self._command = command
        self._lock = lock
        self._signals = signals
        self._suspend_handler = signal.getsignal(signal.SIGTSTP)
        self._ttl_s = ttl_s
        self._margin_s = min(KILL_MARGIN * ttl_s, KILL_MARGIN_S_MAX)
        self._lock_deadline = math.nan
        self._terminate_at = math.inf
        self._kill_at = math.inf
        self._pid: int | None = None
        self._start_errno: int | None = None
        self._failure: str | None = None
        self._is_stopping = False
        self._is_done = False
        """Whether no process is left that has to be stopped."""
        self.exit_code: int | None = None
        """The program's exit code in the shell's convention, or None until it has exited."""
        self.received: dict[int, bool] = {}
        """The signals so far, and whether the last of each kind was for the whole process group."""

    def __enter__(self) -> Self:
        self._is_subreaper = watchdog.become_subreaper()
        # A shell may have left us children of its own, for example those of ``<(…)``.
        self._unrelated = {each.pid for each in ProcessTree(os.getpid(), is_subreaper=True).scan()}
        self._start_watchdog()
        return self

    def __exit__(self, *_: object) -> None:
        try:
            self._stop()
        finally:
            signal.signal(signal.SIGTSTP, self._suspend_handler)
            os.close(self._channel.descriptor)
            os.close(self._marker)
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
    def ending_signal(self) -> int | None:
        """A signal in ``received`` that asks the command to end, or None."""
        return next((number for number in ENDING if number in self.received), None)

    def poll(self) -> None:
        """Pass the deadline to the watchdog, wait briefly for a signal to forward, and read the watchdog's reports."""
        if self._update_deadline():
            self._channel.send("deadline", self._terminate_at, self._kill_at)
        if self._pid is None and not self._channel.is_closed:  # signals stay queued until the program can get them
            self._read_reports(POLL_S)
            return
        received = self._signals.receive(POLL_S)
        self._read_reports(0)
        if received is None:
            return
        if received.number == signal.SIGTSTP:
            self._suspend()
            return
        self.received[received.number] = received.is_for_group
        if self._pid is not None and not received.has_reached(self._pid):
            self._channel.send("signal", received.number)

    # Processes that the program leaves behind

    def wait_for_leftovers(self, *, is_primary: bool) -> None:
        """After the program has exited, hold the lock for the processes that it has left behind, such as ``>(gzip)``.

        Those that still run when this returns are stopped, except for the daemons of a program that is no primary.
        """
        if self.exit_code is None:
            return
        if self.received.get(self.exit_code - 128) is False:
            return  # a signal has ended the program alone, typically a shell whose worker knows nothing of it yet
        has_failed = self.exit_code != 0
        is_ending = signal.SIGTERM in self.received or (has_failed and (is_primary or self.ending_signal is not None))
        if is_ending:
            give_up_at = clock.now() + SETTLE_S
            while self._may_wait and clock.now() < give_up_at:
                self.poll()
        else:
            self.received.clear()
            self._wait_while_active()
        if not self._may_wait:
            return

        if not is_ending and self.ending_signal is not None:
            is_ending = True
            self.exit_code = 128 + self.ending_signal  # the work is incomplete, whatever the program has reported
        left = self._leftovers()
        spares_daemons = not (is_primary or is_ending)
        if spares_daemons:
            self._channel.send("spare-daemons")
        spared = [each for each in left if spares_daemons and _is_daemon(each)]
        if spared:
            warn(f"daemons go on without the lock: {_names(spared)}")
        if stopped := [each for each in left if each not in spared]:
            warn(f"stopping what the program has left behind: {_names(stopped)}")

    def _leftovers(self) -> list[Process]:
        return [each for each in self._tree.scan() if not each.is_zombie]

    @property
    def _may_wait(self) -> bool:
        return not self._is_done and self.lost_reason is None

    def _wait_while_active(self) -> None:
        """Wait for the remaining processes, until they look as if they will not finish, or a signal ends the wait."""
        began = clock.now()
        active_at = began
        scan_at = began + POLL_S  # usually nothing is left, and the watchdog is about to say so
        warn_at = began + SETTLE_S
        last_jobs: list[Process] = []
        while self._may_wait and self.ending_signal is None:
            now = clock.now()
            if now < scan_at:
                self.poll()
                continue
            scan_at = now + SCAN_S
            left = self._leftovers()
            jobs = [each for each in left if not _is_daemon(each)]
            if jobs != last_jobs:  # one has started, ended or used the CPU
                last_jobs = jobs
                active_at = now
            if left and now >= active_at + LEFTOVER_S:
                return
            # As with flock, a daemon holds the lock only if it keeps the descriptor that it has inherited.
            if left and not jobs and not self._is_marker_open():
                return
            if now >= warn_at:
                warn_at = now + LEFTOVER_S
                warn(f"the program has exited, but the lock {self._lock.name!r} is held for {_names(left)}")

    def _is_marker_open(self) -> bool:
        """Whether a process still has the descriptor that the program has inherited for this purpose."""
        try:
            return bool(os.read(self._marker, 1 << 16))
        except BlockingIOError:
            return True

    # The watchdog

    def _start_watchdog(self) -> None:
        ours, theirs = socket.socketpair()
        self._channel = Channel(ours.detach())
        self._marker, marker_writer = os.pipe()
        os.set_blocking(self._marker, False)
        # Unlike the originals, the duplicates are inherited.
        inherited = [fcntl.fcntl(each, fcntl.F_DUPFD, FIRST_DESCRIPTOR) for each in (theirs.fileno(), marker_writer)]
        blocked = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            # The command is not among the arguments, so that ``pkill -9 -f`` for the program spares the watchdog.
            arguments = [sys.executable, "-I", "-S", watchdog.__file__, str(inherited[0])]
            self._watchdog = subprocess.Popen(arguments, close_fds=False)
        except OSError as exc:
            raise programs.start_error(self._command, exc.errno or 0) from exc
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
            theirs.close()
            for descriptor in (marker_writer, *inherited):
                os.close(descriptor)
        self._tree = ProcessTree(self._watchdog.pid, is_subreaper=self._is_subreaper)
        self._update_deadline()
        variables = {"ARTEMIS_LOCK_NAME": self._lock.name, "ARTEMIS_LOCK_TOKEN": str(self._lock.token)}
        launch = {
            "command": list(self._command),
            "environment": {**os.environ, **variables},
            "ignored": self._signals.ignored,
            "blocked": sorted(blocked),
            "marker": inherited[1],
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
        # In this order, a pause between the readings of the clocks makes the result early and not late.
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
                self._signals.ensure_witness()
                if self._suspend_handler != signal.SIG_IGN:
                    self._signals.handle(signal.SIGTSTP)
                with suppress(OSError):
                    if not self._is_subreaper and os.getpgid(values[0]) == values[0]:
                        self._tree.group = values[0]
            elif kind == "failed":
                self._start_errno = values[0]
            elif kind == "exited":
                self.exit_code = programs.shell_code(values[0])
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
            self._channel.send("deadline", self._terminate_at, self._kill_at)
        while not (self._is_done or self._channel.is_closed) and clock.now() < self._kill_at + self._margin_s / 2:
            self.poll()
        self._watchdog.kill()
        self._watchdog.wait()
        self._read_reports(0)
        if self._is_done:
            return

        # What the watchdog has not ended is now ours.
        unrelated = {*self._unrelated, self._signals.witness_pid or 0}
        orphans = ProcessTree(os.getpid(), is_subreaper=True, unrelated=unrelated) if self._is_subreaper else self._tree
        give_up_at = clock.now() + watchdog.KILL_S_MAX
        # A zombie counts until it is collected, because it may have started a process that the scan has missed.
        while (survivors := orphans.send(signal.SIGKILL)) and clock.now() < give_up_at:
            for zombie in [each for each in survivors if each.is_zombie]:
                with suppress(ChildProcessError):
                    os.waitpid(zombie.pid, os.WNOHANG)
        if survivors := [each for each in survivors if not each.is_zombie]:
            message = f"cannot stop {_names(survivors)}, probably of another user; the lock no longer covers that work"
            raise CommandError(message, EXIT_LOCK_LOST, "lock-lost")

    def _suspend(self) -> None:
        """Stop for Ctrl-Z like the rest of the job, after telling the user what that means for the lock."""
        remaining_s = max(0, int(self._terminate_at - clock.now()))
        hint(f"artemis: a stopped job cannot renew its lock; it is terminated unless continued within {remaining_s} s")
        stderr.drain()
        signal.signal(signal.SIGTSTP, signal.SIG_DFL)
        signal.raise_signal(signal.SIGTSTP)
        self._signals.handle(signal.SIGTSTP)


def _is_daemon(process: Process) -> bool:
    return process.has_left(os.getsid(0))


def _names(processes: Sequence[Process]) -> str:
    names = [f"{each.name} (pid {each.pid})" for each in processes[:NAMED_MAX]]
    if len(processes) > NAMED_MAX:
        names.append(f"{len(processes) - NAMED_MAX} more")
    return ", ".join(names) or "a process that is hidden from this user"
