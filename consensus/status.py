"""Status types that a node reports about itself and its peers, and a histogram for latencies."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from typing import Literal

import msgspec

UNKNOWN_US = 2**53
"""Stands for an unknown staleness, in microseconds. Exactly representable as a JSON number."""

UNKNOWN_MS = UNKNOWN_US // 1000
"""Stands for an unknown staleness, in milliseconds. Larger than any limit that a client may set."""

BEHIND_S = 5
"""A node whose state may be staler than this is not ready and rejects writes."""

NO_LEADER = "no leader"
"""The entry in ``NodeStatus.reasons`` of a node without a live leader."""

REMOVED = "it was removed from the cluster"
"""The stop reason of a node that is no longer a member."""

Role = Literal["leader", "follower", "candidate"]


class ClockOffset(msgspec.Struct, frozen=True):
    """Bounds on how far a member's wall clock is ahead of this node's. Negative if it is behind."""

    least_ms: int
    most_ms: int


class PeerStatus(msgspec.Struct, frozen=True):
    """What a node knows about one peer."""

    node_id: str
    connected: bool
    """True if this node's outbound connection to the peer is up."""
    match_index: int | None
    """On the leader: the last entry that is known to be on the peer's disk. None on other nodes."""
    serves: bool | None
    """Whether the peer's state is correct and current. None if the peer has not reported for several seconds."""
    sync_ms: int | None = None
    """``NodeStatus.sync_ms`` in the peer's last report. None without a recent report.
    A peer whose disk hangs sends no reports."""
    slow_disk: bool = False
    short_of_cpu: bool = False
    unheard: tuple[str, ...] = ()
    """The members from which the peer had heard nothing for several seconds, by its last report."""
    refuses_clients: bool = False
    """True if the peer's last report says that it cannot serve clients."""
    clock_offset: ClockOffset | None = None
    """None if the peer does not respond."""


class SlowLink(msgspec.Struct, frozen=True):
    """A pair of members whose round trip is slow, for another reason than their CPU."""

    one: str
    other: str
    round_trip_ms: int


class MemberStatus(msgspec.Struct, frozen=True):
    """What a node knows about one member, which may be the node itself."""

    node_id: str
    votes: bool
    address: str | None
    """The member's Raft address as ``host:port``, or None if this node does not know it."""
    connected: bool
    behind: int | None
    """On the leader: the member's lag in entries. None on other nodes, and before the member's first
    acknowledgement."""
    incarnation: int = 0
    """How many earlier members had this name."""


class MemberList(msgspec.Struct, frozen=True):
    """The cluster configuration that is active on a node."""

    members: tuple[MemberStatus, ...]
    removed: tuple[str, ...]
    """Ids of former members."""


class ServingStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The part of a node's status that every response and watch message needs. It is cheaper to build than the rest."""

    node_id: str
    term: int
    leader_id: str | None
    known_leader: bool
    """True if a leader was heard within the election timeout. On the leader: if a quorum replied within it."""
    apply_lag_ms: int
    """Upper bound on the staleness of the applied state, proven by round trips. ``UNKNOWN_MS`` without a proof."""
    ready: bool
    """True if the node has caught up with a leader since it started, can write its journal, and is not stopped,
    quarantined, or waiting for promotion after a rejoin."""
    allowance_ms: int = 0
    """The extra time that requests need because the quorum is slow. 0 if it is fast, or does not respond."""
    distance_ms: int = 0
    """The part of ``apply_lag_ms`` that slow links explain."""
    cluster_id: str = ""
    """The cluster id in hexadecimal. Empty until the cluster has one."""


class NodeStatus(ServingStatus, frozen=True):
    """What a node knows about itself. Indexes are log positions."""

    role: Role
    commit_index: int
    applied_index: int
    last_log_index: int
    first_log_index: int
    snapshot_index: int
    reasons: tuple[str, ...]
    """Why the node is not ready or is unhealthy. Empty on a healthy node."""
    peers: tuple[PeerStatus, ...]
    is_writing_snapshot: bool = False
    lease_clock_age_ms: int = 0
    """Time since the replicated clock for lease expiry last advanced on this node. It advances several times a second
    while there are leases and a leader."""
    quarantined: bool = False
    """True if this node's state has diverged from its peers', so that it serves no requests (``digests``)."""
    verified_index: int = 0
    """The last entry at which this node's state matched that of a quorum."""
    differing: tuple[str, ...] = ()
    """Members whose state has diverged from that of a quorum."""
    warnings: tuple[str, ...] = ()
    """Problems that need an operator but do not keep this node from serving."""
    bootstrap_warnings: tuple[str, ...] = ()
    """The ``warnings`` about members that would bootstrap a new cluster if they lost their data."""
    joined: bool = True
    """True once the node has been healthy and connected in both directions with every running voter. Stays true."""
    unreached: tuple[str, ...] = ()
    """Until ``joined``: the running voters with which a connection is missing."""
    sync_ms: int = 0
    """The longest journal sync of the last 15 s, including one that is still running."""
    slow_disk: bool = False
    """True if ``sync_ms`` is at least 250, or at least 500 while the node is ``short_of_cpu``."""
    short_of_cpu: bool = False
    """True if the event loop has stalled repeatedly in the last 5 s, so that election timeouts are longer."""
    slow_links: tuple[SlowLink, ...] = ()
    """The links between any two responsive members whose round trip takes 250 ms or more."""
    upgrade_holds: dict[str, int] = {}
    """The log format that ``upgrade_hold`` names, for this node and each connected peer with that setting."""
    stored_format: int = 0
    """The log format that a version must read to open this node's data. Uncommitted entries count too."""


DURATION_BUCKETS_S = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)


class DurationHistogram:
    """A histogram of durations since the start of this process."""

    __slots__ = ("bounds_s", "counts", "seconds")

    def __init__(self, bounds_s: Sequence[float] = DURATION_BUCKETS_S) -> None:
        self.bounds_s = bounds_s
        self.counts = [0] * (len(bounds_s) + 1)
        """Observations per bucket, not cumulative. The last bucket counts those above all bounds."""
        self.seconds = 0.0
        """The sum of all durations."""

    def observe(self, seconds: float) -> None:
        """Count one duration."""
        self.counts[bisect_left(self.bounds_s, seconds)] += 1
        self.seconds += seconds
