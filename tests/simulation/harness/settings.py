"""Parameters of a simulation run: cluster size, timing, limits, workload and enabled fault kinds."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from random import Random
from typing import Literal, get_args

from artemis.consensus.settings import Limits, Timing
from tests.simulation.harness.network import NetworkSettings

FaultKind = Literal[
    "isolate",
    "split",
    "one-way",
    "bridge",
    "reset",
    "slow-network",
    "kill",
    "kill-in-disk-job",
    "power-cut",
    "power-cut-all",
    "stop",
    "pause",
    "slow-disk",
    "failing-disk",
    "snapshot",
    "clock-rate",
    "resign",
    "replace-disk",
    "older-copy",
    "members",
    "foreign-node",
    "new-address",
    "slow-disks",
    "slow-members",
    "slow-links",
]
FAULT_KINDS: tuple[FaultKind, ...] = get_args(FaultKind)
_NOT_MIXED_IN = ("members", "foreign-node", "new-address", "slow-disks", "slow-members", "slow-links")


RARE_STEPS = Timing(lease_step_ms=2000)
"""Timing for runs in which no lease comes close to expiry. The resolution of the lease clock is irrelevant there, and
at the default rate its steps would be most of an idle cluster's work.
"""


@dataclass(kw_only=True)
class Settings:
    """Parameters of one run. Times are in seconds unless the name says otherwise."""

    members: int = 3
    upgraded_at: float = 0.0
    """Virtual time before which no cluster id is assigned, as if the leader had not heard from a member yet."""
    timing: Timing = field(default_factory=Timing)
    limits: Limits = field(default_factory=Limits)
    network: NetworkSettings = field(default_factory=NetworkSettings)
    disk_job_min: float = 0.0002
    disk_job_max: float = 0.003
    lateness: float = 0.0
    """Maximum scheduling delay of an event-loop callback."""
    clock_offset_max: float = 1e6
    clock_drift: float = 0.001
    """Maximum deviation of a node's clock rate from 1. The checks of the lease bounds allow for it."""
    clients: int = 6
    lease_owners: int = 3
    operators: int = 0
    """Clients that take instances in and out of traffic."""
    think: float = 0.25
    """Mean pause of a client between two operations."""
    request_ids: float = 0.6
    """Share of writes that carry a request id; only these are retried when their outcome is unknown."""
    faults: tuple[FaultKind, ...] = ()
    fault_pause: float = 2.0
    """Mean time between two faults."""
    fault_length: float = 2.0
    """Mean time until a fault is undone."""
    burst: float = 20.0
    lull: float = 0.0
    """Length of the quiet period after each ``burst``. No operation or fault starts in it; active ones continue."""

    def rest(self, now: float) -> float:
        """Return the seconds until the next burst, or 0 during a burst."""
        if not self.lull:
            return 0.0
        into = now % (self.burst + self.lull)
        return 0.0 if into < self.burst else self.burst + self.lull - into

    def span(self, seconds: float) -> float:
        """Return the total duration, including lulls, of a run with ``seconds`` of bursts."""
        return seconds + int(seconds / self.burst) * self.lull

    def describe(self) -> str:
        faults = ", ".join(self.faults) or "none"
        return (
            f"{self.members} nodes, {self.clients} clients, snapshot every {self.limits.snapshot_log_entries} entries,"
            f" fault every {self.fault_pause:.1f} s for {self.fault_length:.1f} s: {faults}"
        )


def _timing(rng: Random, lease_owners: int) -> Timing:
    """Pick the default heartbeat and election timeouts, or slower ones for distant members, with equal probability."""
    steps = Timing() if lease_owners else RARE_STEPS
    if rng.random() < 0.5:
        return replace(steps, timer_ms=rng.choice((20, 40)))
    return replace(steps, heartbeat_ms=200, election_timeout_ms_min=700, election_timeout_ms_max=1500)


