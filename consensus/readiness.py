"""Builds this node's status, including every reason why it is not ready."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import combinations

from msgspec.structs import asdict

from artemis.consensus.applied_state import AppliedState
from artemis.consensus.bootstrap import REJOIN_ADVICE, Bootstrap
from artemis.consensus.digests import StateDigests
from artemis.consensus.durability import Durability, Outbox
from artemis.consensus.environment import Clock
from artemis.consensus.format_gate import FormatGate
from artemis.consensus.member_changes import MemberChanges
from artemis.consensus.messages import Measurements
from artemis.consensus.pace import Pace
from artemis.consensus.raft.core import RaftCore
from artemis.consensus.reachability import Reachability
from artemis.consensus.response_times import Estimate, ResponseTimes
from artemis.consensus.snapshotting import SnapshotManager
from artemis.consensus.status import (
    BEHIND_S,
    NO_LEADER,
    UNKNOWN_MS,
    UNKNOWN_US,
    NodeStatus,
    PeerStatus,
    ServingStatus,
    SlowLink,
)
from artemis.consensus.timer import Timer

STUCK_S = 5.0
"""How long the applied index may stall behind the commit index. Entries normally wait a few milliseconds."""

SLOW_MS = 250
"""From this duration, a sync or a round trip is reported as slow."""


def _has_slow_disk(slowness: Measurements) -> bool:
    # On a member that is short of CPU (``timeout_extension_ms`` > 0), brief undetected pauses inflate the measured sync
    # times. So its threshold is doubled.
    return slowness.sync_ms >= (2 * SLOW_MS if slowness.timeout_extension_ms else SLOW_MS)


def _slow_links(estimate: Estimate) -> Iterator[SlowLink]:
    for one, other in combinations(sorted(estimate.members), 2):
        round_trip_ms = round(estimate.link(one, other) * 1000)
        if round_trip_ms >= SLOW_MS:
            yield SlowLink(one, other, round_trip_ms)


class ApplyMonitor:
    """Detects committed entries that are not being applied. Times are in monotonic seconds."""

    def __init__(self) -> None:
        self._applied = 0
        self._behind_since: float | None = None
        self._observed_at = float("-inf")

    def observe(self, now: float, committed: int, applied: int) -> None:
        """Sample both indexes. Call several times per second: a longer gap restarts the measurement."""
        if committed <= applied:
            self._behind_since = None
        elif self._behind_since is None or applied != self._applied or now - self._observed_at > 1.0:
            self._behind_since = now
        self._applied = applied
        self._observed_at = now

    def reason(self, now: float) -> str | None:
        """Return a description of the stall if applying is stuck, or None."""
        if self._behind_since is None or now - self._behind_since < STUCK_S:
            return None
        return f"entry {self._applied + 1} is committed and has not been applied for {now - self._behind_since:.0f} s"


STATUS_S = 0.001
"""How long a status is cached if nothing happens. Every HTTP response reads the status."""


@dataclass(eq=False, repr=False)
class Readiness:
    """Collects the state of all components into a ``NodeStatus``."""

    core: RaftCore
    state: AppliedState
    outbox: Outbox
    clock: Clock
    timer: Timer
    durability: Durability
    digests: StateDigests
    gate: FormatGate
    bootstrap: Bootstrap
    snapshots: SnapshotManager
    changes: MemberChanges
    reachability: Reachability
    response_times: ResponseTimes
    pace: Pace
    stopped: str | None = None
    """Why this node has stopped, or None."""
    _apply_monitor: ApplyMonitor = field(default_factory=ApplyMonitor)
    _caught_up: bool = False
    _joined: bool = False
    _status: NodeStatus | None = None
    _status_at: float = float("-inf")
    _serving: ServingStatus | None = None
    _serving_at: float = float("-inf")

    def status(self) -> NodeStatus:
        """Return the current status, at most ``STATUS_S`` old."""
        now = self.clock()
        if self._status is None or now - self._status_at >= STATUS_S:
            self._status, self._status_at = self._describe(), now
        return self._status

    def serving_status(self) -> ServingStatus:
        """Return the part of ``status`` that requests need, at most ``STATUS_S`` old."""
        now = self.clock()
        if self._serving is None or now - self._serving_at >= STATUS_S:
            self._serving, self._serving_at = self._describe_serving(), now
        return self._serving

    def invalidate(self) -> None:
        """Discard the cached status."""
        self._status = self._serving = None

    def observe(self, now: float) -> None:
        """Sample the applied index and whether the node has joined. Call several times per second."""
        self._apply_monitor.observe(now, self.core.commit_index, self.core.applied_index)
        if self._caught_up and not self._joined and not self._unreached() and not any(self._reasons()):
            self._joined = True
            self.invalidate()

    def _unreached(self) -> tuple[str, ...]:
        """Return the running voters that this node has not connected to, or that have not connected to it."""
        links_up, has_connected = self.outbox.links_up, self.bootstrap.identities.has_connected
        return tuple(
            peer for peer in self.reachability.running_voters() if not (peer in links_up and has_connected(peer))
        )

    def on_caught_up(self, error: Exception | None) -> None:
        """Record the result of the first read barrier after the start."""
        self._caught_up = error is None
        self.digests.report()

    def _describe_serving(self) -> ServingStatus:
        core = self.core
        leader_id = core.leader_id
        return ServingStatus(
            node_id=core.node_id,
            term=core.term,
            leader_id=leader_id,
            known_leader=leader_id is not None and core.elections.has_live_leader,
            apply_lag_ms=min(UNKNOWN_MS, -(-core.age_us() // 1000)),  # rounded up: it is a bound
            ready=self._caught_up
            and self.stopped is None
            and self.durability.healthy
            and self.digests.reason() is None
            and not self.changes.awaits_promotion,
            allowance_ms=int(self.pace.request_allowance() * 1000),
            distance_ms=int(self.pace.distance * 1000),
            cluster_id=self.bootstrap.identities.cluster_id.hex(),
        )

    def _describe(self) -> NodeStatus:
        core, digests = self.core, self.digests
        estimate = self.response_times.estimate()
        slowness = estimate.members[core.node_id]
        bootstrap_warnings = tuple(self._bootstrap_warnings())
        refusals = self.gate.refusals() if self.gate.is_open else ()  # otherwise they are among the reasons
        return NodeStatus(
            **asdict(self._describe_serving()),
            role=core.role,
            commit_index=core.commit_index,
            applied_index=core.applied_index,
            last_log_index=core.journal.last_index,
            first_log_index=core.journal.first_index,
            snapshot_index=self.snapshots.index,
            is_writing_snapshot=self.snapshots.store.writing,
            reasons=tuple(self._reasons()),
            peers=tuple(self._describe_peer(peer, estimate.members.get(peer)) for peer in core.peers()),
            quarantined=digests.reason() is not None,
            verified_index=digests.verified_index,
            differing=tuple(sorted(digests.differing)),
            lease_clock_age_ms=int((self.clock() - self.state.clock_moved_at) * 1000),
            warnings=(*bootstrap_warnings, *self._foreign_member_warnings(), *refusals),
            bootstrap_warnings=bootstrap_warnings,
            joined=self._joined,
            unreached=() if self._joined else self._unreached(),
            sync_ms=slowness.sync_ms,
            slow_disk=_has_slow_disk(slowness),
            short_of_cpu=slowness.timeout_extension_ms > 0,
            slow_links=tuple(_slow_links(estimate)),
            upgrade_holds=digests.holds(),
            stored_format=self.gate.stored_format,
        )

    def _describe_peer(self, peer: str, slowness: Measurements | None) -> PeerStatus:
        report = self.digests.last_report(peer)
        return PeerStatus(
            node_id=peer,
            connected=peer in self.outbox.links_up,
            match_index=self.core.match_index(peer) if self.core.role == "leader" else None,
            serves=self.digests.serves(peer),
            sync_ms=None if slowness is None else slowness.sync_ms,
            slow_disk=slowness is not None and _has_slow_disk(slowness),
            short_of_cpu=slowness is not None and slowness.timeout_extension_ms > 0,
            unheard=() if report is None else report.unheard,
            refuses_clients=report is not None and report.load is not None and not report.load.serving_ms,
            clock_offset=self.response_times.clock_offset(peer),
        )

    def _foreign_members(self) -> list[str]:
        return sorted({*self.bootstrap.identities.foreign_members(), *self.bootstrap.foreign})

    def _outnumbered(self) -> str | None:
        foreign = [peer for peer in self._foreign_members() if peer in self.core.voters]
        if len(foreign) < max(2, self.core.quorum):  # one node of another cluster must never stop this node
            return None
        return (
            f"data_dir belongs to another cluster than {', '.join(foreign)}. If theirs is the one to keep, add this"
            f" node there unless it is listed (artemis member add), {REJOIN_ADVICE}"
        )

    def start_refusal(self) -> str | None:
        """Return why this node must stop instead of starting: a quorum of its peers belongs to another cluster.

        Returns None otherwise, and always once the node has caught up or while it knows a leader.
        """
        has_started = self._caught_up or self.core.leader_id is not None
        return None if has_started or not self.bootstrap.done else self._outnumbered()

    def _bootstrap_warnings(self) -> Iterator[str]:
        for node_id in self.bootstrap.identities.lone_bootstrappers():
            yield (
                f"{node_id} would bootstrap a new, empty cluster if it lost its data, because its peers setting names"
                " only itself: restart it without --bootstrap"
            )

    def _foreign_member_warnings(self) -> Iterator[str]:
        for node_id in self._foreign_members():
            yield f"the node at the address of {node_id} belongs to another cluster, and is rejected"

    def _reasons(self) -> Iterator[str]:
        core = self.core
        now = self.clock()
        for reason in (
            self.stopped,
            self.durability.reason(),
            self.bootstrap.reason(),
            self.digests.reason(),
            self._apply_monitor.reason(now),
            self.timer.stalls.reason(now),
        ):
            if reason is not None:
                yield reason
        yield from self.gate.reasons()
        if not self._caught_up:
            yield "catching up: has not applied all committed entries yet"
        if core.leader_id is None or not core.elections.has_live_leader:
            yield NO_LEADER
            if (outnumbered := self._outnumbered()) is not None:
                yield outnumbered
        elif self.changes.awaits_promotion:
            yield "rejoining: waiting to be promoted from learner to voter"
        age_us = core.age_us()
        if age_us > BEHIND_S * 1_000_000:
            age = "of unknown age" if age_us >= UNKNOWN_US else f"up to {age_us // 1000} ms old"
            yield f"state is {age}"
