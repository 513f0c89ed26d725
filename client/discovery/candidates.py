"""Finds an instance to call when most of a service is ejected, without examining each instance on every call."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Sequence
from heapq import heapify, heappop, heappush
from typing import Literal

from artemis.client.discovery.outliers import FailureTracker
from artemis.model import Instance

Order = Literal["round-robin", "oldest-failure", "oldest-failure-even-if-ejected"]
"""``round-robin`` is weighted. The others prefer the instance that failed longest ago, and break ties at random."""

_Entry = tuple[float, float, int]
"""The time of an instance's latest known failure (minus infinity for ``round-robin``), its turn, and its index."""


class CandidateQueue:
    """A priority queue of instances. Not thread-safe.

    Failures are not reported to the queue. They only ever move an instance back, so it is enough to notice them when
    the instance comes first. An ejection that ends early does move it forward, and makes the queue outdated.
    """

    def __init__(self, instances: Sequence[Instance], weights: Sequence[int], order: Order, lifted_count: int) -> None:
        self._instances = instances
        self._weights = weights
        self._order = order
        self.lifted_count = lifted_count
        """The value of ``FailureTracker.lifted_count`` for which the queue is valid."""
        self._ready: list[_Entry] = [(-math.inf, self._first_turn(index), index) for index in range(len(instances))]
        heapify(self._ready)
        self._ejected: list[tuple[float, _Entry]] = []
        """A heap by the end of the ejection."""
        self._turn = 0.0

    def _first_turn(self, index: int) -> float:
        return random.random() / self._weights[index] if self._order == "round-robin" else random.expovariate(1.0)

    def _next_turn(self, index: int) -> float:
        # Exponential steps have no memory, so each of the tied instances is equally likely to come next.
        return self._turn + (1 / self._weights[index] if self._order == "round-robin" else random.expovariate(1.0))

    def pick(self, failures: FailureTracker, now: float, is_eligible: Callable[[Instance], bool]) -> Instance | None:
        """Return the first instance that ``is_eligible`` accepts. Takes amortized logarithmic time."""
        ready, ejected = self._ready, self._ejected
        while ejected and ejected[0][0] <= now:
            heappush(ready, heappop(ejected)[1])

        found: Instance | None = None
        skipped: list[_Entry] = []  # few: this call has tried them, or their trial call is in flight
        while ready and found is None:
            failed_at, turn, index = entry = heappop(ready)
            instance = self._instances[index]
            if self._order != "oldest-failure-even-if-ejected" and now < (until := failures.ejected_until(instance)):
                heappush(ejected, (until, entry))
            elif self._order != "round-robin" and failed_at < (latest := failures.last_failure_at(instance)):
                heappush(ready, (latest, self._next_turn(index), index))
            elif is_eligible(instance):
                found = instance
                # An instance that returns from an ejection does not catch up on the turns that it has missed.
                self._turn = max(self._turn, turn)
                heappush(ready, (failed_at, self._next_turn(index), index))
            else:
                skipped.append(entry)
        for entry in skipped:
            heappush(ready, entry)
        return found
