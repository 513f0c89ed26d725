"""Receives the signals of ``artemis run`` and ``artemis lock``, to pass them on to the program.

The program shares our process group. A signal for that group, such as Ctrl-C, has already reached it, and many programs
take a second one for an order to skip their cleanup. The kernel does not tell a receiver how a signal was addressed, so
an idle *witness* process waits in the group: if the signal has ended it too, it was for the group.
"""

from __future__ import annotations

import os
import signal
import subprocess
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
        self._stop_witness()

    @property
    def witness_pid(self) -> int | None:
        return None if self._witness is None else self._witness.pid

    def start(self) -> None:
        """Queue signals from now on. SIGCHLD only wakes up ``receive``."""
        for number in (*FORWARDED, signal.SIGCHLD):
            self.handle(number)
        if self._witness is None:
            self.replace_witness()

    def handle(self, number: int) -> None:
        """Queue this signal too."""
        signal.signal(number, self._enqueue)

    def _enqueue(self, number: int, _frame: object) -> None:
        if number not in self._queued:
            self._queued.add(number)
            self._queue.put(number)

    def receive(self, timeout_s: float) -> Received | None:
        """Wait for a signal. Return None after the timeout, or when a child has exited."""
        try:
            number = self._queue.get(timeout=timeout_s)
        except Empty:
            return None
        is_for_group = False
        if number in FORWARDED:
            time.sleep(MERGE_S)
            is_for_group = self.replace_witness() == number
        self._queued.discard(number)
        return None if number == signal.SIGCHLD else Received(number, is_for_group)

    def finish(self, exit_code: int) -> int:
        """Return ``exit_code``. If that stands for Ctrl-C, die from SIGINT instead, which stops a shell's loop too."""
        self._stop_witness()
        if exit_code == EXIT_INTERRUPTED and self._was_interrupted:
            stderr.drain()
            signal.signal(signal.SIGINT, signal.SIG_DFL)
            signal.raise_signal(signal.SIGINT)
        return exit_code

    def replace_witness(self) -> int | None:
        """Return the signal that has ended the witness, if any, and start a new one.

        Call this after starting a program, which has not received the signals that came before.
        """
        number = self._stop_witness()
        # If Ctrl-Z stopped the child before its ``exec``, we would wait for it here, and never stop ourselves.
        blocked = signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU))
        with suppress(OSError):  # without a witness, every signal is forwarded
            self._witness = subprocess.Popen(
                ["/bin/sh", "-c", "ulimit -c 0; exec cat"],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                env={"PATH": os.defpath},
            )
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
        return number

    def _stop_witness(self) -> int | None:
        witness = self._witness
        if witness is None:
            return None
        self._witness = None
        witness.send_signal(signal.SIGCONT)
        try:
            witness.communicate(timeout=WITNESS_EXIT_S)
        except subprocess.TimeoutExpired:
            witness.kill()  # a fatal signal that came earlier still decides the exit status
            witness.wait()
        if witness.returncode == -signal.SIGINT:
            self._was_interrupted = True
        return -witness.returncode if witness.returncode < 0 else None
