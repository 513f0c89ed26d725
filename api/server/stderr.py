"""A standard error stream that cannot block the process.

A write to a pipe that nobody reads blocks forever, and with it the event loop. ``O_NONBLOCK`` is no remedy: other
processes share that flag, and files ignore it. So a thread does the writing. It sits behind ``sys.stderr`` and not
behind a logging handler, because warnings, tracebacks and the messages of commands bypass ``logging``.
"""

from __future__ import annotations

import atexit
import io
import os
import select
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

BACKLOG_BYTES_MAX = 1024 * 1024
"""Beyond this, the older half of the backlog is dropped. The newest lines are those that explain an exit."""
WAIT_S_MAX = 0.05
WAIT_SHARE = 0.01
"""``write`` waits for the thread for at most ``WAIT_S_MAX`` at a time, and for this share of the time overall."""
DRAIN_S = 1.0
LAST_BYTES = 16 * 1024
"""If the backlog is not written within ``DRAIN_S`` at exit, only its last bytes are kept, and get another ``DRAIN_S``.
"""


class BackgroundWriter(io.FileIO):
    """Writes to a file descriptor in a thread, and drops and counts the lines that the reader does not take."""

    def __init__(self, descriptor: int) -> None:
        super().__init__(descriptor, "w", closefd=False)
        self.dropped_lines = 0
        self.format_notice: Callable[[str], str] = "artemis: {}".format
        """Gives the notice about dropped lines the format of the other lines."""
        self._changed = threading.Condition()
        self._backlog = deque[bytes]()
        self._backlog_bytes = 0
        self._is_idle = True
        self._wait_credit_s = WAIT_S_MAX
        self._credited_at = time.monotonic()
        threading.Thread(target=self._run, name="stderr", daemon=True).start()

    def write(self, data: ReadableBuffer, /) -> int:
        lines = bytes(data)
        if sys.is_finalizing():  # the thread no longer runs, and may hold the lock
            return len(lines)
        with self._changed:
            self._backlog.append(lines)
            self._backlog_bytes += len(lines)
            if self._backlog_bytes > BACKLOG_BYTES_MAX:
                self._drop_oldest(BACKLOG_BYTES_MAX // 2)
            if self._is_idle:
                self._is_idle = False
                self._changed.notify_all()
                self._wait_briefly()
        return len(lines)

    def drain(self) -> None:
        """Wait until the backlog is written, but no longer than twice ``DRAIN_S``."""
        with self._changed:
            if not self._changed.wait_for(lambda: self._is_idle, DRAIN_S):
                self._drop_oldest(LAST_BYTES)
                self._changed.wait_for(lambda: self._is_idle, DRAIN_S)

    def _wait_briefly(self) -> None:
        """Wait briefly for the thread to write the line, so that a crash right afterwards cannot lose it."""
        began = time.monotonic()
        credit_s = min(WAIT_S_MAX, self._wait_credit_s + WAIT_SHARE * (began - self._credited_at))
        if credit_s > 0:
            self._changed.wait_for(lambda: self._is_idle, credit_s)
        self._credited_at = time.monotonic()
        self._wait_credit_s = credit_s - (self._credited_at - began)

    def _drop_oldest(self, kept_bytes: int) -> None:
        while self._backlog_bytes > kept_bytes and len(self._backlog) > 1:
            lines = self._backlog.popleft()
            self._backlog_bytes -= len(lines)
            self.dropped_lines += lines.count(b"\n")

    def _run(self) -> None:
        reported = 0
        while True:
            with self._changed:
                while not self._backlog:
                    self._is_idle = True
                    self._changed.notify_all()
                    self._changed.wait()
                lines = self._backlog.popleft()
                self._backlog_bytes -= len(lines)
                unreported = self.dropped_lines - reported
            try:
                if unreported:
                    notice = self.format_notice(f"dropped {unreported} log lines, because stderr did not accept them")
                    self._write_all(f"{notice}\n".encode())
                    reported += unreported
                self._write_all(lines)
            except OSError:  # the pipe is closed, or the disk is full
                with self._changed:
                    self.dropped_lines += lines.count(b"\n")

    def _write_all(self, data: bytes) -> None:
        while data:
            try:
                data = data[os.write(self.fileno(), data) :]
            except BlockingIOError:  # another process has set O_NONBLOCK
                select.select([], [self], [])


def _installed_writer() -> BackgroundWriter | None:
    buffer = getattr(sys.stderr, "buffer", None)
    return buffer if isinstance(buffer, BackgroundWriter) else None


def install() -> BackgroundWriter | None:
    """Put a ``BackgroundWriter`` behind ``sys.stderr``, and return it. None if other code has replaced that stream."""
    if sys.stderr is sys.__stderr__ and sys.stderr is not None:
        writer = BackgroundWriter(sys.stderr.fileno())
        sys.stderr = io.TextIOWrapper(writer, sys.stderr.encoding, "backslashreplace", line_buffering=True)
        atexit.register(drain)
    return _installed_writer()


def drain() -> None:
    """Give the last lines time to be written. Call this before ``os._exit``; other exits do so by themselves."""
    if writer := _installed_writer():
        sys.stderr.flush()
        writer.drain()


def dropped_lines() -> int:
    """The number of lines that this process has dropped."""
    writer = _installed_writer()
    return 0 if writer is None else writer.dropped_lines
