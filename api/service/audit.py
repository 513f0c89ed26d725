"""The audit log: a JSON line for each change that a client asked for, and for each refusal.

A thread writes the lines, so a slow disk delays no request. Lines that wait take at most ``WAITING_BYTES_MAX``. If
there are more, or the file cannot be written, the operator has chosen: lines are lost and counted, or changes are
refused.
"""

from __future__ import annotations

import logging
import sys
import threading
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from http import HTTPStatus
from logging.handlers import RotatingFileHandler
from queue import SimpleQueue
from typing import Final

import orjson

from artemis.api.config.settings import AuditSettings
from artemis.api.http.faults import HttpFault

logger = logging.getLogger(__name__)

WAITING_BYTES_MAX: Final = 8 * 1024 * 1024
FILE_BYTES: Final = 100 * 1024 * 1024
FILES_BEFORE: Final = 9
"""Earlier files that are kept."""
STDOUT: Final = "-"
CLOSE_SECONDS: Final = 2.0


class AuditLog:
    """The audit log of one node. Used by one thread, besides its own."""

    def __init__(self, settings: AuditSettings, node_id: str, now_ms: Callable[[], int]) -> None:
        """``now_ms``: the wall clock. Raises ``OSError`` if the file cannot be opened."""
        self._node_id = node_id
        self._now_ms = now_ms
        self._refuses = settings.full == "refuse"
        path = str(settings.file)
        self._handler: logging.Handler = (
            logging.StreamHandler(sys.stdout)
            if path == STDOUT
            else RotatingFileHandler(path, maxBytes=FILE_BYTES, backupCount=FILES_BEFORE, encoding="utf-8")
        )
        self._handler.handleError = _raise  # type: ignore[method-assign]
        self._queue: SimpleQueue[str | None] = SimpleQueue()
        self._given_bytes = 0
        self._taken_bytes = 0
        self._fails = False
        """The last line could not be written."""
        self.lost = 0
        """Lines that were not written."""
        self._thread = threading.Thread(target=self._run, name="audit", daemon=True)
        self._thread.start()

    def check(self) -> None:
        """Raise ``HttpFault`` (503) if a change must be refused because it could not be written down."""
        if self._refuses and (self._fails or self._given_bytes - self._taken_bytes > WAITING_BYTES_MAX):
            self.write("audit", "changes-refused", {})  # the first line that can be written ends it
            text = "the audit log of this node cannot be written, and audit_full = refuse; nothing was changed"
            raise HttpFault(HTTPStatus.SERVICE_UNAVAILABLE, text)

    def write(self, operation: str, outcome: str, fields: Mapping[str, object]) -> None:
        """Add a line. ``fields`` that are None are left out."""
        if self._given_bytes - self._taken_bytes > WAITING_BYTES_MAX:
            self.lost += 1
            return
        time = datetime.fromtimestamp(self._now_ms() / 1000, UTC).isoformat(timespec="milliseconds")
        given = {name: value for name, value in fields.items() if value is not None}
        head = {"time": time.replace("+00:00", "Z"), "node": self._node_id, "operation": operation, "outcome": outcome}
        line = orjson.dumps(head | given).decode()
        self._given_bytes += len(line)
        self._queue.put(line)

    def close(self) -> None:
        """Write what waits. A disk that does not answer is left alone after ``CLOSE_SECONDS``."""
        self._queue.put(None)
        self._thread.join(CLOSE_SECONDS)

    def _run(self) -> None:
        while (line := self._queue.get()) is not None:
            try:
                self._handler.handle(logging.makeLogRecord({"msg": line}))
            except OSError as exc:
                self.lost += 1
                if not self._fails:
                    logger.error("lines of the audit log are lost: %s", exc)
                self._fails = True
            else:
                self._fails = False
            self._taken_bytes += len(line)
        self._handler.close()


def _raise(record: logging.LogRecord) -> None:
    """``logging`` prints errors of handlers and goes on. Here the caller has to know."""
    error = sys.exception()
    assert error is not None
    raise error
