"""Receives the signals of ``artemis run`` and ``artemis lock``, to pass them on to the program.

A signal for our process alone goes to the program alone. One for our process group, such as Ctrl-C, has to reach all
the program's processes exactly once: many programs take a second one for an order to skip their cleanup. The kernel
does not tell a receiver how a signal was addressed, so an idle *witness* process waits in the group. If it got the
signal too, that was for the group.
"""

from __future__ import annotations

import os
import resource
import signal
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, Self
from weakref import WeakSet

from artemis.api.programs.cli.output import EXIT_INTERRUPTED
from artemis.api.programs.cli.wrapper.watchdog import has_proc
from artemis.api.server import stderr

FORWARDED = (
    signal.SIGTERM,
    signal.SIGINT,
    signal.SIGHUP,
    signal.SIGQUIT,
    signal.SIGUSR1,
    signal.SIGUSR2,
    signal.SIGWINCH,
)
STOPPING = (signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU)
ENDING = (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT)
"""Signals that end the command while it has no program. Others, such as SIGHUP, ask a program to do something."""
MERGE_S = 0.02
"""Delay before handling a signal. ``timeout`` and systemd signal us, then the other processes; both count as one."""
WITNESS_EXIT_S = 0.5
WAIT_S_MAX = 0.25
"""Longest single wait. Only the main thread runs handlers, and a signal delivered to another does not wake it."""


class Received(NamedTuple):
    number: int
    is_for_group: bool

    def has_reached(self, pid: int, group: int | None = None) -> bool:
        """Whether ``pid``, started in ``group`` (default: ours), has received this signal too.

        It has not if it has left that group since, as ``timeout`` does.
        """
        with suppress(OSError):
            return self.is_for_group and os.getpgid(pid) == (group or os.getpgrp())
        return False


