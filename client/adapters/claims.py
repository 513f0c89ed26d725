"""Lets the processes of one machine tell each other what they serve. The kernel drops a claim when its process dies."""

from __future__ import annotations

import errno
import hashlib
import os
import socket
import sys
import tempfile
from contextlib import suppress

from artemis.model import Instance

try:
    import fcntl
except ImportError:  # Windows
    _IS_UNIX = False
else:
    _IS_UNIX = True

_HAS_ABSTRACT_SOCKETS = _IS_UNIX and sys.platform == "linux"

HOLDERS_MAX = 256
"""The number of abstract sockets per claim. Holders beyond that are visible only through the lock file."""

_held: set[ProcessClaim] = set()


class ProcessClaim:
    """A shared lock named by ``subject``. Any number of processes can hold it, and each can test for other holders.

    On Linux, each holder binds one of the subject's abstract sockets. Like a port, they are visible in the whole
    network namespace, whatever the user and the temporary directory. Other systems have only a shared lock on a
    temporary file. Linux takes that lock too, for the holders that get no socket.
    """

    def __init__(self, subject: object, *, file_subject: object = None) -> None:
        """``file_subject`` names the lock file, which is never deleted. If None, the claim works only on Linux."""
        self._file_subject = file_subject
        self._name = f"\0artemis-{_digest(subject)}-"
        self._slot: int | None = None
        self._socket: int | None = None
        self._file: int | None = None

    @classmethod
    def to_serve(cls, instance: Instance) -> ProcessClaim:
        """Return the claim shared by the processes that serve ``instance``. The last holder unregisters the
        instance."""
        # With the URL, because a server at another address does not keep this one listed, even with the same id.
        subject = instance.key, instance.url
        return cls(subject, file_subject=subject)

    def hold(self) -> None:
        """Make the claim for this process, but not for its children. A second call does nothing."""
        if self in _held:
            return
        _held.add(self)
        self._bind()
        self._file = self._open_file()
        if self._file is not None:
            with suppress(OSError):
                # This waits only while another process tests the lock.
                fcntl.lockf(self._file, fcntl.LOCK_SH)

    def release(self) -> None:
        _held.discard(self)
        for descriptor in (self._socket, self._file):
            if descriptor is not None:
                with suppress(OSError):
                    os.close(descriptor)
        self._slot = self._socket = self._file = None

    def has_other_holder(self) -> bool:
        return self._is_bound_by_other() or self._is_locked_by_other()

    def _bind(self) -> None:
        if not _HAS_ABSTRACT_SOCKETS:
            return
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as own:
            for slot in range(HOLDERS_MAX):
                with suppress(OSError):
                    own.bind(f"{self._name}{slot}")
                    self._slot = slot
                    self._socket = own.detach()
                    return

    def _is_bound_by_other(self) -> bool:
        if not _HAS_ABSTRACT_SOCKETS:
            return False
        # Connecting a datagram socket sends nothing.
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
            slots = (slot for slot in range(HOLDERS_MAX) if slot != self._slot)
            return any(probe.connect_ex(f"{self._name}{slot}") == 0 for slot in slots)
        return False

    def _open_file(self) -> int | None:
        if not _IS_UNIX or self._file_subject is None:
            return None
        try:
            path = os.path.join(tempfile.gettempdir(), f"artemis-{_digest((os.getuid(), self._file_subject))}.lock")
            return os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        except OSError:
            return None

    def _is_locked_by_other(self) -> bool:
        # Closing any descriptor of a file drops the process's lock on it, so a holder reuses its descriptor.
        file = self._open_file() if self._file is None else self._file
        if file is None:
            return False
        try:
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except OSError as exc:
            return exc.errno in (errno.EAGAIN, errno.EACCES)
        finally:
            if self._file is None:
                os.close(file)
        return False


def _digest(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:16]


def _release_inherited() -> None:
    for claim in list(_held):
        claim.release()


if _IS_UNIX:
    os.register_at_fork(after_in_child=_release_inherited)
