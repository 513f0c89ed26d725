"""What happens in a run, and what is required of it. Vary a scenario with ``dataclasses.replace``.

Members are given by position: 0 leads when the fleet arrives, and 1 and 2 follow. Floods go to member 1.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from random import Random

from tests.simulation.harness.overload.cpu import Costs


@dataclass(frozen=True)
class Phase:
    """Conditions that last for ``seconds``. Whatever is not given is healthy."""

    seconds: int
    caps: tuple[float | None, ...] = (None, None, None)
    """Each member's quota, as a multiple of the CPU that the busiest one needed before the first phase."""
    disks_s: tuple[float, ...] = (0.0, 0.0, 0.0)
    links_s: tuple[float, ...] = (0.0, 0.0, 0.0)
    """The round trip between each pair of members."""
    kills_leader: bool = False
    """The leader dies at the start, and stays dead."""
    full_disk: bool = False
    """Member 1 cannot write, and gets a heartbeat of an unknown instance every 5 s."""
    flood_readers: int = 0
    """Number of connections on which one flooding address keeps listing all services. Two light clients run too."""
    flood_connects_per_s: int = 0
    """New connections per second from the flooding address, before scaling down to the simulated fleet size."""


@dataclass(frozen=True)
class Scenario:
    phases: tuple[Phase, ...]
    applications: int = 500
    clients: tuple[str, ...] = ("python",)
    """Client types, assigned to the applications round-robin: python, eureka or consul."""
    sessions: int = 20
    scripts: int = 0
    """Instances that know only member 1, and renew on new connections from their own addresses."""
    tls: bool = False
    one_address: bool = False
    """All applications are behind one address."""
    is_exempt: bool = False
    """Whether the shared address of ``one_address`` is exempt from throttling (``client_percent_exempt``)."""
    connections_max: int = 50_000
    costs: Costs = field(default_factory=Costs)

    may_hold_all: bool = True
    """Whether overload may suspend expiry for all instances, so that dead ones stay listed until recovery."""
    goodput_min: float = 0.0
    """The fraction of the usual renewals that must succeed in the last two thirds of the phases."""
    probes_min: float = 0.0
    """The fraction of liveness probes that must succeed in the last two thirds of the phases."""


def capped(cap: float, seconds: int = 35, *, kills_leader: bool = False) -> tuple[Phase, ...]:
    """The phases of ``benchmarks fleet --cap``."""
    return (Phase(seconds, caps=(cap, cap, cap), kills_leader=kills_leader),)


def _harmless(phase: Phase) -> Scenario:
    return Scenario((phase,), may_hold_all=False, goodput_min=0.9, probes_min=1.0)


SCENARIOS = {
    "healthy": _harmless(Phase(15)),
    "cap-0.8": Scenario(capped(0.8), goodput_min=0.9, probes_min=1.0),
    # Close to congestion collapse, batch sizes matter. A small fleet overstates their cost, so use a larger one.
    "cap-0.6": Scenario(capped(0.6), applications=1_000, goodput_min=0.5),
    "cap-0.43": Scenario(capped(0.43), applications=2_000, goodput_min=0.3),
    "cap-0.15": Scenario(capped(0.15)),
    "failover": Scenario(capped(2.0, 60, kills_leader=True), goodput_min=0.9),
    "failover-tls": Scenario(capped(3.0, 60, kills_leader=True), tls=True, goodput_min=0.9),
    "tls": Scenario(capped(0.6), applications=1_000, tls=True, goodput_min=0.5),
    "eureka": Scenario(capped(0.5), applications=1_000, clients=("eureka",), goodput_min=0.3),
    "consul": Scenario(capped(0.6), clients=("consul",), goodput_min=0.4),
    "consul-0.43": Scenario(capped(0.43), clients=("consul",), goodput_min=0.3),
    "nat": Scenario(capped(0.4), one_address=True),
    "balancer": Scenario(capped(0.6), applications=1_000, one_address=True, is_exempt=True, goodput_min=0.5),
    # An overloaded quorum slows the lease clock, which delays expiry. One slow follower does not, so evictions are
    # prevented only if the cluster explicitly suspends expiry.
    "slow-follower": Scenario((Phase(35, caps=(None, 0.25, None)),), scripts=10, goodput_min=0.85),
    "slow-follower-tls": Scenario((Phase(35, caps=(None, 0.25, None)),), scripts=1, tls=True, goodput_min=0.85),
    "bursts": Scenario((*capped(0.3, 5), Phase(15)) * 2),
    "full-disk": _harmless(Phase(35, full_disk=True)),
    "read-flood": _harmless(Phase(30, flood_readers=400)),
    "connection-flood": _harmless(Phase(30, flood_connects_per_s=3_000)),
}


def drawn(seed: int) -> Scenario:
    """A scenario in which each quota, disk and link is drawn separately, and again for each phase."""
    rng = Random(f"overload {seed}")

    def delays_s() -> tuple[float, ...]:
        # Keep delays short, because the manual requires TTLs of at least 20 times the commit latency.
        return tuple(round(0.4 * rng.random() ** 4, 3) for _ in range(3))

    fatal_phase = rng.randrange(9)
    phases = tuple(
        Phase(
            rng.randint(8, 22),
            caps=tuple(round(0.2 * 10 ** rng.random(), 2) for _ in range(3)),
            disks_s=delays_s(),
            links_s=delays_s(),
            kills_leader=number == fatal_phase,
            flood_readers=rng.randint(20, 400) if rng.random() < 0.15 else 0,
            flood_connects_per_s=rng.randint(100, 2_000) if rng.random() < 0.15 else 0,
        )
        for number in range(3)
    )
    return Scenario(
        phases,
        applications=rng.randint(400, 600),
        clients=("python", *rng.choices(("python", "eureka", "consul"), k=2)),
        tls=rng.random() < 0.25,
        one_address=rng.random() < 0.25,
        is_exempt=rng.random() < 0.5,
    )
