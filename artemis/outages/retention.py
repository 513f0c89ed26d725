"""How long a loss or an interruption is reported. The bounds here are part of the log format."""

from __future__ import annotations

from bisect import bisect_left, insort

from artemis import formats

RETENTION_MS_MIN = 3_600_000
RETENTION_MS_MAX = 30 * 24 * 3_600_000
EXPIRIES_MAX = 1_000
"""Maximum number of expired rows that one table deletes per log entry."""


def retention_ms(lifetime_s: int, log_format: int) -> int:
    """How long to report that a service is down which had existed for ``lifetime_s``.

    A job or a preview thus goes quiet by itself, and an established service does not.
    """
    if log_format < formats.SERVICE_AGES:
        return RETENTION_MS_MIN
    return min(max(lifetime_s * 1000, RETENTION_MS_MIN), RETENTION_MS_MAX)


class Deadlines:
    """A lease time for each of some services. Its order depends only on its content, as replicas require."""

    def __init__(self) -> None:
        self.by_service: dict[str, int] = {}
        """Read only."""
        self._sorted: list[tuple[int, str]] = []

    def put(self, service_id: str, deadline_ms: int) -> None:
        self.discard(service_id)
        self.by_service[service_id] = deadline_ms
        insort(self._sorted, (deadline_ms, service_id))

    def discard(self, service_id: str) -> None:
        if (deadline_ms := self.by_service.pop(service_id, None)) is not None:
            del self._sorted[bisect_left(self._sorted, (deadline_ms, service_id))]

    def due(self, clock_ms: int) -> list[str]:
        """Up to ``EXPIRIES_MAX`` of the services whose deadline has come, the earliest first."""
        count = min(bisect_left(self._sorted, (clock_ms + 1, "")), EXPIRIES_MAX)
        return [service_id for _, service_id in self._sorted[:count]]
