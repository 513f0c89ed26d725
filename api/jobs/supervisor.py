"""Starts the child processes of a node."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Sequence

NODE_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
"""Signals that only the node handles, although a terminal or a service manager sends them to the whole group."""


def spawn(module: str, arguments: Sequence[str], pass_fds: Sequence[int]) -> subprocess.Popen[bytes]:
    """Run a module of this package as a child process. Raises ``OSError``."""
    # -P keeps the working directory off sys.path, so a stray dns.py there is never imported.
    command = (sys.executable, "-P", "-m", module, *arguments)
    # The child inherits the signal mask and keeps it, which protects it from its first instruction on.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, NODE_SIGNALS)
    try:
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, pass_fds=pass_fds)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
