"""Makes a program in a process group of its own behave as part of the wrapper's job.

Scripts clean up with ``kill 0``, which must reach neither the wrapper nor its caller, so the program has its own group.
But shells and terminals address a job by one group. Three rules join the two:

1. A signal for the job is repeated for the program's group.
2. A signal that the terminal sends to the program's group is repeated for the job.
3. While either group is in the foreground, the terminal goes to the one that tries to use it.

The *wrapper* is this ``artemis run`` or ``artemis lock`` process, and the *job* is its process group. The *witness* is
a helper process in the program's group that reports which signals that group receives.

The remaining differences from ``flock``: the wrapper exits with the program's code, so a shell's loop goes on if the
program catches Ctrl-C and exits with another code than 130. SIGPIPE and SIGXFSZ are never ignored, and in the C locale
the program gets ``LC_CTYPE=C.UTF-8``. A program that is not found gives 127, and one that cannot be executed 126.
"""

from __future__ import annotations

import os
import signal
import stat
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from artemis.api.programs.cli.wrapper import helpers
from artemis.api.programs.cli.wrapper.relay import FORWARDED, MERGE_S, STOPPING, Received, SignalRelay
from artemis.api.programs.cli.wrapper.watchdog import ProcessTree, has_proc, has_terminal

RESPONSE_S_MAX = 0.1
"""How long a slow witness may delay the loop that passes deadlines to the watchdog."""
LAST_RESPONSE_S_MAX = 1.0


def join_job(signals: SignalRelay, before_suspend: Callable[[], None]) -> SharedGroup:
    """Choose the process group for one run of a program. ``before_suspend`` is called at Ctrl-Z."""
    # A job whose leader is outside our PID namespace has no id here, so it could never get the terminal back.
    if signals.is_same_job or (os.getpgrp() == 0 and has_terminal()):
        return SharedGroup(signals, before_suspend)
    return OwnGroup(signals, before_suspend)


class SharedGroup:
    """Job control for a program in the wrapper's own process group, where the kernel does most of the work."""

    id: int | None = None
    """The group that the program has to join, if not the wrapper's."""

    def __init__(self, signals: SignalRelay, before_suspend: Callable[[], None]) -> None:
        self._signals = signals
        self._before_suspend = before_suspend
        self._former_handlers = {number: signal.getsignal(number) for number in STOPPING}

    def needs_terminal(self) -> bool:
        """Whether the program should get the terminal before it tries to use it."""
        return False

    def on_program_start(self) -> None:
        self._signals.ensure_witness()
        self._handle_unless_ignored(signal.SIGTSTP)

    def poll(self) -> None:
        """React to the signals that the program's group has received."""

    def catch_up(self) -> None:
        """As ``poll``, but misses no signal on a busy machine, and may take longer."""

    def relay(self, received: Received) -> Received:
        """Make sure that a signal for the job also reaches the program's group. A stop signal suspends the wrapper.

        In the result, ``is_for_group`` is true if the program's group has the signal.
        """
        if received.number in STOPPING:
            self._suspend(received.number, os.getpid())
        return received

    def close(self) -> None:
        """End job control. Safe to repeat."""
        for number, handler in self._former_handlers.items():
            signal.signal(number, handler)

    def _handle_unless_ignored(self, number: signal.Signals) -> None:
        if self._former_handlers[number] != signal.SIG_IGN:
            self._signals.handle(number)

    def _suspend(self, number: int, *targets: int) -> None:
        """Send a stop signal to ``targets``, which are pid arguments of ``kill``.

        The last target must include this process, so the call returns only after SIGCONT.
        """
        handler = signal.getsignal(number)
        if handler == signal.SIG_IGN:
            return
        if number == signal.SIGTSTP:
            self._before_suspend()
        signal.signal(number, signal.SIG_DFL)
        for target in targets:
            with suppress(ProcessLookupError, PermissionError):
                os.kill(target, number)
        signal.signal(number, handler)


