"""Observes and signals processes that a test knows only by their pid, and which may exit at any moment."""

import os
import signal
from contextlib import suppress
from pathlib import Path

EXITED = (None, "Z", "X")
"""The states after an exit: gone, a zombie, and a zombie that its parent is reaping right now (proc_pid_stat(5))."""


def state_of(pid):
    """The letter that ``ps`` shows, or None if the process does not exist."""
    with suppress(FileNotFoundError, ProcessLookupError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    return None


def is_running(pid):
    """Whether the process has not exited. An orphan stays a zombie where no init process reaps it."""
    return state_of(pid) not in EXITED


def signal_unless_gone(pid, number=signal.SIGKILL):
    """Signal a process in a clean-up, where it may have exited. An earlier check could not rule that out."""
    with suppress(ProcessLookupError):
        os.kill(pid, number)


def signal_group_unless_gone(group, number=signal.SIGKILL):
    """Like ``signal_unless_gone``, for all processes of a group."""
    with suppress(ProcessLookupError):
        os.killpg(group, number)
