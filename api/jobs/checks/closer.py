"""Keeps the connections of finished probes open until their servers have closed them too."""

from __future__ import annotations

import asyncio
from functools import partial

from artemis.api.jobs.checks.stream import Stream

CLOSING_MAX = 1_024


class Closer:
    """Bounds how many connections are closing, and for how long. A probe's result does not wait for its connection."""

    def __init__(self, closing_max: int = CLOSING_MAX) -> None:
        self._closing_max = closing_max
        self._timers: dict[Stream, asyncio.TimerHandle] = {}
        """The abort timer of each closing stream, oldest first."""

    def add(self, stream: Stream, timeout_s: float) -> None:
        """Take over a stream after its ``finish``, and abort it unless it closes in time."""
        if stream.is_closed:
            return
        if len(self._timers) >= self._closing_max:
            self._abort(next(iter(self._timers)))
        self._timers[stream] = asyncio.get_running_loop().call_later(timeout_s, self._abort, stream)
        stream.on_closed = partial(self._forget, stream)

    def __len__(self) -> int:
        return len(self._timers)

    def _abort(self, stream: Stream) -> None:
        self._forget(stream)
        stream.abort()

    def _forget(self, stream: Stream) -> None:
        stream.on_closed = None
        self._timers.pop(stream).cancel()
