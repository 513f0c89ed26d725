"""Formats times and durations, and parses those that people type into a command or the console."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Literal

_UNITS = {"ms": 0.001, "": 1.0, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}
_NUMBER, _UNIT = r"\d{1,9}(?:\.\d+)?", "(?:ms|s|m|h|d)"
_UNITS_MS = (("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000))
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_LATEST_MS = 253_402_300_799_999
"""The end of the year 9999, beyond which ``datetime`` fails."""

Precision = Literal["minutes", "seconds", "milliseconds"]


def iso_time(at_ms: float, precision: Precision = "seconds") -> str:
    """Format Unix milliseconds as ``2026-12-21T05:10:03Z``."""
    at = _EPOCH + timedelta(milliseconds=min(at_ms, _LATEST_MS))
    return at.isoformat(timespec=precision).replace("+00:00", "Z")


def prose_time(at_ms: int, precision: Precision = "seconds") -> str:
    """Format Unix milliseconds for a sentence, as ``2026-12-21 05:10:03 UTC``."""
    return iso_time(at_ms, precision).replace("T", " ").replace("Z", " UTC")


def duration(ms: float | None) -> str | None:
    """Format a duration in its largest unit: ``40ms``, ``12s``, ``3m``, ``5h``, ``2d``."""
    if ms is None:
        return None
    for unit, size in _UNITS_MS:
        if ms >= size:
            return f"{ms // size:.0f}{unit}"
    return f"{ms:.0f}ms"


def exact_duration(ms: int) -> str:
    """Format a duration in the largest unit that divides it: ``90s``, ``36h``, ``2d``."""
    return next((f"{ms // size}{unit}" for unit, size in _UNITS_MS if ms % size == 0), f"{ms}ms")


def parse_duration_s(text: str) -> float | None:
    """Parse a duration such as ``500ms``, ``2h`` or ``1h30m`` into seconds. Returns None for any other text."""
    if not re.fullmatch(rf"{_NUMBER}|(?:{_NUMBER}{_UNIT})+", text):
        return None
    return sum(float(number) * _UNITS[unit] for number, unit in re.findall(f"({_NUMBER})({_UNIT}?)", text))


def parse_past_time_ms(text: str, now_s: float) -> int | None:
    """Parse an ISO time (UTC by default), a time of today, or a duration before now, into Unix milliseconds.

    Returns None for any other text.
    """
    is_time_of_day = re.match(r"\d\d:\d\d", text) is not None  # as the console prints the times of today
    with suppress(ValueError):
        today = f"{datetime.fromtimestamp(now_s, UTC):%Y-%m-%d}T" if is_time_of_day else ""
        at = datetime.fromisoformat(today + text.removesuffix(" UTC"))
        return max(0, int(at.replace(tzinfo=at.tzinfo or UTC).timestamp() * 1000))
    ago_s = parse_duration_s(text)
    if ago_s is None or ago_s < _UNITS["ms"]:
        return None
    return max(0, int((now_s - ago_s) * 1000))
