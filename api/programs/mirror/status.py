"""What a mirroring program reports about itself: problems, readiness and metrics."""

from __future__ import annotations

import logging
import time
from collections import Counter as Tally
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, Literal, NamedTuple

from prometheus_client import CollectorRegistry, Counter, Gauge, ProcessCollector
from prometheus_client.core import CounterMetricFamily
from prometheus_client.registry import Collector

from artemis.api.server.stderr import dropped_lines

STALLED_S = 60.0
"""How long the event loop may be blocked before the liveness probe fails."""

Role = Literal["starting", "leader", "standby", "alone"]
"""The role of this replica. ``alone``: it works without the leader lock, which its token or the cluster rules out."""


class Problem(NamedTuple):
    """Something that is not synced, and why."""

    reason: str
    message: str
    left_out: int = 0
    """Number of instances or endpoints that are skipped while the rest of their service is synced."""


def left_out_problems(subject: str, skipped: Mapping[Any, Sequence[str]], why: Mapping[Any, str]) -> list[Problem]:
    """Summarize the names of skipped instances or endpoints, which are grouped by reason, as one problem per reason."""
    return [
        Problem(reason, f"{subject}: left out {len(names)}, such as {min(names)!r}: {why[reason]}", len(names))
        for reason, names in skipped.items()
    ]


class _ReadCounter(Collector):
    def __init__(self, name: str, description: str, read: Callable[[], float]) -> None:
        self._name, self._description, self._read = name, description, read

    def collect(self) -> Iterable[CounterMetricFamily]:
        return [CounterMetricFamily(self._name, self._description, self._read())]


class BaseStatus:
    """Problems, readiness and metrics. Written by the event loop, and read by the threads of the probe server."""

    def __init__(
        self, program: str, directions: Iterable[str], reasons: Collection[str], outages: Collection[str]
    ) -> None:
        """``program`` names the logger and the metrics. ``outages`` are the reasons that make it unready."""
        self.logger = logging.getLogger(f"artemis.{program}")
        self._prefix = f"artemis_{program}"
        self._reasons = reasons
        self._outages = outages
        self.metrics = CollectorRegistry()
        ProcessCollector(registry=self.metrics)
        self.alive_at = time.monotonic()
        self.role: Role = "starting"
        self.role_note = ""
        """Why this process is not the leader."""
        self.directions = tuple(directions)
        self.starting = frozenset(self.directions)
        """The directions that have not completed their first pass."""
        self._problems: dict[tuple[str, str], frozenset[Problem]] = {}
        self._problem_count = self.gauge("problems", "Problems that /readyz lists.", "direction", "reason")
        self._left_out = self.gauge("left_out", "Instances or endpoints that are skipped.", "direction", "reason")
        self.synced = self.gauge("synced", "Instances or endpoints that are kept up to date.", "direction")
        self.gauge("ready", "1 if /readyz returns 200.").set_function(lambda: self.is_ready)
        self.gauge("standby", "1 while another replica holds the lock.").set_function(lambda: self.role == "standby")
        self.count("log_lines_dropped", "Log lines that stderr did not accept.", dropped_lines)
        self.writes = Counter(
            f"{self._prefix}_writes",
            "Instances and objects that were written.",
            ("direction", "operation"),
            registry=self.metrics,
        )

    def gauge(self, name: str, description: str, *labels: str) -> Gauge:
        return Gauge(f"{self._prefix}_{name}", description, labels, registry=self.metrics)

    def count(self, name: str, description: str, read: Callable[[], float]) -> None:
        """Export a counter that is kept elsewhere."""
        self.metrics.register(_ReadCounter(f"{self._prefix}_{name}", description, read))

    def report(self, direction: str, source: str, problems: Iterable[Problem] = ()) -> None:
        """Replace the problems that ``source`` has reported. Each is logged when it appears."""
        before, now = self._problems.get((direction, source)), frozenset(problems)
        if now == before:
            return
        self._problems = self._problems | {(direction, source): now}  # a copy, because other threads iterate over it
        for problem in sorted(now - (before or frozenset())):
            self.logger.warning("%s: %s", direction, problem.message)
        if before and not now:
            self.logger.info("%s: no more problems with %s", direction, source)
        self._count(direction)

    def _count(self, direction: str) -> None:
        counts, left_out = Tally[str](), Tally[str]()
        for problem in self.problems(direction):
            counts[problem.reason] += 1
            left_out[problem.reason] += problem.left_out
        for reason in self._reasons:
            self._problem_count.labels(direction, reason).set(counts[reason])
            self._left_out.labels(direction, reason).set(left_out[reason])

    def reset(self) -> None:
        """Forget the problems and the progress of work that has stopped."""
        reporting = {direction for direction, _ in self._problems}
        self._problems, self.starting = {}, frozenset(self.directions)
        for direction in reporting:
            self._count(direction)
        for direction in self.directions:
            self.synced.labels(direction).set(0)

    def problems(self, direction: str) -> list[Problem]:
        return sorted(each for (owner, _), found in self._problems.items() if owner == direction for each in found)

    @property
    def is_alive(self) -> bool:
        return time.monotonic() - self.alive_at < STALLED_S

    @property
    def is_ready(self) -> bool:
        """True after the first sync pass, while Artemis and the mirrored system respond.

        Problems of single services do not count. A standby is ready without a pass: a rolling update waits for the new
        replica to be ready before it stops the leader.
        """
        reasons = (problem.reason for found in self._problems.values() for problem in found)
        return (self.role == "standby" or not self.starting) and not any(each in self._outages for each in reasons)

    def describe(self) -> list[str]:
        """Return one line per problem, marked as in the ``/readyz?verbose`` of a node."""
        starting = () if self.role == "standby" else sorted(self.starting)
        lines = [f"[-]{direction}: the first pass is not complete" for direction in starting]
        for direction in dict.fromkeys([*self.directions, *(owner for owner, _ in self._problems)]):
            for problem in self.problems(direction):
                lines.append(f"[{'-' if problem.reason in self._outages else '!'}]{direction}: {problem.message}")
        if self.role_note:
            lines.append(f"[{'+' if self.role == 'standby' else '!'}]{self.role}: {self.role_note}")
        return lines
