"""Runs an application's server as a process."""

import os
import subprocess
import sys
from contextlib import contextmanager

from tests.support.processes import signal_group_unless_gone


@contextmanager
def python_module(directory, variables, *arguments, log_name="log"):
    """Run ``python -m`` in ``directory``. At the end, kill all its processes and print their output."""
    home = {"HOME": str(directory), "XDG_RUNTIME_DIR": str(directory), "TMPDIR": str(directory)}
    # Gunicorn 21 logs in its handler of SIGCHLD. If that interrupts a buffered write, it raises, and the master then
    # waits for a dead worker until its graceful timeout ends.
    variables = {"PYTHONUNBUFFERED": "1", **variables}
    with (directory / log_name).open("wb") as log:
        process = subprocess.Popen(
            [sys.executable, "-m", *arguments],
            cwd=directory,
            env={**os.environ, **home, **variables},
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    try:
        yield process
    finally:
        signal_group_unless_gone(process.pid)
        process.wait()
        sys.stdout.write((directory / log_name).read_text())
