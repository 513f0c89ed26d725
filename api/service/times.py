"""Parses the durations and past times that people type into a command or the console."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import UTC, datetime

_UNITS = {"ms": 0.001, "": 1.0, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}
_NUMBER, _UNIT = r"\d{1,9}(?:\.\d+)?", "(?:ms|s|m|h|d)"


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
