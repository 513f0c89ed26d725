"""Delays between the attempts of a loop that keeps failing."""

from __future__ import annotations

import asyncio
import random
import time

from artemis.client.connection.backpressure import parse_retry_after
from artemis.common.backoff import ExponentialBackoff

RETRY_AFTER_S_MAX = 60.0


def retry_after_s(header: str) -> float:
    """Return the seconds that a ``Retry-After`` header asks for, up to a limit. 0 if it is invalid."""
    return min(parse_retry_after(header, time.time()), RETRY_AFTER_S_MAX)


class Backoff(ExponentialBackoff):
    """The backoff of an asyncio loop. It has jitter, so that replicas do not retry at the same time."""

    def __init__(self, first_s: float = 0.5, max_s: float = 10.0) -> None:
        super().__init__(first_s, max_s, jitter=0.5, random=random.random)

    def delay_s(self, at_least_s: float = 0.0) -> float:
        """Count a failure, and return the delay after it. ``at_least_s`` is the server's ``Retry-After``."""
        return max(at_least_s, self.next_delay_s())

    async def sleep(self, at_least_s: float = 0.0) -> None:
        await asyncio.sleep(self.delay_s(at_least_s))
