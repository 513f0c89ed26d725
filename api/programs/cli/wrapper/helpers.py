"""Starts the helper scripts of ``artemis run`` and ``artemis lock``, without reading the installed files again.

These commands may wait for a lock for months, while the package is upgraded or its virtual environment is deleted. So
the scripts are read at import, and sent through a socket to the base interpreter of that environment.
"""

from __future__ import annotations

import fcntl
import os
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from artemis.api.programs.cli.output import CommandError
from artemis.api.programs.cli.wrapper.programs import EXIT_NOT_EXECUTABLE
from artemis.api.programs.cli.wrapper.watchdog import Channel

START_S_MAX = 30.0
FIRST_DESCRIPTOR = 10
"""Lowest descriptor number passed to a child. Shell scripts use the lower numbers, and 0 to 2 may be closed."""

SOURCES = {name: Path(__file__).with_name(name).read_bytes() for name in ("watchdog.py", "witness.py")}
_BASE_INTERPRETER = os.path.realpath(getattr(sys, "_base_executable", sys.executable))
# The arguments are the script's name, for ``ps``, the socket's descriptor, and the length of the source.
_LOADER = "import sys;exec(open(int(sys.argv[2]),'rb',closefd=False).read(int(sys.argv[3])))"


def inheritable_copy(descriptor: int) -> int:
    """Duplicate a descriptor for a child process. The caller closes the duplicate."""
    return fcntl.fcntl(descriptor, fcntl.F_DUPFD, FIRST_DESCRIPTOR)


def start(name: str) -> tuple[subprocess.Popen[bytes], Channel]:
    """Start a script with all signals blocked, and wait until it confirms that it runs. Raises ``CommandError``."""
    ours, theirs = socket.socketpair()
    with ours:
        try:
            with theirs:
                process = _spawn(name, theirs)
        except OSError as exc:
            raise _start_error(name, str(exc)) from exc

        ours.settimeout(START_S_MAX)
        with suppress(OSError):
            ours.sendall(SOURCES[name])
            if ours.recv(1):
                ours.settimeout(None)
                return process, Channel(ours.detach())
    process.kill()
    process.wait()
    raise _start_error(name, "it did not confirm that it runs")


def _spawn(name: str, connection: socket.socket) -> subprocess.Popen[bytes]:
    # Fall back to ``sys.executable`` if the virtual environment was rebuilt and its former base Python removed.
    interpreter = _BASE_INTERPRETER if os.path.exists(_BASE_INTERPRETER) else sys.executable
    descriptor = inheritable_copy(connection.fileno())
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        # Keep the user's command out of the arguments, so that ``pkill -9 -f COMMAND`` does not kill the helpers.
        command = [interpreter, "-I", "-S", "-c", _LOADER, name, str(descriptor), str(len(SOURCES[name]))]
        return subprocess.Popen(command, close_fds=False)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
        os.close(descriptor)


def _start_error(name: str, cause: str) -> CommandError:
    message = f"the program was not started, because the helper process {name} failed: {cause}"
    return CommandError(message, EXIT_NOT_EXECUTABLE, "not-started")