class SignalRelay:
    """Queues signals for a supervising loop. Use it in a ``with`` statement in the main thread."""

    def __init__(self, *, is_same_job: bool) -> None:
        self.is_same_job = is_same_job
        self.ignored = [number for number in FORWARDED if signal.getsignal(number) == signal.SIG_IGN]
        """Signals that were ignored at the start, as under ``nohup``."""
        is_background = not is_same_job and is_after_ampersand(self.ignored, reads_terminal=os.isatty(0))
        self._is_under_nohup = is_background and signal.SIGHUP in self.ignored
        restored = (signal.SIGINT, signal.SIGQUIT) if is_background and not self._is_under_nohup else ()
        self.inherited = [number for number in self.ignored if number not in restored]
        """The signals in ``ignored`` that stay ignored in the program."""
        self.children: WeakSet[subprocess.Popen[bytes]] = WeakSet()
        """Child processes that ``reap_orphans`` collects through their ``Popen``, so that their exit code is kept."""
        self._queue = deque[int]()
        self._wakeup = threading.Lock()
        """Released by each signal, to wake ``receive``.

        ``SimpleQueue`` is not used, because its ``get`` can block for ever on a short timeout in Python 3.11.
        """
        self._queued = set[int]()
        self._witness: subprocess.Popen[bytes] | None = None
        self._was_interrupted = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is KeyboardInterrupt:
            self.finish(EXIT_INTERRUPTED)
        self._replace_witness(None)

    @property
    def witness_pid(self) -> int | None:
        return None if self._witness is None else self._witness.pid

    def start(self) -> None:
        """Queue signals from now on. SIGCHLD only wakes up ``receive``."""
        for number in (*FORWARDED, signal.SIGCHLD):
            self.handle(number)
        self._replace_witness(_start_witness())  # an earlier witness would still ignore the signals in ``ignored``

    def handle(self, number: int) -> None:
        """Queue this signal too."""
        signal.signal(number, self._enqueue)

    def _enqueue(self, number: int, _frame: object) -> None:
        if number not in self._queued:
            self._queued.add(number)
            self._queue.append(number)
            with suppress(RuntimeError):  # it is free already
                self._wakeup.release()

    def receive(self, timeout_s: float) -> Received | None:
        """Wait for a signal. Return None after the timeout or earlier, for example when a child has exited."""
        self.reap_orphans()
        self._wakeup.acquire(blocking=False)  # forget earlier releases
        if not self._queue:
            self._wakeup.acquire(timeout=max(0.0, min(timeout_s, WAIT_S_MAX)))
        if not self._queue:
            return None
        number = self._queue.popleft()
        if number == signal.SIGCHLD:
            self._queued.discard(number)
            # The signal that has ended the child may be next in the queue, and the caller needs both together.
            return self.receive(0) if self._has_queued_signal() else None
        if number == signal.SIGWINCH:
            return self._receive_resize()
        is_for_group = False
        if number in FORWARDED:
            time.sleep(MERGE_S)
            is_for_group = self._replace_witness(_start_witness()) == number
        self._queued.discard(number)
        if number == signal.SIGINT and self._is_under_nohup and not is_for_group:
            number = signal.SIGTERM  # ``kill -INT $!`` has to stop a program that ignores SIGINT
        return Received(number, is_for_group)

    def _receive_resize(self) -> Received:
        """Find out how a SIGWINCH was addressed. It ends no process, so it stays pending in the witness instead."""
        time.sleep(MERGE_S)
        self._queued.discard(signal.SIGWINCH)
        is_for_group = self._witness is not None and _is_pending(self._witness.pid, signal.SIGWINCH)
        if is_for_group and not self._has_queued_signal():  # otherwise that signal still needs this witness
            self._replace_witness(_start_witness())
        return Received(signal.SIGWINCH, is_for_group)

    def _has_queued_signal(self) -> bool:
        return bool(self._queued - {signal.SIGCHLD})

    def unhandled(self) -> set[int]:
        """The signals that are queued, or arrive within ``MERGE_S``. They stay in the queue."""
        time.sleep(MERGE_S)
        return set(self._queued)

    def ignores(self, received: Received) -> bool:
        """Whether to ignore a signal: it is in ``inherited``, and was sent to the group, not to this process alone."""
        return received.is_for_group and received.number in self.inherited

    def reap_orphans(self) -> None:
        """As PID 1 of a container, collect the orphans that have exited. They would stay zombies for ever."""
        if sys.platform != "linux" or os.getpid() != 1:
            return
        with suppress(ChildProcessError):
            while exited := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT):
                own = {child.pid: child for child in self.children if child.returncode is None}
                if exited.si_pid in own:
                    own[exited.si_pid].poll()
                else:
                    os.waitpid(exited.si_pid, 0)

    def finish(self, exit_code: int) -> int:
        """Return ``exit_code``. If that stands for Ctrl-C, die from SIGINT instead, which stops a shell's loop too."""
        self._replace_witness(None)
        if exit_code == EXIT_INTERRUPTED and self._was_interrupted:
            stderr.drain()
            signal.signal(signal.SIGINT, signal.SIG_DFL)
            signal.raise_signal(signal.SIGINT)
        return exit_code

    def ensure_witness(self) -> None:
        """Start a witness unless one is running.

        Call this after starting a program too. A signal sent to the group before that start has killed the old witness,
        but has not reached the program. With a new witness it counts as sent to us alone, and is forwarded.
        """
        if self._witness is None or self._witness.poll() is not None:
            self._replace_witness(_start_witness())

    def _replace_witness(self, successor: subprocess.Popen[bytes] | None) -> int | None:
        """End the witness, and return the signal that had ended it already, if any."""
        witness = self._witness
        self._witness = successor
        if successor is not None:
            self.children.add(successor)
        if witness is None:
            return None
        witness.send_signal(signal.SIGCONT)
        try:
            witness.communicate(timeout=WITNESS_EXIT_S)
        except subprocess.TimeoutExpired:
            witness.kill()
            witness.wait()
        if witness.returncode == -signal.SIGINT and signal.SIGINT not in self.ignored:
            self._was_interrupted = True
        return -witness.returncode if witness.returncode < 0 else None


def is_after_ampersand(ignored: Collection[int], *, reads_terminal: bool) -> bool:
    """Whether a script has started this command with ``&``, with or without ``nohup``.

    POSIX makes such a command ignore exactly SIGINT and SIGQUIT, and redirects its stdin. The program that we run keeps
    ignoring these signals only under ``nohup``, where it is meant to survive a Ctrl-C that ends the script.
    """
    return set(ignored) - {signal.SIGHUP} == {signal.SIGINT, signal.SIGQUIT} and not reads_terminal


def _is_pending(pid: int, number: int) -> bool:
    """Whether a process has received a signal that it blocks. False if the system does not say."""
    if not has_proc():
        return False
    with suppress(OSError, IndexError):
        mask = Path(f"/proc/{pid}/status").read_text().partition("ShdPnd:")[2].split()[0]
        return bool(int(mask, 16) & 1 << (number - 1))
    return False


def _start_witness() -> subprocess.Popen[bytes] | None:
    """Start a process that waits for the end of its input. None if that fails: every signal is then forwarded."""
    # Block the stop signals: if Ctrl-Z stopped the child before its ``exec``, ``Popen`` would hang, and this process
    # could not suspend itself. SIGWINCH is blocked so that it stays pending in the witness.
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, (*STOPPING, signal.SIGWINCH))
    try:
        witness = subprocess.Popen(
            ["cat"],
            env={"PATH": os.pathsep.join([os.defpath, *os.get_exec_path()])},
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
    except OSError:
        return None
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
    if sys.platform == "linux":
        with suppress(OSError):
            resource.prlimit(witness.pid, resource.RLIMIT_CORE, (0, 0))  # SIGQUIT must not leave a core file
    return witness