def swarm(rng: Random, *, lulls: bool = True) -> Settings:
    """Generate random settings for a run (swarm testing).

    Each fault kind outside ``_NOT_MIXED_IN`` is enabled in half of the runs. Enabling all at once would hide bugs that
    need two faults to interact, because a third keeps undoing their effect.
    """
    lease_owners = rng.choice((0, 0, 0, 1, 2))
    snapshot_every = round(log_uniform(rng, 20, 2000))
    drawn = Settings(
        members=rng.choice((3, 3, 3, 3, 3, 5)),
        timing=_timing(rng, lease_owners),
        limits=Limits(
            entries_in_flight=rng.choice((1, 2, 2, 8)),
            entry_proposals=rng.choice((1, 4, 4096)),
            reread_records_per_second=20,
            append_window_bytes=rng.choice((500, 8 * 1024 * 1024)),
            snapshot_log_entries=snapshot_every,
            snapshot_trailing_entries=rng.choice((1, snapshot_every // 2 + 1)),
            snapshot_chunk_bytes=rng.choice((512, 4096, 256 * 1024)),
        ),
        network=NetworkSettings(
            latency_max=log_uniform(rng, 0.001, 0.08),
            retransmission_max=log_uniform(rng, 0.01, 1.0),
            stall=rng.choice((0.3, 1.0, 5.0)),
            grid=rng.choice((0.0, 0.0, 0.005, 0.05)),
            old_bytes_linger=rng.random() < 0.5,
        ),
        disk_job_max=log_uniform(rng, 0.001, 0.1),
        lateness=rng.choice((0.0, 0.0, 0.002, 0.02)),
        clock_drift=rng.choice((0.0, 0.001, 0.01)),
        clients=rng.choice((1, 2, 4)),
        lease_owners=lease_owners,
        think=log_uniform(rng, 0.2, 4.0),
        faults=tuple(kind for kind in FAULT_KINDS if kind not in _NOT_MIXED_IN and rng.random() < 0.5),
        fault_pause=log_uniform(rng, 0.3, 4.0),
        fault_length=log_uniform(rng, 0.2, 5.0),
    )
    if rng.random() < 0.5:
        drawn.limits = replace(drawn.limits, entry_bytes=1024, command_bytes_max=2048, append_batch_bytes=4096)
    focus = rng.choice((*[None] * 14, "snapshots", "stragglers"))
    if focus == "snapshots":
        _focus_on_snapshots(drawn, rng)
    elif focus == "stragglers":
        _focus_on_stragglers(drawn, rng)
    elif lulls and not lease_owners:
        _live_long(drawn, rng)
    if rng.random() < 0.2:
        _focus_on_members(drawn, rng)
    if rng.random() < 0.25:
        drawn.upgraded_at = rng.uniform(0.0, 15.0)
    if rng.random() < 0.25:
        drawn.faults += ("foreign-node",)
    if rng.random() < 0.25:
        drawn.faults += ("slow-disks", "slow-members", "slow-links")
    return drawn


def _focus_on_members(drawn: Settings, rng: Random) -> None:
    """Bias a run towards constant membership changes, with up to three other fault kinds.

    Faults that lose synced data are excluded: combined with membership changes, they exceed what Raft tolerates.
    """
    others = [kind for kind in drawn.faults if kind not in ("replace-disk", "older-copy")]
    drawn.faults = ("members", "members", *rng.sample(others, min(3, len(others))))
    drawn.timing = replace(drawn.timing, promotion_ms=round(log_uniform(rng, 200, 3000)))
    drawn.members = rng.choice((2, 3, 3, 4))


def _live_long(drawn: Settings, rng: Random) -> None:
    """Make faults and operations come in bursts, separated by lulls in which the cluster becomes idle."""
    drawn.burst, drawn.lull = log_uniform(rng, 2.0, 8.0), log_uniform(rng, 8.0, 30.0)
    drawn.think = log_uniform(rng, 0.1, 1.0)
    drawn.fault_pause, drawn.fault_length = log_uniform(rng, 0.1, 0.5), log_uniform(rng, 0.1, 1.5)


def _focus_on_snapshots(drawn: Settings, rng: Random) -> None:
    """Bias a run towards interrupted snapshot transfers, which are otherwise rare.

    Snapshots are frequent, and are sent in small chunks over slow, unreliable connections.
    """
    drawn.limits = replace(
        drawn.limits,
        snapshot_log_entries=round(log_uniform(rng, 6, 40)),
        snapshot_trailing_entries=1,
        snapshot_chunk_bytes=rng.choice((200, 512)),
    )
    drawn.network.latency_max = log_uniform(rng, 0.01, 0.08)
    drawn.network.stall = rng.choice((0.3, 5.0, 5.0))
    drawn.clients, drawn.think = 4, 0.1
    kinds: tuple[FaultKind, ...] = (
        "isolate",
        "one-way",
        "one-way",
        "reset",
        "kill",
        "power-cut",
        "kill-in-disk-job",
        "resign",
    )
    drawn.faults = tuple(kind for kind in (*kinds, "replace-disk", "slow-disk") if rng.random() < 0.7)
    drawn.fault_pause, drawn.fault_length = log_uniform(rng, 0.3, 1.5), log_uniform(rng, 0.3, 4.0)


def _focus_on_stragglers(drawn: Settings, rng: Random) -> None:
    """Bias a run towards late messages from dead processes or broken connections that reach an unchanged leader."""
    drawn.network.latency_max = log_uniform(rng, 0.002, 0.02)
    drawn.network.retransmission_max, drawn.network.old_bytes_linger = 1.0, True
    drawn.clients, drawn.think = 4, 0.1
    drawn.faults = ("one-way", "one-way", "kill", "reset")
    drawn.fault_pause, drawn.fault_length = log_uniform(rng, 0.1, 0.6), log_uniform(rng, 0.1, 0.5)


def with_leases(drawn: Settings) -> Settings:
    """Return a copy of the settings with at least one lease owner and the default lease clock step."""
    timing = replace(drawn.timing, lease_step_ms=Timing().lease_step_ms)
    return replace(drawn, timing=timing, lease_owners=drawn.lease_owners or 1)


def log_uniform(rng: Random, low: float, high: float) -> float:
    return float(low * (high / low) ** rng.random())