class OwnGroup(SharedGroup):
    """Job control for a program in a new process group, whose leader is ``witness.py``."""

    id: int

    def __init__(self, signals: SignalRelay, before_suspend: Callable[[], None]) -> None:
        super().__init__(signals, before_suspend)
        self._witness, self._channel = helpers.start("witness.py")
        signals.children.add(self._witness)
        self.id = self._witness.pid
        self._is_closed = False
        self._awaits_response = False
        self._recent = set[int]()
        """The signals that the program's group had received at the last poll."""
        self._echoes = set[int]()
        """Signals that we have repeated for the job, and are therefore about to receive."""
        self._terminal: int | None = None
        with suppress(OSError):
            self._terminal = os.open("/dev/tty", os.O_RDONLY)

        for number in STOPPING:
            self._handle_unless_ignored(number)
        if self._foreground() == os.getpgrp():
            # A shell's ``$(…)`` ignores SIGTTIN. If the program inherited that, its reads of the terminal would fail,
            # instead of raising the signal that tells us to give it the terminal.
            signals.handle(signal.SIGTTIN)

    def needs_terminal(self) -> bool:
        """True if nothing else in the job can be using the terminal. Programs show progress only in the foreground."""
        if self._foreground() != os.getpgrp() or not os.isatty(0) or _is_pipe(1) or _is_pipe(2):
            return False
        if "ARTEMIS_LOCK_NAME" in os.environ:
            return False  # an outer wrapper repeats Ctrl-C for its job only if our group keeps the terminal
        if signal.SIGINT in self._signals.ignored:
            return False  # probably started with a script's ``&``, so the script may still use the terminal
        return _job_waits_for_us() if has_proc() else os.getpgrp() == os.getpid()

    def on_program_start(self) -> None:
        """Nothing is left to do: signals from before the start are still queued, and will be repeated."""

    def poll(self) -> None:
        self._recent = self._react(self._ask_witness(RESPONSE_S_MAX))

    def catch_up(self) -> None:
        if self._awaits_response:  # that response may have been written before the signal came
            self._react(self._ask_witness(LAST_RESPONSE_S_MAX))
        self._react(self._ask_witness(LAST_RESPONSE_S_MAX))

    def relay(self, received: Received) -> Received:
        number = received.number
        if number in STOPPING:
            if not self._grant_terminal(number, os.getpgrp()):
                self._suspend(number, -self.id, os.getpid())
        elif number in self._echoes:
            self._echoes.remove(number)
            return Received(number, is_for_group=True)
        elif received.is_for_group:
            # systemd signals every process of a unit, so the program's group may have it already.
            delivered = self._recent | self._react(self._ask_witness(RESPONSE_S_MAX))
            if number not in delivered:
                _signal_group(self.id, number)
                self._react(self._ask_witness(RESPONSE_S_MAX))  # keeps our own signal out of ``_recent``
        return received

    def close(self) -> None:
        if self._is_closed:
            return
        # Poll a last time, so that a Ctrl-C that has ended the program is repeated for the job (rule 2).
        self._react(self._ask_witness(LAST_RESPONSE_S_MAX))
        self._is_closed = True
        if self._foreground() == self.id:
            self._set_foreground(os.getpgrp())
        super().close()
        self._witness.kill()
        self._witness.wait()
        os.close(self._channel.descriptor)
        if self._terminal is not None:
            os.close(self._terminal)
            self._terminal = None

    def _ask_witness(self, timeout_s: float) -> list[list[int]]:
        """Return the signals since the last response, each with whether the terminal has sent it."""
        if self._is_closed or self._channel.is_closed:  # ``kill -9 0`` kills the witness too
            return []
        if not self._awaits_response:
            self._channel.send()
        responses = self._channel.receive(timeout_s)
        self._awaits_response = not responses
        if responses:
            return responses[0]
        return []

    def _react(self, signals: list[list[int]]) -> set[int]:
        """Apply rules 2 and 3 to the signals of the program's group, and return their numbers."""
        for number, is_from_terminal in signals:
            if self._terminal is None:
                break
            # Handle stop signals from any sender, because editors and shells suspend by signalling their own group.
            if number in STOPPING:
                if not self._grant_terminal(number, self.id):
                    self._suspend(number, 0)
            elif is_from_terminal and number in FORWARDED:
                self._echoes.add(number)
                os.kill(0, number)
        return {number for number, _ in signals}

    def _suspend(self, number: int, *targets: int) -> None:
        had_terminal = self._foreground() == self.id
        super()._suspend(number, *targets)
        if self.needs_terminal() or (had_terminal and self._foreground() == os.getpgrp()):
            self._set_foreground(self.id)
        _signal_group(self.id, signal.SIGCONT)

    def _grant_terminal(self, number: int, group: int) -> bool:
        """Continue a group that was stopped for using the terminal. Return False if the job has to stop instead."""
        if number == signal.SIGTSTP or self._foreground() not in (self.id, os.getpgrp()):
            return False
        self._set_foreground(group)
        time.sleep(MERGE_S)  # a process that catches the signal stops itself later, and must not miss SIGCONT
        _signal_group(group, signal.SIGCONT)
        return True

    def _foreground(self) -> int | None:
        """The terminal's foreground process group, or None without a terminal."""
        if self._terminal is not None:
            with suppress(OSError):
                return os.tcgetpgrp(self._terminal)
        return None

    def _set_foreground(self, group: int) -> None:
        assert self._terminal is not None
        blocked = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})  # otherwise the call would stop the job
        with suppress(OSError):
            os.tcsetpgrp(self._terminal, group)
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)


def _signal_group(group: int, number: int) -> None:
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(group, number)


def _is_pipe(descriptor: int) -> bool:
    with suppress(OSError):
        return stat.S_ISFIFO(os.fstat(descriptor).st_mode)
    return False


def _job_waits_for_us() -> bool:
    """Whether the rest of the job consists of our callers, each blocked until its child exits. Requires ``/proc``."""
    own = {each.pid for each in ProcessTree(os.getpid(), is_subreaper=True).scan()} | {os.getpid()}
    everything = ProcessTree(0, is_subreaper=True).scan()
    if not everything:  # ``/proc`` hides the processes of other users, and so the root of the tree
        return os.getpgrp() == os.getpid()
    others = {each.pid: each for each in everything if each.group == os.getpgrp() and each.pid not in own}
    caller = os.getppid()
    while caller in others and _waits_for_child(caller):
        caller = others.pop(caller).parent
    return not others


def _waits_for_child(pid: int) -> bool:
    with suppress(OSError):
        return all((thread / "wchan").read_text() == "do_wait" for thread in Path(f"/proc/{pid}/task").iterdir())
    return False
