"""The age of a request: how long ago its client can have sent it, and how much of its timeout is left.

A node that was paused (SIGSTOP, a suspended host, a long event-loop iteration) finds old requests in its sockets. Their
clients have given up and may have written the opposite at another node. So a write takes effect within its timeout
after it was sent, or never: the timeout starts when the request can have arrived, not when the node reads it.

``RequestAgeTracker`` maintains ``read_to``: every byte that arrived before that time has been read, so whatever is read
now arrived later. A *mark* is a timestamp that becomes ``read_to`` once it is confirmed. A *gap* is an interval of more
than ``GAP_S`` between confirmed marks. Proof of the invariant, for a mark taken at m and confirmed at t:

- ``tick`` runs in a timer, or early in a quiet loop, and ``_mark`` in the ready queue. A mark is confirmed two
  iterations later, or by the next timer. The event loop polls all sockets in between, so what was in the buffer of an
  open connection at m is read before t.
- The poll also reports the listener, and the ``Acceptor`` then empties its backlog unless it is out of room. So if no
  listener is ``backlogged`` at t, every connection made before m has been accepted: ``accepted_to``. A connection may
  then wait for admission. Data that it already has when it is opened is as old as ``accepted_to`` was at its accept.
- After a stall the last confirmed mark is older than the stall. The next one is confirmed only by the next
  timer, so whatever was sent during the stall, or arrives just after it, counts as being as old as the stall.

A request may start before a stall and end after it. Its last bytes then waited in the client's kernel, because the
buffers here were full. So all gaps since its first byte count. Without a gap the timeout starts at the last byte: a
slow upload does not use up the timeout.

Known limits: data that the network delayed looks new, because only the client's kernel knows its age. So does a
pipelined request that arrived while an earlier one kept reading paused. Gaps of up to ``GAP_S`` do not count.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Final

_CLOCK_ID: Final[int | None] = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))
CLOCK: Final[Callable[[], float]] = time.monotonic if _CLOCK_ID is None else partial(time.clock_gettime, _CLOCK_ID)
"""A monotonic clock that also counts the time in which the host is suspended, if the system has one."""

GAP_S: Final = 0.13
"""The normal time between confirmed marks: an interval of the ``StallMonitor`` and some work."""

ELAPSED: Final = "artemis.elapsed"
"""Key of ASGI scopes and WebSocket messages. Its value returns the seconds since the request was sent."""

CERTIFICATE: Final = "artemis.certificate"
"""Key of ASGI scopes. Its value has the names in the client's certificate; absent without one."""


CallSoon = Callable[[Callable[[], object]], object]


class RequestAge:
    """The value of ``ELAPSED`` for a request whose body may follow its head.

    The application starts at the head, and may copy the scope or keep this value before the body arrives. So the server
    updates ``elapsed`` at the last byte, instead of replacing the value in its own scope.
    """

    __slots__ = ("elapsed",)

    def __init__(self, elapsed: Callable[[], float]) -> None:
        self.elapsed = elapsed

    def __call__(self) -> float:
        return self.elapsed()


class RequestAgeTracker:
    """Computes an upper bound for the age of received data. Without calls of ``tick``, all data counts as new."""

    def __init__(self, clock: Callable[[], float] = CLOCK) -> None:
        """``clock``: monotonic seconds."""
        self._clock = clock
        self.read_to = float("inf")
        """What is read now from an open connection arrived after this time. Infinite before the first ticks."""
        self.accepted_to = float("inf")
        """A connection that is accepted now was made after this time. Infinite before the first ticks."""
        self.backlogged = set[object]()
        """The acceptors that have left connections in the kernel's backlog."""
        self._marked_at: float | None = None
        self.gaps = 0.0
        """Total seconds of all past gaps."""

    def tick(self, call_soon: CallSoon) -> None:
        """Confirm the pending mark and schedule the next one. Call this from a timer, passing ``loop.call_soon``."""
        if self._marked_at is not None:
            self._confirm(self._marked_at)
        call_soon(partial(self._mark, call_soon))

    def rewind(self, since: float) -> None:
        """Count what is accepted next as sent at ``since``, because it may have waited for this process to start."""
        self.read_to, self.accepted_to = min(self.read_to, since), min(self.accepted_to, since)

    def _mark(self, call_soon: CallSoon) -> None:
        now = self._marked_at = self._clock()
        if now - self.read_to <= GAP_S:
            # Defer twice, because asyncio runs already queued callbacks before the I/O callbacks of the same iteration.
            call_soon(partial(call_soon, partial(self._confirm, now)))

    def _confirm(self, marked_at: float) -> None:
        if marked_at != self._marked_at:
            return
        gap = marked_at - self.read_to
        if gap > GAP_S:
            self.gaps += gap
        if not self.backlogged:
            self.accepted_to = marked_at
        self.read_to, self._marked_at = marked_at, None

    def stalled_s(self, now: float) -> float:
        """How long the data that is read at ``now`` from an idle connection may have waited for a stalled loop."""
        gap = now - self.read_to
        return gap if gap > GAP_S else 0.0

    def now(self) -> float:
        """The current time on this tracker's clock."""
        return self._clock()

    def start(self, opened_at: float, made_after: float = float("inf")) -> float:
        """Return the token that ``elapsed`` needs for a request. Call this at the request's first byte.

        ``opened_at``: the value of ``now`` when the loop began to read the connection. ``made_after``: the value of
        ``accepted_to`` when the connection was accepted. The first request may have been waiting since that time.
        """
        if opened_at < self.read_to or self._clock() - made_after <= GAP_S:
            return self.gaps
        return self.gaps - (self.read_to - made_after)

    def elapsed(self, token: float) -> Callable[[], float]:
        """Return a function that gives the seconds since a request was sent. Call this at its last byte."""
        now = self._clock()
        gap = now - self.read_to
        age = self.gaps - token + (gap if gap > GAP_S else 0.0)
        return partial(self._since, now - age)

    def _since(self, sent_at: float) -> float:
        return self._clock() - sent_at
