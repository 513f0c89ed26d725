"""Logging of the process to stderr, as text or JSON, with one line per record."""

from __future__ import annotations

import asyncio
import logging
import sys
from collections import deque
from functools import partial

import orjson

from artemis.api.common.times import iso_time
from artemis.api.server import stderr

RECENT_LINES = 500
RECENT_CHARACTERS = 2_000
"""Length limit for each record in the in-memory tail of the log, which takes 1 MB in total."""

_STANDARD = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "taskName", "color_message"}
"""Attributes of every record. All others were added with ``extra=``."""


def _time(record: logging.LogRecord) -> str:
    return iso_time(record.created * 1000, "milliseconds")


def _extra(record: logging.LogRecord) -> dict[str, object]:
    return {name: value for name, value in vars(record).items() if name not in _STANDARD}


class TextFormatter(logging.Formatter):
    """``2026-01-31T12:00:00.000Z info  artemis.api.node.process: message key=value``, then any traceback."""

    def format(self, record: logging.LogRecord) -> str:
        extra = "".join(f" {name}={value}" for name, value in _extra(record).items())
        line = f"{_time(record)} {record.levelname.lower():<7} {record.name}: {record.getMessage()}{extra}"
        if record.exc_info:
            line += "\n" + self.formatException(record.exc_info)
        return line


class JsonFormatter(logging.Formatter):
    """One JSON object per line: time, level, logger, message, the caller's extra fields, and ``exception``."""

    def format(self, record: logging.LogRecord) -> str:
        document: dict[str, object] = {
            "time": _time(record),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
            **_extra(record),
        }
        if record.exc_info:
            document["exception"] = self.formatException(record.exc_info)
        return orjson.dumps(document, default=str).decode()


recent = deque[str](maxlen=RECENT_LINES)
"""The end of the log, for ``artemis debug``."""


class _Recent(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        recent.append(self.format(record)[:RECENT_CHARACTERS])


def _is_not_cancellation(record: logging.LogRecord) -> bool:
    """Drop the traceback that uvicorn logs for each request that it cancels at the shutdown timeout."""
    return not (record.exc_info and isinstance(record.exc_info[1], asyncio.CancelledError))


def _format_warning(formatter: logging.Formatter, message: str) -> str:
    return formatter.format(logging.makeLogRecord({"name": __name__, "levelname": "WARNING", "msg": message}))


def configure(level: str, style: str) -> None:
    """Log to stderr, without blocking. ``level``: minimum log level. ``style``: ``text`` or ``json``."""
    formatter = JsonFormatter() if style == "json" else TextFormatter()
    if writer := stderr.install():
        writer.format_notice = partial(_format_warning, formatter)
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(formatter)
    root = logging.getLogger()
    for old in root.handlers[:]:
        root.removeHandler(old)
    root.addHandler(handler)
    kept = _Recent()
    kept.setFormatter(TextFormatter())
    root.addHandler(kept)
    root.setLevel(level.upper())
    # uvicorn warns of each malformed request, so any client could fill the disk.
    logging.getLogger("uvicorn.error").setLevel(max(logging.ERROR, root.level))
    logging.getLogger("uvicorn.error").addFilter(_is_not_cancellation)
    logging.getLogger("asyncio").setLevel(max(logging.WARNING, root.level))
    logging.getLogger("httpx").setLevel(max(logging.WARNING, root.level))  # it would log each fetch of signing keys
