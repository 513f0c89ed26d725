"""The age of a request: how long ago its client can have sent it, and what is left of its time budget.

A node that stood still (SIGSTOP, a suspended host, a long turn of the event loop) finds old requests in its sockets.
Their clients have given up and may have written the opposite at another node. So a write takes effect within its time
budget after it was sent, or never: the budget does not begin when the node reads the request, but when the request can
have arrived.

``RequestAgeTracker`` keeps ``_read_to``: every byte that arrived earlier has been read. So what is read now arrived later.
Proof, for a mark at m that a later tick confirms at t:

- ``tick`` runs in a timer, ``_mark`` in the turn's ready queue. The event loop polls all sockets between a mark and the
  next timer. What was in the buffer of an open connection at m is therefore read before t.
- The loop accepts one connection in a turn, so the backlog can outlast a stall by thousands of turns. For what a
  connection brings when it is accepted, only marks with an empty backlog count: then every connection made before m is
  open, and the first case holds for it. Open connections do not depend on the backlog. Otherwise a client that connects
  again and again would make all writes look old.
- After a stall the last confirmed mark is older than the stall. The next one is confirmed only after another mark and
  another poll, so whatever was sent during the stall, or arrives during the first turns, counts as old as the stall.

A request may begin before a stall and end after it. Its last bytes then waited in the kernel of the client, because the
buffers here were full. So all gaps since its first byte count. Without a gap the budget begins with the last byte: a
slow upload is not an old one.

Known limits: what a network delayed looks new, because only the kernel of the client knows its age. So does a pipelined
request that came while an earlier one kept the node from reading its connection. Gaps of up to ``GAP_SECONDS`` do not
count.
"""

from __future__ import annotations

import select
import socket
import time
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, Final

from artemis.errors import Unavailable

_CLOCK_ID: Final[int] = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
CLOCK: Final[Callable[[], float]] = partial(time.clock_gettime, _CLOCK_ID)
"""Counts the time in which the host is suspended, where the system has such a clock."""

GAP_SECONDS: Final = 0.1
"""Time without a confirmed mark that is usual: two intervals of the ``StallMonitor`` and some work."""

ELAPSED: Final = "artemis.elapsed"
"""Key of ASGI scopes and WebSocket messages. Its value returns the seconds since the request was sent."""

CERTIFICATE: Final = "artemis.certificate"
"""Key of ASGI scopes. Its value has the names in the client's certificate; absent without one."""


class RequestAgeTracker:
    """Knows how old the bytes can be that the node reads. Without ticks, they count as new."""

    def __init__(self, has_backlog: Callable[[], bool] = lambda: False, clock: Callable[[], float] = CLOCK) -> None:
        """``has_backlog``: whether a connection waits to be accepted. ``clock``: monotonic seconds."""
        self._has_backlog = has_backlog
        self._clock = clock
        self._read_to = self._accepted_to = float("inf")
        """The last confirmed mark, and the last one with an empty backlog."""
        self._marked_at: float | None = None
        self._had_backlog = False
        self.gaps = 0.0
        """Sum of all gaps that are over."""

    def tick(self, call_soon: Callable[[Callable[[], None]], object]) -> None:
        """Confirm the last mark and set the next one. Call it in a timer of the event loop with ``call_soon``."""
        if self._marked_at is not None:
            gap = self._marked_at - self._read_to
            if gap > GAP_SECONDS:
                self.gaps += gap
            if not self._had_backlog:
                self._accepted_to = self._marked_at
            self._read_to, self._marked_at = self._marked_at, None
        call_soon(self._mark)

    def _mark(self) -> None:
        self._marked_at = self._clock()
        self._had_backlog = self._has_backlog()

    @property
    def read_to(self) -> float:
        """What is read now from an open connection arrived after this time. Infinite before the first ticks."""
        return self._read_to

    def now(self) -> float:
        """The time, for ``begun``."""
        return self._clock()

    def start(self, accepted_at: float) -> float:
        """What ``elapsed`` needs to know of a request. Call this with the request's first byte.

        ``accepted_at``: ``now`` when the connection was accepted. The request may have waited with it in the backlog.
        """
        if accepted_at < self._read_to or self._clock() - self._accepted_to <= GAP_SECONDS:
            return self.gaps
        return self.gaps - (self._read_to - self._accepted_to)

    def elapsed(self, begun: float) -> Callable[[], float]:
        """A clock that shows the seconds since a request was sent. Call this with the request's last byte."""
        now = self._clock()
        gap = now - self._read_to
        age = self.gaps - begun + (gap if gap > GAP_SECONDS else 0.0)
        return partial(self._since, now - age)

    def _since(self, sent_at: float) -> float:
        return self._clock() - sent_at


class DelayedAgeTracker(RequestAgeTracker):
    """The same for one connection that this process has not read from ``since`` until now."""

    def __init__(self, arrivals: RequestAgeTracker, since: float) -> None:
        super().__init__(clock=arrivals.now)
        self._age_tracker = arrivals
        self._until = arrivals.now()
        self._delay = self._until - since

    def start(self, accepted_at: float) -> float:
        has_waited = self._delay > GAP_SECONDS and self._age_tracker.read_to <= self._until
        return self._age_tracker.start(accepted_at) - (self._delay if has_waited else 0.0)

    def elapsed(self, begun: float) -> Callable[[], float]:
        return self._age_tracker.elapsed(begun)


def backlog_of(listeners: Iterable[socket.socket]) -> Callable[[], bool]:
    """Whether a connection waits to be accepted by one of them. A closed listener has none."""
    poll = select.poll()
    for listener in listeners:
        poll.register(listener, select.POLLIN)
    return lambda: any(event & select.POLLIN for _, event in poll.poll(0))


def budget_left(received: Mapping[str, Any], timeout_ms: int) -> int:
    """The rest of the time budget of a write in milliseconds. Raises ``Unavailable`` (definite) if there is none.

    ``received``: the scope of the request, or the WebSocket message.
    """
    elapsed = received.get(ELAPSED)
    if elapsed is None:  # another server than ours, as in tests
        return timeout_ms
    waited_ms = int(elapsed() * 1000)
    if waited_ms >= timeout_ms:
        raise Unavailable(
            f"the request may be {waited_ms} ms old, because this node stood still or was busy;"
            f" its time budget is {timeout_ms} ms",
            definite=True,
        )
    return timeout_ms - waited_ms
