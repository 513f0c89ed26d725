"""The audit log: one JSON line for each change that a client requested, and for each denied request.

A thread writes the lines, so a slow disk delays no request. When the backlog exceeds ``BACKLOG_BYTES_MAX`` or the file
cannot be written, the setting ``audit_full`` decides: ``drop`` discards and counts lines; ``refuse`` keeps them,
retries and rejects further changes in the meantime.

A line for removed Consul nodes counts the instances of each in ``removed_nodes``, and names up to 100 instances. If a
write fails before its target is known, the line has the path (``resource``) or id (``consul_id``) of the request. If
the file was renamed and no new one can be created, lines keep going to the renamed file. Lines that still cannot be
written at shutdown go to the node's log.
"""

from __future__ import annotations

import logging
import os
import stat
import threading
from collections.abc import Callable, Mapping
from io import FileIO
from queue import SimpleQueue
from typing import Final, Protocol

import orjson

from artemis.api.common.times import iso_time
from artemis.api.config.settings import AuditSettings
from artemis.errors import Unavailable

logger = logging.getLogger(__name__)

BACKLOG_BYTES_MAX: Final = 8 * 1024 * 1024
FILE_BYTES: Final = 100 * 1024 * 1024
ROTATED_FILES: Final = 9
STDOUT: Final = "-"
RETRY_S: Final = 0.2
CLOSE_S: Final = 2.0
_REOPEN: Final = b""


class Audit(Protocol):
    """The audit log as requests use it."""

    def check(self) -> None: ...

    def write(self, operation: str, outcome: str, fields: Mapping[str, object]) -> None: ...


def refusal() -> Unavailable:
    """The error for a change that could not be audited."""
    text = "the audit log of this node cannot be written, and audit_full = refuse; nothing was changed"
    return Unavailable(text, definite=True)


class AuditLog:
    """The audit log of one node. Its methods must be called from a single thread."""

    def __init__(self, settings: AuditSettings, node_id: str, now_ms: Callable[[], int]) -> None:
        """``now_ms`` is the wall clock. Raises ``OSError`` if the file cannot be opened."""
        self._node_id = node_id
        self._now_ms = now_ms
        self._refuse_when_full = settings.full == "refuse"
        self._file = _AuditFile(str(settings.file))
        self._queue: SimpleQueue[bytes | None] = SimpleQueue()
        # Each counter is written by one thread only, so none needs a lock.
        self._queued_bytes = self._dequeued_bytes = 0
        self._overflowed_lines = self._failed_lines = 0
        self._failing = False
        self._refusing = False
        self.on_change: Callable[[], None] = lambda: None
        """Called by the writing thread when the file begins or ceases to fail."""
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._run, name="audit", daemon=True)
        self._thread.start()

    @property
    def lost(self) -> int:
        """The number of lines that were discarded."""
        return self._overflowed_lines + self._failed_lines

    @property
    def _backlog_bytes(self) -> int:
        return self._queued_bytes - self._dequeued_bytes

    @property
    def is_full(self) -> bool:
        """Whether changes must be rejected because they could not be audited."""
        return self._refuse_when_full and (self._failing or self._backlog_bytes > BACKLOG_BYTES_MAX)

    def check(self) -> None:
        """Raise ``Unavailable`` while the log ``is_full``."""
        if self.is_full:
            self.note_refusal()
            raise refusal()

    def note_refusal(self) -> None:
        """Write an audit line saying that changes are being rejected.

        It is written once per outage, because a line per request would let retrying clients fill the backlog.
        """
        if not self._refusing:
            self._refusing = True
            self.write("audit", "changes-refused", {})

    def write(self, operation: str, outcome: str, fields: Mapping[str, object]) -> None:
        """Queue a line. Fields whose value is None are omitted."""
        self._refusing = self._refusing and self.is_full
        # With "refuse", changes that passed check() just before the backlog filled up still need room.
        if self._backlog_bytes > BACKLOG_BYTES_MAX * (2 if self._refuse_when_full else 1):
            self._overflowed_lines += 1
            return
        time = iso_time(self._now_ms(), "milliseconds")
        present = {name: value for name, value in fields.items() if value is not None}
        head = {"time": time, "node": self._node_id, "operation": operation, "outcome": outcome}
        line = orjson.dumps(head | present, option=orjson.OPT_APPEND_NEWLINE)
        self._queued_bytes += len(line)
        self._queue.put(line)

    def reopen(self) -> None:
        """Reopen the file now if it was rotated, instead of waiting for the next line."""
        if self._queue.empty():
            self._queue.put(_REOPEN)

    def close(self) -> None:
        """Flush the backlog, but wait at most ``CLOSE_S`` for a disk that hangs."""
        self._closing.set()
        self._queue.put(None)
        self._thread.join(CLOSE_S)
        if self._backlog_bytes:
            logger.error("%d bytes of the audit log were not written before shutdown", self._backlog_bytes)

    def _run(self) -> None:
        while (line := self._queue.get()) is not None:
            if line == _REOPEN:
                self._file.follow_path()
            else:
                self._deliver(line)
                self._dequeued_bytes += len(line)
        self._file.close()

    def _deliver(self, line: bytes) -> None:
        while not self._try_append(line):
            if not self._refuse_when_full:
                self._failed_lines += 1
                return
            if self._closing.is_set():
                logger.error("this line could not be written to the audit log: %s", line.decode().rstrip())
                return
            self._closing.wait(RETRY_S)

    def _try_append(self, line: bytes) -> bool:
        try:
            self._file.append(line)
        except OSError as exc:
            if not self._failing:
                self._set_failing(True)
                effect = "changes are refused" if self._refuse_when_full else "its lines are lost"
                logger.error("the audit log cannot be written, so %s: %s", effect, exc)
        else:
            if self._failing:
                self._set_failing(False)
                logger.info("the audit log can be written again")
        return not self._failing

    def _set_failing(self, failing: bool) -> None:
        self._failing = failing
        self.on_change()


