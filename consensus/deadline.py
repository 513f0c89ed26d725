"""The deadline of a request that waits in the engine."""

from __future__ import annotations

from collections.abc import Callable

import msgspec


class Deadline(msgspec.Struct, frozen=True):
    """A deadline that moves while the cluster is slow, if its request permits that. Times are monotonic seconds.

    The allowance is read at each check, so that it also covers the request during which the cluster becomes slow.
    """

    at: float
    """The deadline on a healthy cluster."""
    extension_max: float = 0.0
    """0 for a request that has named its timeout."""
    allowance: Callable[[], float] = lambda: 0.0

    def remaining(self, now: float) -> float:
        """Return the seconds that are left with the current allowance."""
        return self.at + min(self.extension_max, self.allowance()) - now

    def has_passed(self, now: float) -> bool:
        return now >= self.at and self.remaining(now) <= 0
