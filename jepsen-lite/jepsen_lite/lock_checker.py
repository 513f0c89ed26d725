"""The resource that the contenders of a lock share, and the verdict on what they did with it."""

from __future__ import annotations

import threading
from collections import Counter
from dataclasses import dataclass


@dataclass(slots=True)
class Tenure:
    """The first and the last time at which one process worked with one token, or believed that it held the lock."""

    process: str
    token: int
    since: float
    until: float


class SharedCounter:
    """A counter that refuses tokens below the highest one that it has seen. Threads may share it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._highest_token = 0
        self.value = 0
        self.writes = 0
        self.fenced = 0
        """Requests that were refused. Without the tokens, each could have lost an update."""
        self.tenures: dict[tuple[str, int], Tenure] = {}
        self.stored = Counter[int]()
        """For a second counter, stored in the cluster's key-value store: how often each value was acknowledged."""
        self.last_holder: str | None = None

    def handle(self, process: str, line: str) -> str | None:
        """Apply one line of a contender (``lock_contender``), and return the reply if it needs one."""
        kind, first, *rest = line.split()
        number = int(first)
        with self._lock:
            if kind == "held":
                at = float(rest[0])
                self.tenures.setdefault((process, number), Tenure(process, number, at, at)).until = at
                self.last_holder = process
                return None
            if kind == "stored":
                self.stored[number] += 1
                return None
            if number < self._highest_token:
                self.fenced += 1
                return "fenced"
            self._highest_token = number
            if kind == "read":
                return str(self.value)
            self.value, self.writes = int(rest[0]), self.writes + 1
            return "ok"

    def violations(self) -> list[str]:
        """Overlapping tenures, tokens that did not increase, and lost updates."""
        found = []
        latest: Tenure | None = None
        highest_token = 0
        for tenure in sorted(self.tenures.values(), key=lambda each: each.since):
            if latest is not None and tenure.since <= latest.until:
                found.append(
                    f"overlap of {min(latest.until, tenure.until) - tenure.since:.3f} s: {latest} and {tenure}"
                )
            if tenure.token <= highest_token:
                found.append(f"the token does not increase after {highest_token}: {tenure}")
            if latest is None or tenure.until > latest.until:
                latest = tenure
            highest_token = max(highest_token, tenure.token)
        if self.value != self.writes:
            found.append(f"lost update: the fenced counter is {self.value} after {self.writes} increments")
        found += [f"lost update: the key got the value {value} twice" for value, n in self.stored.items() if n > 1]
        return found
