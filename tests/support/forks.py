"""Helpers that run code in a child process."""

from __future__ import annotations

import os
import subprocess
import sys
import warnings
from collections.abc import Callable
from pathlib import Path


def holds_in_child(condition: Callable[[], bool]) -> bool:
    """Run ``condition`` in a forked child, which then ends. False also if it raises."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # Python 3.12 warns about forking with threads
        child = os.fork()
    if child == 0:
        code = 1
        try:
            code = 0 if condition() else 1
        finally:
            os._exit(code)  # nothing else of the tests may run in the child
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0


def printed_with(hash_seed: str, *arguments: str) -> str:
    """Run Python with these arguments and this ``PYTHONHASHSEED``, and return its output."""
    command, environment = [sys.executable, *arguments], {**os.environ, "PYTHONHASHSEED": hash_seed}
    return subprocess.check_output(command, env=environment, cwd=Path(__file__).parents[2], text=True, timeout=120)
