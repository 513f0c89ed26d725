"""Exponential backoff for every package. The caller supplies the random numbers and does the waiting."""

from __future__ import annotations

from collections.abc import Callable


def doubled(delay_s: float, max_s: float, times: int = 1) -> float:
    """Return ``delay_s`` doubled ``times`` times, but at most ``max_s``."""
    # After 30 doublings every delay has reached its maximum, and many more would overflow a float.
    return min(max_s, delay_s * 2.0 ** min(times, 30))


class ExponentialBackoff:
    """The delays after consecutive failures: ``first_s``, and then twice the previous one, up to ``max_s``.

    ``jitter`` is the largest fraction by which a delay is shortened, so that callers that failed together do not retry
    together. ``random`` returns a number in [0, 1), and is called once for each delay.
    """

    def __init__(
        self, first_s: float, max_s: float, *, jitter: float = 0.0, random: Callable[[], float] = lambda: 0.0
    ) -> None:
        self._first_s = first_s
        self._max_s = max_s
        self._jitter = jitter
        self._random = random
        self._ceiling_s = first_s

    def next_delay_s(self) -> float:
        """Count a failure, and return the delay after it."""
        delay_s = self._ceiling_s * (1 - self._jitter + self._jitter * self._random())
        self._ceiling_s = doubled(self._ceiling_s, self._max_s)
        return delay_s

    def reset(self) -> None:
        """Start again from the first delay."""
        self._ceiling_s = self._first_s
