"""A fake transport and a fake clock, for testing asyncio protocols without a network."""

from __future__ import annotations

import asyncio
from typing import Any

from artemis.api.load.queue import WorkQueue

PEER = ("127.0.0.1", 40_000)


class ToldTransport(asyncio.Transport):
    """Records all writes and never reports a lost connection, like a client that neither reads nor disconnects."""

    def __init__(self, peer: tuple[str, int] = PEER, **info: object) -> None:
        super().__init__({"sockname": ("127.0.0.1", 80), "peername": peer, **info})
        self.written = b""
        self.unread = 0
        self.closing = False
        self.aborted = False
        self.reading = True

    def write(self, data: Any) -> None:
        if self.aborted:
            raise RuntimeError("the handler is closed")  # as uvloop says
        self.written += bytes(data)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self.resumes_at = low

    def get_write_buffer_size(self) -> int:
        return self.unread

    def is_closing(self) -> bool:
        return self.closing

    def close(self) -> None:
        self.closing = True

    def abort(self) -> None:
        self.aborted = self.closing = True

    def pause_reading(self) -> None:
        self.reading = False

    def resume_reading(self) -> None:
        assert not self.closing
        self.reading = True


class WorkClock:
    """A fake clock that advances only through ``work``."""

    def __init__(self) -> None:
        self.now = 0.0

    def __call__(self) -> float:
        return self.now

    def work(self, seconds: float) -> None:
        self.now += seconds

    def exhaust(self, queue: WorkQueue) -> None:
        """Charge ``PEER`` a second of event-loop time, and create contention from a second client."""
        queue.accounts(bytes((127, 0, 0, 1)))["request"].run(self.work, 1.0)
        queue.accounts(b"other")["request"].run(self.work, 0.0)
