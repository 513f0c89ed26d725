"""Lock-delay: a key whose holder's session has ended cannot be locked for a while, so that the holder can notice."""

from __future__ import annotations

from collections.abc import Iterable
from heapq import heappop, heappush
from zlib import crc32

from artemis.leases.table import LEASE_STAMP_ERROR_MS, deadline_after

LOCK_DELAY_MS_MAX = 60_000
"""Longer lock-delays are capped to this. Part of the log format, like ``EXPIRY_WORK_MAX``."""
EXPIRY_WORK_MAX = 2_000


class LockDelays:
    """The keys that cannot be locked, each with the end of its delay on the lease clock."""

    def __init__(self, rows: Iterable[tuple[str, int]] = ()) -> None:
        self.until_ms: dict[str, int] = {}
        """Read only."""
        self._queue: list[tuple[int, str]] = []
        self.checksum = 0
        for key, until_ms in rows:
            self._put(key, until_ms)

    def is_delayed(self, key: str, clock_ms: int) -> bool:
        return clock_ms < self.until_ms.get(key, 0)

    def begin(self, key: str, delay_ms: int, clock_ms: int) -> None:
        # ``deadline_after`` adds a safety margin for clock error. Omit the margin for tiny delays, which clients send
        # to mean no delay. The next client tries to lock as soon as it sees the key released; with the margin, that
        # attempt would fail, and the client would have to wait for its retry.
        if delay_ms > LEASE_STAMP_ERROR_MS:
            self._put(key, deadline_after(clock_ms, min(delay_ms, LOCK_DELAY_MS_MAX)))
        elif delay_ms > 0:
            self._put(key, clock_ms + delay_ms)

    def may_be_due(self, clock_ms: int) -> bool:
        return bool(self._queue) and self._queue[0][0] <= clock_ms

    def expire(self, clock_ms: int) -> None:
        """Forget a bounded number of delays that have ended."""
        count_min = len(self.until_ms) - EXPIRY_WORK_MAX
        while len(self.until_ms) > count_min and self.may_be_due(clock_ms):
            until_ms, key = heappop(self._queue)
            if self.until_ms.get(key) == until_ms:
                self.checksum -= _checksum(key, self.until_ms.pop(key))

    def _put(self, key: str, until_ms: int) -> None:
        if key in self.until_ms:
            self.checksum -= _checksum(key, self.until_ms[key])
        self.until_ms[key] = until_ms
        self.checksum += _checksum(key, until_ms)
        heappush(self._queue, (until_ms, key))


def _checksum(key: str, until_ms: int) -> int:
    return crc32(key.encode()) ^ until_ms
