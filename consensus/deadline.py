"""The deadline of a request that waits in the engine."""

from __future__ import annotations

from collections.abc import Callable

import msgspec


class Deadline(msgspec.Struct, frozen=True):
    """A deadline that is extended while the cluster is slow, by up to ``extension_max``. Times are monotonic seconds.

    ``allowance`` returns the extra time that requests currently need. It is called at each check, so a request that was
    already waiting when the cluster became slow is extended too.
    """

    at: float
    """The deadline on a healthy cluster."""
    extension_max: float = 0.0
    """The longest extension. 0 if the client has set an explicit timeout."""
    allowance: Callable[[], float] = lambda: 0.0
    extension_min: float = 0.0
    """The part of the extension that is kept even if the allowance falls."""

    def remaining(self, now: float) -> float:
        """Return the seconds that are left with the current allowance."""
        return self.at + min(self.extension_max, max(self.extension_min, self.allowance())) - now

    def has_passed(self, now: float) -> bool:
        return now >= self.at and self.remaining(now) <= 0
