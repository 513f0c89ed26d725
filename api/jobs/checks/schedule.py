"""Decides when each assigned check is probed. Does no IO and reads no clock."""

from __future__ import annotations

import heapq
from dataclasses import dataclass

from artemis.api.jobs.checks.messages import Assign

OPEN_PROBES_MAX = 4_096
_GOLDEN_RATIO = 0.6180339887498949
"""The multiples of this constant, modulo 1, spread consecutive check ids evenly over an interval."""


@dataclass(slots=True)
class _Entry:
    assignment: Assign
    due_ms: int


class ProbeSchedule:
    """Each check is probed at a fixed phase of its interval, and its probes never overlap."""

    def __init__(self, open_max: int = OPEN_PROBES_MAX) -> None:
        self._open_max = open_max
        self._entries: dict[int, _Entry] = {}
        self._queues: dict[bool, list[tuple[int, int]]] = {True: [], False: []}
        """Heaps of due time and check id, by ``is_healthy``. Outdated items are skipped when they reach the top."""
        self._running: set[int] = set()
        self._running_unhealthy: set[int] = set()
        self.skipped = 0
        """The number of probes skipped because their check was overdue by a whole interval."""

    def assign(self, assignment: Assign, now_ms: int) -> None:
        """Add a check, or update one that is assigned."""
        check_id = assignment.check_id
        entry = self._entries.get(check_id)
        if entry is None:
            entry = self._entries[check_id] = _Entry(assignment, now_ms + _first_delay_ms(assignment, now_ms))
            is_probing = False  # a probe of an earlier assignment may still be ending, but its result is discarded
        else:
            entry.assignment, is_probing = assignment, check_id in self._running
        if assignment.immediately and not is_probing:
            first = self._earliest(only_healthy=False)
            entry.due_ms = min(entry.due_ms, now_ms)
            if assignment.is_healthy and first is not None and first.due_ms < now_ms:
                # Jump the queue: another member has reported a failure, and the instance gets traffic until this probe
                # confirms it.
                entry.due_ms = min(entry.due_ms, first.due_ms - 1)
        self._enqueue(check_id)

    def release(self, check_id: int) -> None:
        """Remove a check. If its probe is running, ``finish`` must still be called."""
        self._entries.pop(check_id, None)

    def start_due(self, now_ms: int, limit: int) -> list[Assign]:
        """Return up to ``limit`` checks to probe now, the most overdue first. Each needs a call of ``finish``."""
        started: list[Assign] = []
        while len(started) < limit and len(self._running) < self._open_max:
            entry = self._earliest(only_healthy=2 * len(self._running_unhealthy) >= self._open_max)
            if entry is None or entry.due_ms > now_ms:
                break
            assignment = entry.assignment
            self.skipped += (now_ms - entry.due_ms) // assignment.interval_ms
            entry.due_ms = now_ms + _until_phase_ms(assignment, now_ms)
            self._running.add(assignment.check_id)
            if not assignment.is_healthy:
                self._running_unhealthy.add(assignment.check_id)
            started.append(assignment)
        return started

    def finish(self, check_id: int, now_ms: int) -> None:
        """Record that a probe has ended or was cancelled."""
        self._running.remove(check_id)
        self._running_unhealthy.discard(check_id)
        if (entry := self._entries.get(check_id)) is not None:
            entry.due_ms = max(entry.due_ms, now_ms)  # a probe that outlasts its interval is no sign of overload
            self._enqueue(check_id)

    def delay_ms(self, now_ms: int) -> int:
        """How long the most overdue probe has been waiting for a socket or for processor time."""
        entry = self._earliest(only_healthy=False)
        return 0 if entry is None else max(0, now_ms - entry.due_ms)

    def _enqueue(self, check_id: int) -> None:
        entry = self._entries[check_id]
        queue = self._queues[entry.assignment.is_healthy]
        heapq.heappush(queue, (entry.due_ms, check_id))
        if len(queue) > 2 * len(self._entries) + 1_000:  # long intervals would let outdated items pile up
            queue[:] = sorted({item for item in queue if self._is_waiting(item, entry.assignment.is_healthy)})

    def _earliest(self, *, only_healthy: bool) -> _Entry | None:
        tops = []
        for is_healthy in (True, False):
            queue = self._queues[is_healthy]
            while queue and not self._is_waiting(queue[0], is_healthy):
                heapq.heappop(queue)
            tops += queue[:1]
            if only_healthy:
                break
        return self._entries[min(tops)[1]] if tops else None

    def _is_waiting(self, item: tuple[int, int], is_healthy: bool) -> bool:
        due_ms, check_id = item
        entry = self._entries.get(check_id)
        if entry is None or check_id in self._running:
            return False
        return entry.due_ms == due_ms and entry.assignment.is_healthy == is_healthy


def _until_phase_ms(assignment: Assign, now_ms: int) -> int:
    """Time until the check's phase comes next: more than 0, and at most its interval."""
    phase_ms = int(assignment.check_id * _GOLDEN_RATIO % 1 * assignment.interval_ms)
    return assignment.interval_ms - (now_ms - phase_ms) % assignment.interval_ms


def _first_delay_ms(assignment: Assign, now_ms: int) -> int:
    """Delay of a newly assigned check's first probe.

    The delays are spread out, but short enough that even a probe that times out ends within one interval.
    """
    window_ms = assignment.interval_ms - assignment.target.timeout_ms
    return _until_phase_ms(assignment, now_ms) % window_ms if window_ms > 0 else 0
