"""What the sync reports about itself: problems, readiness and metrics."""

from __future__ import annotations

import logging
import time
from collections import Counter as Tally
from collections.abc import Iterable, Mapping, Sequence
from typing import Literal, NamedTuple, get_args

from prometheus_client import CollectorRegistry, Counter, Gauge, ProcessCollector

from artemis.client.kubernetes.settings import Direction

logger = logging.getLogger("artemis.kubernetes")

STALLED_S = 60.0
"""How long the event loop may be blocked before the liveness probe fails."""

Reason = Literal[
    "api-server",
    "registry",
    "annotation",
    "name-conflict",
    "no-address",
    "no-instances",
    "rejected",
    "address-family",
    "unusable-address",
    "no-port",
]
_OUTAGES: tuple[Reason, ...] = ("api-server", "registry")


class Problem(NamedTuple):
    """Something that is not synced, and why."""

    reason: Reason
    message: str
    left_out: int = 0
    """Number of instances or endpoints that are skipped while the rest of their service is synced."""


def left_out_problems(
    subject: str, skipped: Mapping[Reason, Sequence[str]], why: Mapping[Reason, str]
) -> list[Problem]:
    """Summarize the names of skipped instances or endpoints as one problem per reason."""
    return [
        Problem(reason, f"{subject}: left out {len(names)}, such as {min(names)!r}: {why[reason]}", len(names))
        for reason, names in skipped.items()
    ]


class Status:
    """The event loop writes it, and the threads of the probe server read it."""

    def __init__(self, directions: Iterable[Direction]) -> None:
        self.metrics = CollectorRegistry()
        ProcessCollector(registry=self.metrics)
        self.alive_at = time.monotonic()
        self.starting = frozenset(directions)
        """The directions that have not completed their first pass."""
        self._problems: dict[tuple[Direction, str], frozenset[Problem]] = {}
        self._problem_count = self._gauge("problems", "Problems that /readyz lists.", "direction", "reason")
        self._left_out = self._gauge("left_out", "Instances or endpoints that are skipped.", "direction", "reason")
        self.synced = self._gauge("synced", "Imported instances, or exported endpoints.", "direction")
        self.outage_seconds = self._gauge(
            "api_outage_seconds", "Time since listing or watching began to fail; 0 while it works.", "namespace"
        )
        self._gauge("ready", "1 if /readyz returns 200.").set_function(lambda: self.is_ready)
        self.writes = Counter(
            "artemis_kubernetes_writes",
            "Instances written to Artemis, and objects written to Kubernetes.",
            ("direction", "operation"),
            registry=self.metrics,
        )

    def _gauge(self, name: str, description: str, *labels: str) -> Gauge:
        return Gauge(f"artemis_kubernetes_{name}", description, labels, registry=self.metrics)

    def report(self, direction: Direction, source: str, problems: Iterable[Problem] = ()) -> None:
        """Replace the problems that ``source`` has reported. Each is logged when it appears."""
        before, now = self._problems.get((direction, source)), frozenset(problems)
        if now == before:
            return
        self._problems = self._problems | {(direction, source): now}  # a copy, because other threads iterate over it
        for problem in sorted(now - (before or frozenset())):
            logger.warning("%s: %s", direction, problem.message)
        if before and not now:
            logger.info("%s: no more problems with %s", direction, source)
        counts, left_out = Tally[Reason](), Tally[Reason]()
        for problem in self.problems(direction):
            counts[problem.reason] += 1
            left_out[problem.reason] += problem.left_out
        for reason in get_args(Reason):
            self._problem_count.labels(direction, reason).set(counts[reason])
            self._left_out.labels(direction, reason).set(left_out[reason])

    def problems(self, direction: Direction) -> list[Problem]:
        return sorted(each for (owner, _), found in self._problems.items() if owner == direction for each in found)

    @property
    def is_alive(self) -> bool:
        return time.monotonic() - self.alive_at < STALLED_S

    @property
    def is_ready(self) -> bool:
        """True after the first pass, while both sides respond. A problem of a single service does not count."""
        reasons = (problem.reason for found in self._problems.values() for problem in found)
        return not self.starting and not any(reason in _OUTAGES for reason in reasons)

    def describe(self) -> list[str]:
        """Return one line per problem, marked as in the ``/readyz?verbose`` of a node."""
        lines = [f"[-]{direction}: the first pass is not complete" for direction in sorted(self.starting)]
        for direction in get_args(Direction):
            for problem in self.problems(direction):
                lines.append(f"[{'-' if problem.reason in _OUTAGES else '!'}]{direction}: {problem.message}")
        return lines
