"""Starts and stops the programs of ``artemis run`` and ``artemis lock``."""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Any

from artemis.api.cli.options import options
from artemis.api.cli.output import CommandError
from artemis.api.server import stderr

if TYPE_CHECKING:
    from artemis.client.coordination.locks import LockHandle

EXIT_NOT_EXECUTABLE, EXIT_NOT_FOUND = 126, 127
"""The exit codes that shells use."""
LOCK_POLL_S = 0.02
"""How often a supervisor checks that its lock is still held."""
KILL_MARGIN = 1 / 50
"""Part of the TTL by which SIGKILL precedes the deadline of the lock."""
_FORWARDED_SIGNALS = ("SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2")
_IS_UNDER_NOHUP = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN


def start(command: Sequence[str], **arguments: Any) -> subprocess.Popen[bytes]:
    """Start a program. Raises ``CommandError`` with the exit code that a shell would give."""
    handler = signal.getsignal(signal.SIGHUP)
    try:
        if _IS_UNDER_NOHUP:  # a program inherits an ignored signal, but gets the default for one that we handle
            signal.signal(signal.SIGHUP, signal.SIG_IGN)
        return subprocess.Popen(command, **arguments)
    except OSError as exc:
        exit_code = EXIT_NOT_FOUND if isinstance(exc, FileNotFoundError) else EXIT_NOT_EXECUTABLE
        raise CommandError(f"{command[0]}: {exc.strerror}", exit_code, "not-started") from exc
    finally:
        if _IS_UNDER_NOHUP:
            signal.signal(signal.SIGHUP, handler)


def shell_code(return_code: int) -> int:
    """Convert a ``Popen.returncode`` to the shell's convention: 128 + the number of a signal."""
    return return_code if return_code >= 0 else 128 - return_code


def queue_signals() -> SimpleQueue[int]:
    """Install handlers that put signals on the returned queue. SIGCHLD only wakes up its reader."""
    signals = SimpleQueue[int]()
    for name in (*_FORWARDED_SIGNALS, "SIGCHLD"):
        signal.signal(getattr(signal, name), lambda number, _: signals.put(number))
    return signals


def next_signal(signals: SimpleQueue[int], timeout_s: float) -> int | None:
    """Wait for a signal to forward. Return None after the timeout, or when a child has exited."""
    try:
        number = signals.get(timeout=timeout_s)
    except Empty:
        return None
    return None if number == signal.SIGCHLD else number


def show_client_log() -> None:
    """Print the client's warnings, such as a lost lease, unless ``--quiet`` is set."""
    # The program shares stderr and may fill it. No message of ours may then delay a renewal or a signal.
    stderr.install()
    if not options().quiet:
        log = logging.StreamHandler()
        log.setFormatter(logging.Formatter("artemis: %(message)s"))
        logging.getLogger("artemis.client").addHandler(log)


class GuardedProgram:
    """A program whose whole process group ends before the deadline of a lock. Use it in a ``with`` statement.

    The watchdog is started first and leads the group, so the program never runs unguarded, and the group's id cannot
    be reused while we may still signal it.

    Only one process group can use the terminal. Ours may include others that need it, such as a pager or the script
    that started us. In that case the program gets the terminal only when it tries to use it.
    """

    def __init__(self, command: Sequence[str], lock: LockHandle, ttl_s: float) -> None:
        self._lock = lock
        self._margin_s = KILL_MARGIN * ttl_s
        self._kill_at = lock.deadline - self._margin_s
        script = str(Path(__file__).with_name("watchdog.py"))
        self._watchdog = start(
            [sys.executable, "-I", "-S", script, repr(self._kill_at)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
            process_group=0,
        )
        self._has_terminal = False
        self._stopped_by: int | None = None
        self._child: subprocess.Popen[bytes] | None = None
        try:
            assert self._watchdog.stdout is not None
            self._watchdog.stdout.readline()
            if os.getpgrp() == os.getpid() and os.isatty(0) and os.isatty(1):  # a shell's job, and no pipeline
                self._take_terminal()
            environment = {**os.environ, "ARTEMIS_LOCK_NAME": lock.name, "ARTEMIS_LOCK_TOKEN": str(lock.token)}
            if lock.held:
                self._child = start(command, env=environment, process_group=self._watchdog.pid)
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> GuardedProgram:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def poll(self) -> int | None:
        """Pass the lock's deadline to the watchdog. Return the program's exit code, or None while it runs."""
        kill_at = self._lock.deadline - self._margin_s
        if kill_at != self._kill_at:
            self._kill_at = kill_at
            assert self._watchdog.stdin is not None
            with suppress(BrokenPipeError):
                self._watchdog.stdin.write(b"%r\n" % kill_at)
        if self._child is None:  # the lock was lost before the program could start
            return 128 + signal.SIGKILL
        self._handle_job_control(self._child)
        code = self._child.returncode
        return None if code is None else shell_code(code)

    def send_signal(self, number: int) -> None:
        """Send a signal to the program alone, but Ctrl-C and Ctrl-\\ to its whole group, as the terminal would."""
        if number in (signal.SIGINT, signal.SIGQUIT) and _is_in_foreground():
            self._signal_group(number)
        elif self._child is not None:
            self._child.send_signal(number)

    def stop(self) -> None:
        """Send SIGTERM to the group, and wait until the program has exited or the deadline is near."""
        self._signal_group(signal.SIGTERM)
        self._signal_group(signal.SIGCONT)  # a stopped program would not get it
        while self.poll() is None and time.monotonic() < self._kill_at:
            time.sleep(min(LOCK_POLL_S, self._margin_s / 2))

    def close(self) -> None:
        """Kill whatever is left of the group, so that nothing runs on after the lock is released."""
        self._signal_group(signal.SIGKILL)
        if self._child is not None:
            self._child.wait()
        self._watchdog.communicate()
        if self._has_terminal:
            _give_terminal_to(os.getpgrp())

    def _signal_group(self, number: int) -> None:
        if self._watchdog.returncode is None:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self._watchdog.pid, number)

    def _handle_job_control(self, child: subprocess.Popen[bytes]) -> None:
        """Collect the program's exit code, or continue it if the terminal has stopped it: it would keep the lock."""
        if child.returncode is not None:
            return
        pid, status = os.waitpid(child.pid, os.WNOHANG | os.WUNTRACED)
        if pid and os.WIFSTOPPED(status):
            self._stopped_by = os.WSTOPSIG(status)
        elif pid:
            child.returncode = os.waitstatus_to_exitcode(status)
        if self._stopped_by in (signal.SIGTTIN, signal.SIGTTOU, signal.SIGTSTP):
            self._take_terminal()
            if self._has_terminal:
                self._stopped_by = None
                self._signal_group(signal.SIGCONT)

    def _take_terminal(self) -> None:
        """Make the group the foreground job if we are, so that the program can use the terminal."""
        if _is_in_foreground():
            # A program that starts after this inherits it, and so ignores Ctrl-Z.
            signal.signal(signal.SIGTSTP, signal.SIG_IGN)
            _give_terminal_to(self._watchdog.pid)
            self._has_terminal = True


def _is_in_foreground() -> bool:
    with suppress(OSError), open("/dev/tty", "rb", buffering=0) as terminal:
        return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    return False


def _give_terminal_to(group: int) -> None:
    previous = signal.signal(signal.SIGTTOU, signal.SIG_IGN)  # or a background process is stopped for asking
    try:
        with suppress(OSError), open("/dev/tty", "rb", buffering=0) as terminal:
            os.tcsetpgrp(terminal.fileno(), group)
    finally:
        signal.signal(signal.SIGTTOU, previous)
