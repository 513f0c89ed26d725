"""Retry limits per call and per client. No IO: the caller passes time and randomness."""

from __future__ import annotations

import math
import random
from dataclasses import dataclass, fields, replace

from artemis.client.connection.actions import Timeouts
from artemis.common.backoff import doubled
from artemis.errors import InvalidInput


@dataclass(frozen=True, kw_only=True, slots=True)
class RetryPolicy:
    """Limits of one call. With the defaults a call outlasts an election (about 2 s) and ends within 5 s.

    The client tries another node after a failed connection, a timeout, a refused token, HTTP 408, 425, 429 or 5xx, or
    an error code such as ``service-unavailable`` or ``rate-limited``. It honours a ``Retry-After`` of up to 30 s, and
    adds up to 50% of jitter. All its calls share a retry budget of 20% of the calls plus one retry per second, with
    bursts of 20, so that clients do not make an outage worse.

    Raises ``InvalidInput`` if a value is not a positive number.
    """

    budget_s: float = 5.0
    """Overall timeout of the call in seconds, including all attempts and backoff."""
    attempts_max: int = 10
    """Number of attempts, including the first."""
    connect_timeout_s: float = 1.0
    """Connect timeout of an attempt. Both timeouts grow while attempts time out, within ``budget_s``."""
    read_timeout_s: float = 2.5
    """Read timeout of an attempt. The default, half of ``budget_s``, leaves time to try another node."""
    backoff_base_s: float = 0.1
    """Maximum backoff after the first failure. It doubles with each further failure."""
    backoff_max_s: float = 1.0
    """Maximum backoff after any failure."""

    def __post_init__(self) -> None:
        for field in fields(self):
            value = getattr(self, field.name)
            if isinstance(value, bool) or not isinstance(value, int | float) or not 0 < value < math.inf:
                raise InvalidInput(field.name, f"must be a positive number, not {value!r}")
        if not isinstance(self.attempts_max, int):
            raise InvalidInput("attempts_max", f"must be an integer, not {self.attempts_max!r}")

    def timeouts(self, remaining_s: float) -> Timeouts:
        """Return the timeouts of one attempt, scaled down so that their sum fits into ``remaining_s``."""
        whole_s = self.connect_timeout_s + self.read_timeout_s
        scale = min(1.0, max(0.0, remaining_s) / whole_s)
        return Timeouts(self.connect_timeout_s * scale, self.read_timeout_s * scale)

    def backoff_s(self, failures: int, rng: random.Random, limit_s: float = math.inf) -> float:
        """Return the delay in seconds after ``failures`` failed attempts (1 or more), at most ``limit_s``.

        Exponential backoff with full jitter, so that clients that failed together do not retry together.
        """
        ceiling_s = doubled(self.backoff_base_s, min(limit_s, self.backoff_max_s), times=failures - 1)
        return rng.uniform(0.0, ceiling_s)

    def within(self, budget_s: float) -> RetryPolicy:
        """Shorten this policy to ``budget_s``, leaving room for a second attempt if the first times out."""
        if budget_s >= self.budget_s:
            return self
        return replace(
            self,
            budget_s=budget_s,
            connect_timeout_s=min(self.connect_timeout_s, budget_s / 6),
            read_timeout_s=min(self.read_timeout_s, budget_s / 3),
            backoff_base_s=min(self.backoff_base_s, budget_s / 20),
            backoff_max_s=min(self.backoff_max_s, budget_s / 10),
        )


class RetryBudget:
    """A token bucket for the retries of all calls of a client.

    In any period it allows at most ``burst + ratio * calls + per_s * seconds`` retries. Without it, clients would
    multiply their load by ``attempts_max`` during an outage. ``per_s`` is for quiet clients: with ``ratio`` alone, a
    client with one call per minute would need an hour to regain the tokens of one failed call.
    """

    def __init__(self, *, ratio: float = 0.2, burst: float = 20.0, per_s: float = 1.0) -> None:
        self._ratio = ratio
        self._burst = burst
        self._per_s = per_s
        self._tokens = burst
        self._filled_at: float | None = None

    def deposit(self, now: float) -> None:
        """Add the tokens of a new call."""
        self._refill(now)
        self._tokens = min(self._burst, self._tokens + self._ratio)

    def withdraw(self, now: float) -> bool:
        """Take the token of one retry. False if there is none."""
        self._refill(now)
        if self._tokens < 1.0:
            return False
        self._tokens -= 1.0
        return True

    def _refill(self, now: float) -> None:
        if self._filled_at is not None:
            self._tokens = min(self._burst, self._tokens + self._per_s * max(0.0, now - self._filled_at))
        self._filled_at = now
