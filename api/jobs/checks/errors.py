"""The exception for a failed probe, and the mapping from operating-system errors to failure reasons."""

from __future__ import annotations

import errno
import socket

from artemis.checks.definitions import ProbeReason

_EXHAUSTED = frozenset(
    (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM, errno.EADDRNOTAVAIL, errno.EADDRINUSE, errno.EAGAIN)
)
"""This machine lacks descriptors, buffers or local ports."""


class ProbeFailed(Exception):
    """The instance failed the probe."""

    def __init__(self, reason: ProbeReason, code: int = 0) -> None:
        super().__init__(reason)
        self.reason: ProbeReason = reason
        self.code = int(code)


def failure_reason(error: OSError) -> ProbeReason | None:
    """Return what ``error`` says about the instance, or None if it only shows that this member is overloaded."""
    match error:
        case socket.gaierror():
            return None if error.errno == socket.EAI_MEMORY else "no-such-host"
        case TimeoutError():
            return "timeout"
        case ConnectionRefusedError():
            return "refused"
        case ConnectionError():
            return "reset"
        case _:
            return None if error.errno in _EXHAUSTED else "unreachable"
