"""How a client adapts to an overloaded cluster. No IO: the caller passes time and randomness.

A client that gives up too early wastes the work that a node has begun, and its retry adds more. So timeouts grow while
attempts time out, and a node's ``Retry-After`` is honoured across calls. That wait is shortened only if a lease would
expire during it.
"""

from __future__ import annotations

import math
import random
from collections.abc import Mapping
from email.utils import mktime_tz, parsedate_tz
from typing import NamedTuple

from artemis.client.connection.actions import Timeouts

GROWTH = 1.5
"""A timeout grows by this factor when it expires, and shrinks by it after a prompt response."""
STRETCH_MAX = 4.0
EXPIRED_FRACTION = 0.6
"""An attempt that fails after this fraction of its timeout counts as timed out.

It is below 1 because nodes give up and respond before the client's read timeout.
"""
RETRY_AFTER_S_MAX = 30.0
JITTER_MAX = 1.5


class AdaptiveTimeouts:
    """Stretches the connect and read timeouts of a policy, for all calls of a client."""

    def __init__(self) -> None:
        self._connect = self._read = 1.0

    def stretch(self, base: Timeouts, remaining_s: float) -> Timeouts:
        """Return ``base``, extended as far as needed and as ``remaining_s`` allows."""
        connect_s, read_s = base.connect_s * (self._connect - 1), base.read_s * (self._read - 1)
        if not connect_s + read_s:
            return base
        part = min(1.0, max(0.0, remaining_s - base.total_s) / (connect_s + read_s))
        return Timeouts(base.connect_s + part * connect_s, base.read_s + part * read_s)

    def fill(self, base: Timeouts, remaining_s: float) -> Timeouts:
        """Stretch both timeouts, then scale them down together to fit into ``remaining_s``.

        Unlike with ``stretch``, the timeout that expires less often can end up below its base value.
        """
        connect_s, read_s = base.connect_s * self._connect, base.read_s * self._read
        scale = min(1.0, remaining_s / (connect_s + read_s))
        return Timeouts(scale * connect_s, scale * read_s)

    def failed(self, base: Timeouts, took_s: float, *, reached: bool) -> None:
        """Record a failed attempt. ``reached``: the request was sent."""
        if not reached and took_s >= EXPIRED_FRACTION * base.connect_s:
            self._connect = min(STRETCH_MAX, self._connect * GROWTH)
        elif reached and took_s >= EXPIRED_FRACTION * base.read_s:
            self._read = min(STRETCH_MAX, self._read * GROWTH)

    def succeeded(self, base: Timeouts, took_s: float) -> None:
        """Record a successful attempt."""
        if took_s < min(base.connect_s, base.read_s) / 2:
            self._connect, self._read = max(1.0, self._connect / GROWTH), max(1.0, self._read / GROWTH)


class _Delay(NamedTuple):
    since: float
    seconds: float
    jitter: float

    def ends_at(self, seconds_max: float = math.inf) -> float:
        return self.since + min(self.seconds, seconds_max) * self.jitter


class RetryAfter:
    """The times before which nodes do not want a request again. They apply to one path each, so that a throttled
    lookup does not hold back heartbeats."""

    def __init__(self) -> None:
        self._delays: dict[tuple[str, str], _Delay] = {}

    def note(self, node: str, path: str, headers: Mapping[str, str], now: float, rng: random.Random) -> None:
        """Record the ``Retry-After`` of a refusal, if it has one. Jitter keeps clients from returning together."""
        # A date is compared with the node's own clock, from which the client's may differ.
        seconds = parse_retry_after(headers.get("retry-after", ""), _parse_http_date(headers.get("date", "")))
        if seconds > 0:
            delay = _Delay(now, min(seconds, RETRY_AFTER_S_MAX), rng.uniform(1.0, JITTER_MAX))
            self._delays = {key: each for key, each in self._delays.items() if each.ends_at() > now}
            self._delays[node, path.partition("?")[0]] = delay

    def waits_s(self, path: str, now: float, backoff_s_max: float) -> dict[str, float]:
        """The seconds to wait, for each node that must not get a request for ``path`` now.

        No wait ends later than ``backoff_s_max`` after the refusal.
        """
        path, seconds_max = path.partition("?")[0], backoff_s_max / JITTER_MAX
        ends = {node: delay.ends_at(seconds_max) for (node, of), delay in tuple(self._delays.items()) if of == path}
        return {node: end - now for node, end in ends.items() if end > now}


def parse_retry_after(value: str, sent_at: float | None) -> float:
    """Return the seconds that a ``Retry-After`` value asks for, or 0 if it is invalid or in the past.

    The value is a number of seconds or an HTTP date. A date counts from ``sent_at``, the Unix time of the response, and
    is invalid without it.
    """
    value = value.strip()
    if value.isascii() and value.isdigit():
        return float(value)
    retry_at = _parse_http_date(value)
    if retry_at is None or sent_at is None:
        return 0.0
    return max(0.0, retry_at - sent_at)


def _parse_http_date(text: str) -> float | None:
    """Return the Unix time of an HTTP date, or None if it is invalid."""
    try:
        date = parsedate_tz(text)
        return None if date is None else float(mktime_tz(date))
    except (ValueError, OverflowError):
        return None
