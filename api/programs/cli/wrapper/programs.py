"""What ``artemis run`` and ``artemis lock`` share: starting a program, its exit code, and waiting for the cluster."""

from __future__ import annotations

import errno
import logging
import os
import signal
import subprocess
from collections.abc import Mapping, Sequence

from artemis.api.programs.cli.options import options
from artemis.api.programs.cli.output import CommandError
from artemis.api.programs.cli.wrapper.relay import SignalRelay
from artemis.api.programs.cli.wrapper.watchdog import execute
from artemis.api.server import stderr
from artemis.errors import ArtemisError, Unavailable

EXIT_NOT_EXECUTABLE, EXIT_NOT_FOUND = 126, 127
"""The exit codes that shells use."""


def start(command: Sequence[str], signals: SignalRelay, environment: Mapping[str, str]) -> subprocess.Popen[bytes]:
    """Start a program that needs no lock. Raises ``CommandError`` with the exit code that a shell would give."""

    def ignore_signals() -> None:
        for number in signals.inherited:
            signal.signal(number, signal.SIG_IGN)

    try:
        child = execute(command, ignore_signals, env=environment)
    except OSError as exc:
        raise start_error(command, exc.errno or errno.EINVAL) from exc
    signals.children.add(child)
    signals.ensure_witness()
    return child


def start_error(command: Sequence[str], number: int) -> CommandError:
    """Build the error for a program that could not be started, from its ``errno``."""
    exit_code = EXIT_NOT_FOUND if number == errno.ENOENT else EXIT_NOT_EXECUTABLE
    return CommandError(f"{command[0]}: {os.strerror(number)}", exit_code, "not-started")


def shell_code(return_code: int) -> int:
    """Convert a ``Popen.returncode`` to the shell's convention: 128 + the number of a signal."""
    return return_code if return_code >= 0 else 128 - return_code


def is_temporary(error: ArtemisError) -> bool:
    """Whether an error that keeps a contender out of a lock's queue can end by itself: an outage, or a full quota."""
    return isinstance(error, Unavailable) or getattr(error, "code", None) == "quota"


def show_client_log() -> None:
    """Print the client's warnings, such as a lost lease, unless ``--quiet`` is set."""
    # The program shares stderr and may fill its pipe. Make our writes non-blocking, so that they cannot delay a lease
    # renewal or the forwarding of a signal.
    stderr.install()
    if not options().quiet:
        log = logging.StreamHandler()
        log.setFormatter(logging.Formatter("artemis: %(message)s"))
        logging.getLogger("artemis.client").addHandler(log)
