"""Condenses the history of instances for a page, links to it, and parses the times that select it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from http import HTTPStatus
from itertools import groupby

from artemis.api.common.times import iso_time
from artemis.api.console.api_client import ConsoleError, Row
from artemis.api.console.content import build_url

MINUTE_MS = 60_000


def _start_of_second(field: str, text: str) -> int:
    """Parse an ISO time (UTC by default), and return the first millisecond of that second. Raises ``ConsoleError``."""
    try:
        at = datetime.fromisoformat(text)
    except ValueError:
        raise ConsoleError(HTTPStatus.BAD_REQUEST, f"{field}: must be a time such as 2026-03-02T09:14") from None
    return max(0, int(at.replace(tzinfo=at.tzinfo or UTC).timestamp())) * 1000


def time_range(filters: Mapping[str, str]) -> tuple[int, int | None]:
    """The first and the last millisecond of the filters ``since`` and ``until``. Raises ``ConsoleError``."""
    since_ms = _start_of_second("since", filters["since"]) if "since" in filters else 0
    until_ms = _start_of_second("until", filters["until"]) + 999 if "until" in filters else None
    if until_ms is not None and since_ms > until_ms:
        raise ConsoleError(HTTPStatus.BAD_REQUEST, "Since is after Until, so nothing can match.")
    return since_ms, until_ms


def filter_time(at_ms: int | None) -> str | None:
    """Format a time in UTC for a filter, whose ``datetime-local`` input accepts no zone."""
    return None if at_ms is None else iso_time(at_ms).removesuffix("Z")


def timeline_url(service: str, since_ms: int | None = None, until_ms: int | None = None) -> str:
    """The link to a service's history. It filters keys by the service's id, or those of others would flood it."""
    since, until = filter_time(since_ms), filter_time(until_ms)
    return build_url("history", service=service, key_text=service, since=since, until=until)


def collapse_events(events: Iterable[Row]) -> list[Row]:
    """Merge consecutive events of the same kind, service and minute into one row, with a ``count`` of instances."""
    rows: list[Row] = []
    for _, same in groupby(events, lambda row: (row["event"], row.get("service_id"), row["at"] // MINUTE_MS)):
        first, *others = same
        count = len({row.get("instance_id") for row in (first, *others)})
        if "by" in first or "instance_id" not in first:  # only events of instances are merged
            rows += [first, *others]
        elif count == 1:
            rows.append(first)
        else:
            rows.append({**{name: first[name] for name in ("at", "event", "service_id")}, "count": count})
            if "actor" in first and all(row.get("actor") == first["actor"] for row in others):
                rows[-1] = {**rows[-1], "actor": first["actor"]}
    return rows
