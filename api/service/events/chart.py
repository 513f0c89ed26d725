"""The serving instances of a service over time, with the actions of operators.

Each point is the minimum of its interval, so a short outage shows in a chart of 30 days. The levels have a table of
their own, and outlast the events of a busy service.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from artemis.api.service.clock import WallClock
from artemis.api.service.events.matching import HistoryQuery
from artemis.api.service.events.model import Row
from artemis.api.service.events.queries import Levels
from artemis.api.service.events.schema import HOUR_S, MINUTE_S
from artemis.api.service.events.search import HistorySearch
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import slices
from artemis.model import is_available

ACTIONS_MAX = 200
"""A chart has the newest actions up to this number."""


class Period(NamedTuple):
    """The resolution of a chart."""

    points: int
    step_s: int
    width_s: int
    """The width of the levels from which it is made."""


PERIODS = {
    "1h": Period(60, MINUTE_S, MINUTE_S),
    "6h": Period(72, 5 * MINUTE_S, MINUTE_S),
    "24h": Period(72, 20 * MINUTE_S, MINUTE_S),
    "7d": Period(56, 3 * HOUR_S, HOUR_S),
    "30d": Period(60, 12 * HOUR_S, HOUR_S),
}


class Chart(NamedTuple):
    """The fewest serving instances in consecutive intervals. The last interval contains the present."""

    since_ms: int
    step_ms: int
    serving: list[int | None]
    """None for an interval of which this member has no record."""
    actions: list[Row]
    has_more_actions: bool
    problem: str | None


class ChartService:
    """Makes the charts of services. The caller must first wait for its read consistency."""

    def __init__(self, node: ReplicatedRegistry, clock: WallClock, search: HistorySearch) -> None:
        self._node = node
        self._clock = clock
        self._search = search

    async def chart(self, service_id: str, period: Period) -> Chart:
        """The chart of a service (canonical id), which the caller may read."""
        # The clock of the leader, which stamps the entries, may be ahead of this node's.
        now_s = max(self._clock.now_ms(), self._node.registry.at_ms) // 1000
        since_s = now_s - now_s % period.step_s - (period.points - 1) * period.step_s
        stored = await self._search.stored.levels(service_id, period.width_s, since_s)
        serving: list[int | None] = [None] * period.points
        if stored.found is not None:
            serving = minimums(stored.found, await serving_now(self._node, service_id), period, since_s, now_s)
        query = HistoryQuery(service_id, "", since_s * 1000, ACTIONS_MAX, collapse=True, has_instances=False)
        actions = await self._search.page(query)
        return Chart(since_s * 1000, period.step_s * 1000, serving, actions.rows, actions.truncated, stored.problem)


async def serving_now(node: ReplicatedRegistry, service_id: str) -> int | None:
    """The number of a service's serving instances, including held ones. None if it has no instance."""
    view = node.registry.whole_service(service_id)
    if view is None or not len(view):
        return None
    return sum([is_available(record.instance) async for chunk in slices(view.records) for record in chunk])


class _Span(NamedTuple):
    """A period in which ``serving`` was the number of serving instances, at least once. In milliseconds."""

    since_ms: int
    until_ms: int
    serving: int


def minimums(levels: Levels, current: int | None, period: Period, since_s: int, now_s: int) -> list[int | None]:
    """The minimum of each interval from ``since_s`` on. ``current``: as from ``serving_now``."""
    found: list[int | None] = [None] * period.points
    step_ms = period.step_s * 1000
    for span in _spans(levels, current, period.width_s * 1000, now_s * 1000 + 1000):
        if span.since_ms >= span.until_ms:
            continue
        first = max(0, (span.since_ms - since_s * 1000) // step_ms)
        last = min(period.points - 1, (span.until_ms - 1 - since_s * 1000) // step_ms)
        for point in range(first, last + 1):
            known = found[point]
            found[point] = span.serving if known is None else min(known, span.serving)
    return found


def _spans(levels: Levels, current: int | None, width_ms: int, now_ms: int) -> list[_Span]:
    """Each level, and the periods between them, in which the number stayed the same unless there was a gap."""
    extent = levels.extent
    gaps = [(gap.since_ms, gap.until_ms) for gap in extent.gaps]
    spans = []
    previous_ms = max(extent.started_ms, extent.horizon_ms)
    earlier: int | None = None
    for number, (start_s, first, minimum, last) in enumerate(levels.rows):
        start_ms, end_ms = start_s * 1000, start_s * 1000 + width_ms
        # Before its first instance served, a service may not have existed. That is no outage.
        before = None if number == 0 and not first else first
        spans.append(_Span(start_ms, end_ms, minimum if before is None else min(before, minimum)))
        # With a gap in its interval, a level does not say what held at either end.
        has_gap = any(since_ms < end_ms and until_ms >= start_ms for since_ms, until_ms in gaps)
        spans += _between(previous_ms, start_ms, earlier, None if has_gap else before, gaps)
        previous_ms, earlier = end_ms, None if has_gap else last
    if current is None and levels.rows:
        current = 0  # the service has existed, and is gone
    return spans + _between(previous_ms, now_ms, earlier, current, gaps)


def _between(
    since_ms: int, until_ms: int, earlier: int | None, later: int | None, gaps: Sequence[tuple[int, int]]
) -> list[_Span]:
    """The spans of a period without recorded changes. ``earlier`` held at its start, and ``later`` at its end."""
    within = [(start, end) for start, end in gaps if start < until_ms and end > since_ms]
    if not within:
        known = later if earlier is None else earlier
        return [] if known is None else [_Span(since_ms, until_ms, known)]
    spans = [] if earlier is None else [_Span(since_ms, within[0][0], earlier)]
    return spans if later is None else [*spans, _Span(within[-1][1], until_ms, later)]
