"""The serving instances of a service over time, with the actions of operators.

Each point is the minimum of its interval, so a short outage shows in a chart of 30 days. The buckets have a table of
their own, and outlast the events of a busy service.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from artemis.api.common.integers import INT64_MAX
from artemis.api.service.clock import WallClock
from artemis.api.service.history.matching import HistoryQuery
from artemis.api.service.history.model import Gap, Row
from artemis.api.service.history.queries import Extent, Series
from artemis.api.service.history.schema import HOUR_S, MINUTE_S
from artemis.api.service.history.search import HistorySearch
from artemis.api.service.replicated_registry import ReplicatedRegistry

ACTIONS_MAX = 200
"""A chart has the newest actions up to this number."""


class Period(NamedTuple):
    """The resolution of a chart."""

    points: int
    step_s: int
    width_s: int
    """The width of the buckets from which it is made."""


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
    gaps: list[Gap]
    """The periods in which the number may have been lower than ``serving`` says, including what is not written yet."""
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
        # Before the database is read, so that it is not newer than the buckets.
        registry = self._node.registry
        current = registry.serving_count(service_id) if registry.whole_service(service_id) else None
        revision = registry.revision
        # The clock of the leader, which stamps the entries, may be ahead of this node's.
        now_s = max(self._clock.now_ms(), self._node.registry.at_ms) // 1000
        since_s = now_s - now_s % period.step_s - (period.points - 1) * period.step_s
        stored = await self._search.stored.series(service_id, period.width_s, since_s)
        serving: list[int | None] = [None] * period.points
        gaps: list[Gap] = []
        if stored.found is not None:
            window = _Window(since_s * 1000, now_s * 1000 + 1000, period)
            mark = stored.found.extent.mark
            is_behind = bool(stored.problem) and mark.revision < revision
            serving = window.minimums(_spans(stored.found, current, window, is_behind=is_behind))
            gaps = stored.found.extent.gaps_within(window.since_ms, INT64_MAX)
            if is_behind:
                gaps.append(Gap(min(mark.at_ms, window.last_interval_ms), 0, window.now_ms))
        query = HistoryQuery(service_id, "", since_s * 1000, ACTIONS_MAX, collapse=True, has_instances=False)
        actions = await self._search.page(query)
        return Chart(
            since_s * 1000, period.step_s * 1000, serving, gaps, actions.rows, actions.truncated, stored.problem
        )


class _Span(NamedTuple):
    """A period in which ``serving`` was the number of serving instances, at least once. In milliseconds."""

    since_ms: int
    until_ms: int
    serving: int


class _Window(NamedTuple):
    """The time that a chart shows, in milliseconds."""

    since_ms: int
    now_ms: int
    period: Period

    @property
    def last_interval_ms(self) -> int:
        """The start of the last interval."""
        return self.since_ms + (self.period.points - 1) * self.period.step_s * 1000

    def minimums(self, spans: Iterable[_Span]) -> list[int | None]:
        """The minimum of each interval."""
        found: list[int | None] = [None] * self.period.points
        step_ms = self.period.step_s * 1000
        for span in spans:
            if span.since_ms >= span.until_ms:
                continue
            first = max(0, (span.since_ms - self.since_ms) // step_ms)
            last = min(self.period.points - 1, (span.until_ms - 1 - self.since_ms) // step_ms)
            for point in range(first, last + 1):
                known = found[point]
                found[point] = span.serving if known is None else min(known, span.serving)
        return found


def _spans(series: Series, current: int | None, window: _Window, *, is_behind: bool) -> list[_Span]:
    """Each bucket, and the periods between them, in which the number stayed the same unless there was a gap.

    ``current``: how many instances serve now, or None if the service has none. ``is_behind``: whether the database may
    lack the latest changes.
    """
    extent, width_ms = series.extent, window.period.width_s * 1000
    spans = []
    previous_ms = max(extent.started_ms, extent.watermark_ms)
    earlier: int | None = None
    for number, bucket in enumerate(series.rows):
        start_ms, end_ms = bucket.start_s * 1000, bucket.start_s * 1000 + width_ms
        # Before its first instance served, a service may not have existed. That is no outage.
        before = None if number == 0 and not bucket.first else bucket.first
        spans.append(_Span(start_ms, end_ms, bucket.minimum if before is None else min(before, bucket.minimum)))
        if start_ms < window.now_ms:
            # With a gap in its interval, a bucket does not say what held at either end.
            has_gap = any(gap.since_ms < end_ms and gap.until_ms >= start_ms for gap in extent.gaps)
            spans += _between(previous_ms, start_ms, earlier, None if has_gap else before, extent)
            previous_ms, earlier = end_ms, None if has_gap else bucket.last
    if current is None and series.rows:
        current = 0  # the service has existed, and is gone

    # The last bucket by time is not the last one in the log if a clock was wrong. The state has the true one.
    ahead = [bucket for bucket in series.rows if bucket.start_s * 1000 >= window.now_ms]
    if (ahead or is_behind) and current is not None:
        # The time of the last change is unknown, so the true number is certain only for the present.
        if earlier is None and ahead and ahead[0].first:
            earlier = ahead[0].first
        unchanged = None if series.rows else current
        past = _between(previous_ms, window.last_interval_ms, earlier, unchanged, extent)
        return [*spans, *past, _Span(window.last_interval_ms, window.now_ms, current)]
    if not extent.gaps_within(previous_ms, window.now_ms):
        earlier = current
    return spans + _between(previous_ms, window.now_ms, earlier, current, extent)


def _between(since_ms: int, until_ms: int, earlier: int | None, later: int | None, extent: Extent) -> list[_Span]:
    """The spans of a period without recorded changes. ``earlier`` held at its start, and ``later`` at its end."""
    within = extent.gaps_within(since_ms, until_ms - 1)
    if not within:
        known = later if earlier is None else earlier
        return [] if known is None else [_Span(since_ms, until_ms, known)]
    spans = [] if earlier is None else [_Span(since_ms, within[0].since_ms, earlier)]
    return spans if later is None else [*spans, _Span(within[-1].until_ms, until_ms, later)]
