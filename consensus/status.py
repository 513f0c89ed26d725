"""What one node says of itself: its status at one moment, and how long its work takes."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from typing import Literal

import msgspec

UNKNOWN_US = 2**53
"""An unknown age, in microseconds. Exact as a JSON number."""

UNKNOWN_MS = UNKNOWN_US // 1000
"""An unknown age, in milliseconds. Larger than any limit that a client may set."""

BEHIND_SECONDS = 5
"""A node whose state may be older than this is not ready, and refuses writes."""

NO_LEADER = "no leader"
"""One of ``NodeStatus.reasons``."""

REMOVED = "it was removed from the cluster"
"""Why a node stops that is no member any more."""

Role = Literal["leader", "follower", "candidate"]


class PeerStatus(msgspec.Struct, frozen=True):
    """What a node knows about one peer."""

    node_id: str
    connected: bool
    """True if this node's link to the peer is up."""
    match_index: int | None
    """On the leader: the last entry that is known to be on the peer's disk. None on other nodes."""
    serves: bool | None
    """Whether the peer's state is right and current. None if the peer has said nothing for some seconds."""


class MemberStatus(msgspec.Struct, frozen=True):
    """What a node knows about one member, itself included."""

    node_id: str
    votes: bool
    address: str | None
    """``host:port`` for links. None if this node does not know it."""
    connected: bool
    behind: int | None
    """On the leader: how many entries it lacks. None on other nodes, and before its first acknowledgement."""
    incarnation: int = 0
    """How many earlier members had this name."""


class MemberList(msgspec.Struct, frozen=True):
    """The configuration of the cluster that is in force on a node."""

    members: tuple[MemberStatus, ...]
    removed: tuple[str, ...]
    """Ids of former members."""


class NodeStatus(msgspec.Struct, frozen=True):
    """What a node knows about itself. Indexes are log positions."""

    node_id: str
    role: Role
    term: int
    leader_id: str | None
    known_leader: bool
    """A leader sent a message within the last election timeout. On the leader: a majority answered within it."""
    commit_index: int
    applied_index: int
    last_log_index: int
    first_log_index: int
    snapshot_index: int
    apply_lag_ms: int
    """Upper bound for the age of the applied state, proven by round trips. ``UNKNOWN_MS`` without such a proof."""
    ready: bool
    """Since its start the node has caught up with a leader, and nothing has failed since."""
    reasons: tuple[str, ...]
    """Why the node is not ready or unhealthy. Empty if all is well."""
    peers: tuple[PeerStatus, ...]
    lease_clock_age_ms: int = 0
    """Time since the lease clock last moved on this node. With leases and a leader it moves several times a second."""
    quarantined: bool = False
    """The state differs from that of the peers, so the node answers no requests (``digests``)."""
    verified_index: int = 0
    """The last entry at which this node's state agreed with a majority."""
    differing: tuple[str, ...] = ()
    """Members whose state differs from that of a majority."""
    cluster_id: str = ""
    """In hexadecimal. Empty until the cluster has one."""
    warnings: tuple[str, ...] = ()
    """Problems that need an operator, and do not keep this node from serving."""


DURATION_BUCKETS_S = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)


class DurationHistogram:
    """Counts durations by bucket since the start of this process."""

    __slots__ = ("bounds_s", "counts", "seconds")

    def __init__(self, bounds_s: Sequence[float] = DURATION_BUCKETS_S) -> None:
        self.bounds_s = bounds_s
        self.counts = [0] * (len(bounds_s) + 1)
        """The last one counts what is beyond all bounds."""
        self.seconds = 0.0
        """The sum of all durations."""

    def observe(self, seconds: float) -> None:
        """Count one duration."""
        self.counts[bisect_left(self.bounds_s, seconds)] += 1
        self.seconds += seconds
