"""What a process remembers of requests, so that it can serve them again without parser and handler.

A *repeat* is a request whose bytes equal those of an earlier request from the same *origin*. The origin is everything
else that a handler can learn about a request: the client's address and certificate names, and the listener. The
application prepares a *plan* while it handles the earlier request (``http/repeats.py``).

Each connection has a small table of plans, and all connections share a large one, in which each finds only the plans of
its origin. A full table evicts no plan that is in use, so no client can displace the plans of another, and a client
with more requests than room keeps the plans that it has.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Final, NamedTuple, Protocol

from artemis.api.load.queue import Account, Accounts
from artemis.api.server.header_cache import ParsedHead

OWN_BYTES_MAX: Final = 16 * 1024
"""The table of one connection: enough for a heartbeat and a poll."""
SHARED_BYTES_MAX: Final = 31 * 1024 * 1024
SEEN_MAX: Final = 16_384
"""How many reads are remembered by their hash. They take 1 MiB."""
FIRST_READS: Final = 2
"""So many reads of a connection get a plan at once, for an application's polls. Later ones must come twice, because
many never do, and a plan costs a third of a lookup."""
IN_USE_S: Final = 60.0
"""A plan is in use for this long after its latest request: twice the interval of Eureka's heartbeats and polls."""

Key = tuple[str, bytes]
"""An origin and a request."""


class WaitingConnection(Protocol):
    """A connection that awaits the response to a repeat. Call ``answer_``, ``shed_`` or ``serve_repeat``, once."""

    accounts: Accounts
    plans: ConnectionPlans

    def queue_repeat(self, account: Account, step: Callable[[], None]) -> None:
        """Queue the ``step`` that responds. It is withdrawn if the connection is lost."""

    def answer_repeat(self, status: int, head: bytes, body: bytes) -> None:
        """Send the response. ``head``: header lines, each ended by CRLF, including content-length."""

    def shed_repeat(self, path: str) -> None:
        """Refuse the request for ``path`` and close the connection, as low-priority work."""

    def serve_repeat(self) -> None:
        """Drop the plan, and pass the request to the application like any other."""


class PlanSize(NamedTuple):
    """The estimated bytes of a plan's parsed head, which other plans may share, and of the rest."""

    head: int
    rest: int


class Plan:
    """How to serve the repeats of one request. This base class saves only the parser.

    A plan may serve many connections and outlive them, so it refers to none. The ``Repeater`` sets the fields.
    """

    __slots__ = ("head", "header_list", "is_renewal", "request", "size", "used_at")

    request: bytes
    head: ParsedHead | None
    """None if the head is too long to be cached."""
    header_list: object
    """The ``headers`` of the request's scope. Requests with the same cached head have the same object."""
    is_renewal: bool
    size: PlanSize
    used_at: float
    """When its request last arrived, on the clock of the event loop."""

    def start(self, connection: WaitingConnection, now: float, idle_s: float) -> bool:
        """Take over a repeat that arrived at event-loop time ``now``, after ``idle_s`` of silence on the connection.

        Returns False, without any effect, if the repeat needs its handler.
        """
        return False


class PlanTable(OrderedDict[Key, Plan]):
    """Plans with a limit on their total size, in which each head counts once."""

    __slots__ = ("_head_users", "free_bytes")

    def __init__(self, bytes_max: int) -> None:
        super().__init__()
        self.free_bytes = bytes_max
        self._head_users: dict[int, int] = {}

    def make_room(self, size: int, now: float) -> bool:
        """Evict unused plans until ``size`` bytes are free. Stops at a plan in use, and starts after it next time."""
        while self.free_bytes < size and self:
            key = next(iter(self))
            if now - self[key].used_at < IN_USE_S:
                self.move_to_end(key)
                return False
            self.discard(key)
        return self.free_bytes >= size

    def add(self, key: Key, plan: Plan) -> None:
        self[key] = plan
        users = self._head_users.get(id(plan.header_list), 0)
        self._head_users[id(plan.header_list)] = users + 1
        self.free_bytes -= plan.size.rest if users else sum(plan.size)

    def discard(self, key: Key) -> None:
        if (plan := self.pop(key, None)) is not None:
            if users := self._head_users.pop(id(plan.header_list)) - 1:
                self._head_users[id(plan.header_list)] = users
            self.free_bytes += plan.size.rest if users else sum(plan.size)


class ConnectionPlans:
    """The plans that a connection can use, and what the application needs to know about its latest request."""

    def __init__(self, shared: PlanTable, seen: set[int]) -> None:
        """``seen``: the hashes of the keys of recent reads, which all connections share too."""
        self.own = PlanTable(OWN_BYTES_MAX)
        self.shared = shared
        self._seen = seen
        self._new_reads = 0
        self.origin = ""
        """Empty, which matches no plan, until the first request, and on a refused connection."""
        self.request = b""
        """The bytes of the latest request if it can have a plan: it is small, and came in a single read."""
        self.head: ParsedHead | None = None
        self.idle_s = 0.0
        """How long the connection was idle before it."""
        self.is_counted = False
        """The rate limit has counted this repeat, and must not count it again when it falls back to the handler."""
        self.waited_ms = 0
        """How long this repeat has waited for a barrier in vain, which counts against the timeout of its handler."""

    def find(self, request: bytes) -> Plan | None:
        key = self.origin, request
        return self.own.get(key) or self.shared.get(key)

    def begin(self, request: bytes, head: ParsedHead | None = None) -> None:
        """Record that another request is going to its handler."""
        self.request = request
        self.head = head

    def tables_for_read(self) -> tuple[PlanTable, ...]:
        """The tables that may take a plan for the latest request, which is a read, in the order of preference."""
        key = self.origin, self.request
        if key in self.own:
            return self.own, self.shared
        digest = hash(key)
        if digest in self._seen or key in self.shared:
            return self.shared, self.own
        if len(self._seen) >= SEEN_MAX:
            self._seen.clear()
        self._seen.add(digest)
        self._new_reads += 1
        return (self.own,) if self._new_reads <= FIRST_READS else ()

    def make_room(self, tables: tuple[PlanTable, ...], size: int, now: float, *, is_renewal: bool) -> PlanTable | None:
        """Drop the plan of the latest request, and return the first of ``tables`` that has room for a new one."""
        self.discard(self.request)
        # A renewal displaces the connection's own reads, which may be shared when they come again.
        if is_renewal and self.own.free_bytes < size:
            for key in [key for key, plan in self.own.items() if not plan.is_renewal]:
                self.own.discard(key)
        return next((table for table in tables if table.make_room(size, now)), None)

    def discard(self, request: bytes) -> None:
        """Drop the plan of ``request``, if there is one."""
        self.own.discard((self.origin, request))
        self.shared.discard((self.origin, request))

    def close(self) -> None:
        """Drop the connection's own plans. A handler that is still running cannot add one."""
        self.begin(b"")
        self.own = PlanTable(OWN_BYTES_MAX)
