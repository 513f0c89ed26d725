"""Models the CPU cost of a member's work, and a CPU quota that throttles its process."""

from __future__ import annotations

from dataclasses import dataclass
from math import ceil

from benchmarks.fleet.cpu_limit import PERIOD_S, POLL_S
from tests.simulation.harness.world import World

REAL_APPLICATIONS = 3_000
"""Size of the fleet being modelled. A run with fewer applications scales up the CPU cost of each to match."""


@dataclass(frozen=True, kw_only=True)
class Costs:
    """CPU time in microseconds. The values are estimates, fitted to the totals of ``benchmarks fleet``."""

    # Work that does not depend on the size of the fleet.
    wake_up: float = 110
    """Cost of waking from sleep with cold caches. A busy process never sleeps, so it needs less CPU per request."""
    iteration: float = 6
    callback: float = 4
    raft_event: float = 40
    """A read from another member, or the start or end of a disk job."""
    raft_message: float = 50
    """Charged to both the sender and the receiver."""
    entry: float = 80

    # Work for clients, which is scaled up to a fleet of ``REAL_APPLICATIONS``.
    entry_byte: float = 0.5
    read: float = 25
    write: float = 55
    written_byte: float = 0.001
    peek: float = 8
    accept: float = 30
    open: float = 250
    close: float = 70
    tls_handshake: float = 1_200
    tls_record: float = 25
    first_request: float = 150
    """Parsing the first request of a connection."""
    request: float = 250
    """Cost of one request in the ASGI application, unless its path ends with a suffix in ``routes``."""
    routes: tuple[tuple[str, float], ...] = (
        ("/watch", 500),
        ("/register.json", 450),
        ("/service.json", 80),
        ("/livez", 100),
    )

    def of_route(self, path: str) -> float:
        return next((cost for suffix, cost in self.routes if path.endswith(suffix)), self.request)


class Cpu:
    """The processor of one member. Spending advances ``World.now``, which the event loop rewinds afterwards."""

    def __init__(self, world: World, costs: Costs, applications: int) -> None:
        self.costs = costs
        self.used_s = 0.0
        self._world = world
        self._scale = REAL_APPLICATIONS / applications
        self._cores = 1.0
        self._limited_until = 0.0
        self._credit_s = 0.0
        self._polled_at = 0.0

    def limit(self, cores: float, seconds: float) -> None:
        """Limit the CPU to ``cores`` for ``seconds``. The duration is set now, since one callback may outlast it."""
        self._limited_until = self._world.now + seconds
        self._cores = cores
        self._credit_s = 0.0
        self._polled_at = self._world.now

    def spend(self, microseconds: float) -> None:
        seconds = microseconds / 1e6
        self.used_s += seconds
        self._enforce()
        self._world.now += seconds
        self._credit_s -= seconds
        self._enforce()

    def spend_on_client(self, microseconds: float) -> None:
        self.spend(microseconds * self._scale)

    def _enforce(self) -> None:
        """Enforce the quota like ``benchmarks/fleet/cpu_limit.py``: add credit per poll, and pause while in debt."""
        if self._world.now >= self._limited_until:
            return
        cores = self._cores
        elapsed_s = (self._world.now - self._polled_at) // POLL_S * POLL_S
        if elapsed_s <= 0:
            return
        self._polled_at += elapsed_s
        self._credit_s = min(self._credit_s + cores * elapsed_s, cores * PERIOD_S)
        if self._credit_s < 0:
            stopped_s = ceil(-self._credit_s / cores / POLL_S) * POLL_S
            self._credit_s += cores * stopped_s
            self._polled_at += stopped_s
            self._world.now = min(self._world.now + stopped_s, self._limited_until)