class _AuditFile:
    """An append-only file that rotates itself by size, and follows its path when another program rotates it."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._file = FileIO(1, "w", closefd=False) if path == STDOUT else FileIO(path, "a")
        self._rotates = path != STDOUT and stat.S_ISREG(os.fstat(self._file.fileno()).st_mode)
        self._rotation_error: OSError | None = None
        self._mid_line = False

    def append(self, line: bytes) -> None:
        """Write one line. Raises ``OSError`` if the write is incomplete, or if the open file has been unlinked."""
        # Checked for every line: a rotated file may be compressed and deleted before SIGHUP arrives, if it ever does.
        self.follow_path(len(line))
        if self._rotation_error is not None and os.fstat(self._file.fileno()).st_nlink == 0:
            raise self._rotation_error
        # A full disk may have cut the previous line short. That fragment must not spoil this line.
        data = b"\n" + line if self._mid_line else line
        while data:
            count = os.write(self._file.fileno(), data)
            self._mid_line = not data[:count].endswith(b"\n")
            data = data[count:]

    def follow_path(self, next_bytes: int = 0) -> None:
        """Switch to a new file if the open one was moved, deleted or is full. On failure the open one stays in use."""
        if not self._rotates:
            return
        try:
            opened = os.fstat(self._file.fileno())
            if not (os.path.exists(self._path) and os.path.samestat(opened, os.stat(self._path))):
                self._reopen()
            elif stat.S_ISREG(opened.st_mode) and opened.st_size > max(0, FILE_BYTES - next_bytes):
                self._shift_files()
                self._reopen()
        except OSError as exc:
            if self._rotation_error is None:
                logger.error("cannot start a new audit file; the previous one is used while it exists: %s", exc)
            self._rotation_error = exc
        else:
            self._rotation_error = None

    def close(self) -> None:
        self._file.close()

    def _reopen(self) -> None:
        previous, self._file = self._file, FileIO(self._path, "a")
        self._mid_line = False
        previous.close()

    def _shift_files(self) -> None:
        names = [self._path, *(f"{self._path}.{number}" for number in range(1, ROTATED_FILES + 1))]
        # Stop at the first gap, so that retries of a rotation that fails halfway do not push out more files.
        last = next((index for index, name in enumerate(names) if not os.path.exists(name)), ROTATED_FILES)
        for index in range(last, 0, -1):
            os.replace(names[index - 1], names[index])
