"""The chart of a service's serving instances: one column for each interval, which links to its events."""

from __future__ import annotations

from collections import defaultdict
from itertools import groupby
from typing import NamedTuple

from artemis.api.console.api_client import Row
from artemis.api.console.events import timeline_url

PERIODS = {"1h": "1 hour", "6h": "6 hours", "24h": "24 hours", "7d": "7 days", "30d": "30 days"}
"""The periods of the API, with their labels."""
HEIGHT = 100
"""Of the columns, in the units of the SVG."""


class Interval(NamedTuple):
    """One column, or several adjacent ones with the same content."""

    since_ms: int
    until_ms: int
    serving: int | None
    """The fewest serving instances. None if the member has no record."""
    is_incomplete: bool
    """Whether the member did not record a part of it, so that fewer may have served."""
    actions: list[Row]
    url: str
    """The events of that time."""

    @property
    def text(self) -> str:
        if self.serving is None:
            return "no record"
        if self.serving == 0:
            return "none serving"
        if self.is_incomplete:
            return f"incomplete: {self.serving:,} serving in the recorded part"
        return f"at least {self.serving:,} serving"

    @property
    def style(self) -> str:
        """The class of its bar."""
        if self.serving is None:
            return "unknown"
        if self.serving == 0:
            return "none"
        return "incomplete" if self.is_incomplete else "serving"


class Chart(NamedTuple):
    """What the template draws."""

    columns: list[Interval]
    runs: list[Interval]
    """The columns as text, in which equal neighbours are merged."""
    minimum: int | None
    maximum: int | None
    has_more_actions: bool
    problem: str | None

    def height(self, column: Interval) -> float:
        """The height of a column's bar. An outage has the full height, in another colour."""
        return round(HEIGHT * column.serving / self.maximum, 1) if column.serving and self.maximum else HEIGHT


def chart_of(service: str, found: Row) -> Chart:
    """Lay out a response of ``/api/history/availability``."""
    since_ms, step_ms = found["since"], found["step_ms"]
    actions: defaultdict[int, list[Row]] = defaultdict(list)
    for action in reversed(found["actions"]):
        # The node that accepted an action has stamped it, and its clock may be ahead.
        actions[min((action["at"] - since_ms) // step_ms, len(found["serving"]) - 1)].append(action)

    def has_gap(number: int) -> bool:
        start_ms = since_ms + number * step_ms
        return any(gap["since"] < start_ms + step_ms and gap["until"] > start_ms for gap in found.get("gaps", ()))

    def interval(first: int, last: int) -> Interval:
        start_ms, end_ms = since_ms + first * step_ms, since_ms + (last + 1) * step_ms
        url = timeline_url(service, start_ms, end_ms - 1000)
        serving = found["serving"][first]
        return Interval(start_ms, end_ms, None if serving < 0 else serving, has_gap(first), actions[first], url)

    numbers = range(len(found["serving"]))
    columns = [interval(number, number) for number in numbers]
    runs = []
    # An interval with actions is a run of its own.
    for _, same in groupby(numbers, lambda number: (columns[number].text, number if actions[number] else None)):
        run = list(same)
        runs.append(interval(run[0], run[-1]))
    known = [count for count in found["serving"] if count >= 0]
    return Chart(
        columns, runs, min(known, default=None), max(known, default=None), found["truncated"], found.get("degraded")
    )
