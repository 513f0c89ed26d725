"""Condenses the history of instances for a page: into fewer rows, or into a chart."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime
from http import HTTPStatus
from itertools import groupby
from typing import NamedTuple

from artemis.api.console.api_client import ConsoleError, Row

HOUR_MS = 3_600_000
MINUTE_MS = 60_000
WIDTH, HEIGHT = 240, 24
"""Size of a service's sparkline, in pixels."""
_COUNT_CHANGES = {"registered": 1, "expired": -1, "unregistered": -1, "removed": -1, "check-removed": -1}
_COUNT_CHANGES |= {"failover": 1, "failback": -1, "unlinked": -1}


def end_of_second(text: str) -> int:
    """Parse an ISO time (UTC by default), and return the last millisecond of that second. Raises ``ConsoleError``."""
    try:
        at = datetime.fromisoformat(text)
    except ValueError:
        raise ConsoleError(HTTPStatus.BAD_REQUEST, "until: must be a time such as 2026-03-02T09:14") from None
    return max(0, int(at.replace(tzinfo=at.tzinfo or UTC).timestamp())) * 1000 + 999


def collapse_events(events: Iterable[Row]) -> list[Row]:
    """Merge consecutive events of the same kind, service and minute into one row, with a ``count`` of instances."""
    rows: list[Row] = []
    for _, same in groupby(events, lambda row: (row["event"], row.get("service_id"), row["at"] // MINUTE_MS)):
        first, *others = same
        count = len({row.get("instance_id") for row in (first, *others)})
        if "by" in first:  # an operator's action always gets its own row
            rows += [first, *others]
        elif count == 1:
            rows.append(first)
        else:
            rows.append({**{name: first[name] for name in ("at", "event", "service_id")}, "count": count})
            if "actor" in first and all(row.get("actor") == first["actor"] for row in others):
                rows[-1] = {**rows[-1], "actor": first["actor"]}
    return rows


class Sparkline(NamedTuple):
    """A step chart of a service's instance count over the last hour."""

    path: str
    """The SVG path data, for a box of ``WIDTH`` by ``HEIGHT``."""
    minimum: int
    maximum: int


def sparkline(count: int, events: Iterable[Row], since_ms: int, now_ms: int) -> Sparkline | None:
    """Chart the instance count by working backwards from the current ``count``.

    ``events`` must include every event after ``since_ms``, newest first. Returns None unless the count changed between
    ``since_ms`` and a minute ago.
    """
    corners = [(now_ms, count)]
    for event in events:
        step = _COUNT_CHANGES.get(event["event"], 0)
        if step and event["at"] > since_ms:
            corners += [(event["at"], corners[-1][1]), (event["at"], corners[-1][1] - step)]
    if now_ms - corners[-1][0] < MINUTE_MS:
        return None
    corners.append((since_ms, corners[-1][1]))
    minimum, maximum = min(number for _, number in corners), max(number for _, number in corners)
    scale = (HEIGHT - 4) / (maximum - minimum or 1)
    points = [
        f"{WIDTH * (1 - (now_ms - at) / HOUR_MS):.1f} {HEIGHT - 2 - (number - minimum) * scale:.1f}"
        for at, number in corners
    ]
    return Sparkline(f"M{'L'.join(points)}", minimum, maximum)
