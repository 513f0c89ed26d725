"""Receives the signals of ``artemis run`` and ``artemis lock``, to pass them on to the program.

The program shares our process group. A signal for that group, such as Ctrl-C, has already reached it, and many programs
take a second one for an order to skip their cleanup. The kernel does not tell a receiver how a signal was addressed, so
an idle *witness* process waits in the group: if the signal has ended it too, it was for the group.
"""

from __future__ import annotations

import os
import resource
import signal
import subprocess
import sys
import time
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import NamedTuple, Self

from artemis.api.cli.output import EXIT_INTERRUPTED
from artemis.api.server import stderr

FORWARDED = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)
ENDING = (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT)
"""Signals that end the command while it has no program. Others, such as SIGHUP, ask a program to do something."""
MERGE_S = 0.02
"""``timeout`` and systemd signal us first and the other processes a moment later. That counts as one signal."""
WITNESS_EXIT_S = 0.5
WAIT_S_MAX = 0.25
"""A signal that the kernel gives to another thread does not wake the main thread, which has to run its handler."""


class Received(NamedTuple):
    number: int
    is_for_group: bool

    def has_reached(self, pid: int) -> bool:
        """Whether the process ``pid`` has received this signal too. It may have left the group, as ``timeout`` does."""
        with suppress(OSError):
            return self.is_for_group and os.getpgid(pid) == os.getpgrp()
        return False


class SignalRelay:
    """Queues signals for a supervising loop. Use it in a ``with`` statement in the main thread."""

    def __init__(self) -> None:
        self.ignored = [number for number in FORWARDED if signal.getsignal(number) == signal.SIG_IGN]
        """Signals that were ignored at the start, as under ``nohup``. The program has to inherit that."""
        self._queue = SimpleQueue[int]()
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
        self._replace_witness(_start_witness())  # an earlier one has inherited the ignored signals

    def handle(self, number: int) -> None:
        """Queue this signal too."""
        signal.signal(number, self._enqueue)

    def _enqueue(self, number: int, _frame: object) -> None:
        if number not in self._queued:
            self._queued.add(number)
            self._queue.put(number)

    def receive(self, timeout_s: float) -> Received | None:
        """Wait for a signal. Return None after the timeout or earlier, for example when a child has exited."""
        try:
            number = self._queue.get(timeout=min(timeout_s, WAIT_S_MAX))
        except Empty:
            return None
        is_for_group = False
        if number in FORWARDED:
            time.sleep(MERGE_S)
            is_for_group = self._replace_witness(_start_witness()) == number
        self._queued.discard(number)
        # An ignored signal is still forwarded if it was meant for us, because the program may have its own handler.
        if number == signal.SIGCHLD or (is_for_group and number in self.ignored):
            return None
        return Received(number, is_for_group)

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

        Call this after starting a program too. It may have missed the signals before, so those are then forwarded.
        """
        if self._witness is None or self._witness.poll() is not None:
            self._replace_witness(_start_witness())

    def _replace_witness(self, successor: subprocess.Popen[bytes] | None) -> int | None:
        """End the witness, and return the signal that had ended it already, if any."""
        witness = self._witness
        self._witness = successor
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


def _start_witness() -> subprocess.Popen[bytes] | None:
    """Start a process that waits for the end of its input. None if that fails: every signal is then forwarded."""
    # If Ctrl-Z stopped the child before its ``exec``, we would wait for it here, and never stop ourselves.
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU))
    try:
        witness = subprocess.Popen(
            ["cat"],
            env={"PATH": os.defpath},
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
