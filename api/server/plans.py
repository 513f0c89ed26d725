"""What a connection remembers of its requests, so that it can serve them again without parser and handler.

A *repeat* is a request whose bytes equal those of an earlier request on the same connection. The application prepares a
*plan* for it while it handles the earlier one (``http/repeats.py``). Plans never cross connections, because a client's
address and certificate decide who it is, as well as the bytes that it sends.

The plans of a process take at most ``SHARED_BYTES_MAX``, plus ``OWN_BYTES_MAX`` for each connection.
"""

from __future__ import annotations

from typing import Final, Protocol

from artemis.api.load.queue import Accounts
from artemis.api.server.header_cache import ParsedHead

REPEAT_IDLE_S_MIN: Final = 0.25
"""Minimum idle time before a heartbeat is served from its plan.

Such heartbeats never wait in the fair scheduler (``load/queue.py``), so a connection may have only a few per second.
"""
OWN_BYTES_MAX: Final = 16 * 1024
"""Room that a connection has whatever the others use: enough for a heartbeat and a poll."""
SHARED_BYTES_MAX: Final = 32 * 1024 * 1024
"""Further room for all connections together."""
CONNECTION_BYTES_MAX: Final = 1024 * 1024
"""The most that one connection may use: about 150 plans."""
SKIPS_AFTER_EVICTION: Final = 30
"""How many further requests get no plan after one plan has displaced another.

A proxy's connection may cycle through more requests than it has room for. If each got a plan, each plan would be
evicted before its first use, and making it costs a third of a lookup. The pause keeps most plans for long enough to be
used, and still lets them follow a change of the requests.
"""
EVICTIONS_PER_REVIEW: Final = 10
HITS_PER_REVIEW_MIN: Final = EVICTIONS_PER_REVIEW * SKIPS_AFTER_EVICTION // 2
"""During that many evictions and their pauses, plans must serve about a third of the requests."""
SKIPS_AFTER_REVIEW: Final = 5_000
"""A connection with too few hits loses its plans, and gets none for this many requests.

Plans that are rarely used cost more than they save. The pause is long, because each new try makes a full set of them.
"""


class WaitingConnection(Protocol):
    """A connection that awaits the response to a repeat. Exactly one of these methods must be called, once."""

    accounts: Accounts

    def answer_repeat(self, status: int, head: bytes, body: bytes) -> None:
        """Send the response. ``head``: header lines, each ended by CRLF, including content-length."""

    def shed_repeat(self, path: str) -> None:
        """Refuse the request for ``path`` and close the connection, as low-priority work."""

    def serve_repeat(self) -> None:
        """Drop the plan, and pass the request to the application like any other."""


class Plan:
    """How to serve the repeats of one request. This base class saves only the parser."""

    __slots__ = ("head", "request", "size")

    request: bytes
    head: ParsedHead | None
    """None if the head is too long to be cached."""
    size: int
    """The estimated memory of the plan. ``ConnectionPlans.put`` sets all three fields."""

    def start(self, connection: WaitingConnection, now: float, idle_s: float) -> bool:
        """Take over a repeat that arrived at event-loop time ``now``, after ``idle_s`` of silence on the connection.

        Returns False, without any effect, if the repeat needs its handler.
        """
        return False


class PlanMemory:
    """The part of ``SHARED_BYTES_MAX`` that the connections of a server use."""

    used = 0


class ConnectionPlans:
    """The plans of one connection, and what the application needs to know about its latest request."""

    __slots__ = (
        "_evictions",
        "_memory",
        "_size",
        "_skips",
        "by_request",
        "head",
        "hits",
        "idle_s",
        "is_counted",
        "is_first",
        "request",
        "waited_ms",
    )

    def __init__(self, memory: PlanMemory) -> None:
        self._memory = memory
        self._size = 0
        self._skips = 0
        self._evictions = 0
        self.hits = 0
        """How many repeats were passed to their plans since the current review began."""
        self.by_request: dict[bytes, Plan] = {}
        """The oldest first."""
        self.request = b""
        """The bytes of the latest request if it can have a plan: it is small, and came in a single read."""
        self.head: ParsedHead | None = None
        self.is_first = False
        """Whether it is the first request of the connection."""
        self.idle_s = 0.0
        """How long the connection was idle before it."""
        self.is_counted = False
        """The rate limit has counted this repeat, and must not count it again when it falls back to the handler."""
        self.waited_ms = 0
        """How long this repeat has waited for a barrier in vain, which counts against the timeout of its handler."""

    def begin(self, request: bytes, head: ParsedHead | None = None, *, is_first: bool = False) -> None:
        """Record that another request is going to its handler."""
        self.request = request
        self.head = head
        self.is_first = is_first

    def skips_request(self) -> bool:
        """Whether the latest request is to get no plan, because of a recent eviction. Ask once for each request."""
        if not self._skips:
            return False
        self._skips -= 1
        return True

    def put(self, plan: Plan, size: int) -> None:
        """Keep ``plan``, which takes ``size`` bytes, for the latest request. Older plans make room if necessary."""
        self.discard(self.request)
        shared_room = SHARED_BYTES_MAX - self._memory.used + _shared_part(self._size)
        size_max = min(CONNECTION_BYTES_MAX, OWN_BYTES_MAX + shared_room)
        if size > size_max:
            return
        if self._size + size > size_max and not self._passes_review():
            self.clear()
            self._skips = SKIPS_AFTER_REVIEW
            return
        while self._size + size > size_max:
            self.discard(next(iter(self.by_request)))
            self._skips = SKIPS_AFTER_EVICTION
        plan.request = self.request
        plan.head = self.head
        plan.size = size
        self.by_request[self.request] = plan
        self._resize(self._size + size)

    def discard(self, request: bytes) -> None:
        """Drop the plan of ``request``, if there is one."""
        if (plan := self.by_request.pop(request, None)) is not None:
            self._resize(self._size - plan.size)

    def clear(self) -> None:
        """Drop all plans, which refer back to this object. A handler that is still running cannot add one."""
        self.begin(b"")
        self.by_request.clear()
        self._resize(0)

    def _passes_review(self) -> bool:
        """Count an eviction, and return False if it ends a review during which the plans were used too rarely.

        A review begins with an eviction, because no connection has many hits while it first fills its room.
        """
        if self._evictions == 0:
            self.hits = 0
        self._evictions += 1
        if self._evictions <= EVICTIONS_PER_REVIEW:
            return True
        self._evictions = 0
        return self.hits >= HITS_PER_REVIEW_MIN

    def _resize(self, size: int) -> None:
        self._memory.used += _shared_part(size) - _shared_part(self._size)
        self._size = size


def _shared_part(size: int) -> int:
    return max(0, size - OWN_BYTES_MAX)
