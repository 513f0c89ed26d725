"""Decides which member should lead: the one under which commits would be fastest."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from math import inf

from artemis.consensus.digests import StateDigests
from artemis.consensus.durability import Durability
from artemis.consensus.environment import Clock
from artemis.consensus.pace import FAST_S, Pace
from artemis.consensus.raft.core import RaftCore
from artemis.consensus.response_times import Estimate, ResponseTimes

log = logging.getLogger("artemis.consensus")

GIVE_WAY_FACTOR = 2
"""How much faster another leader must be. The margin keeps jitter from moving the leadership back and forth."""

RETRY_S = 15.0
"""Minimum time between attempts to transfer leadership to a faster member. Writes wait during each attempt."""

TIE_S = 0.05
"""Successors whose commit latencies differ by less than this are equally good, and the first to catch up takes over."""

TRANSFER_RESPONSES = 3
"""A successor needs up to two response times to catch up, and one to take over."""
TRANSFER_S_MAX = 8.0


@dataclass(eq=False, repr=False)
class Succession:
    """The leader's view of its possible successors. Times are in seconds."""

    core: RaftCore
    clock: Clock
    durability: Durability
    digests: StateDigests
    response_times: ResponseTimes
    pace: Pace
    chosen_term: int | None = None
    """The term that an operator has chosen this node to lead."""
    _slower_since: float | None = None
    _retry_at: float = -inf
    _accepted_distance: float = 0.0
    """The round trip to a quorum when an operator chose this node to lead. It is discounted in comparisons with other
    members, so that it does not trigger a transfer that undoes the operator's choice."""

    def reset(self) -> None:
        """Start afresh, at a role change."""
        self._slower_since = None
        self._retry_at = -inf
        self._accepted_distance = 0.0
        if self.core.role == "leader" and self.core.term == self.chosen_term:
            estimate = self.response_times.estimate()
            distance = self.pace.commit_seconds(estimate, self.core.node_id, estimate.round_trip)
            if distance < inf:
                self._accepted_distance = distance

    def best_successors(self) -> list[str]:
        """Return the voters that should take over if this node stops leading. Empty if none is known to be healthy."""
        estimate = self.response_times.estimate()
        # Candidates that need the same slow member for their quorum have the same commit latency. To prefer one that is
        # fast itself, add its own fsync time and its delay from a shortage of CPU. The health findings ``disk-slow``
        # and ``cpu-short`` use the same measurements.
        costs = {}
        for name, commit in self._rivals(estimate).items():
            member = estimate.members[name]
            costs[name] = commit + (member.sync_ms + member.timeout_extension_ms) / 1000
        return [name for name, cost in costs.items() if cost <= min(costs.values()) + TIE_S]

    def transfer_seconds(self, successors: list[str]) -> float:
        """Return the extra time that a transfer to one of ``successors`` needs."""
        estimate = self.response_times.estimate()
        responses = [estimate.longest(self.core.node_id, name) for name in successors if name in estimate.members]
        return min(TRANSFER_RESPONSES * max(responses, default=0.0), TRANSFER_S_MAX)

    def faster_leader(self, estimate: Estimate) -> str | None:
        """Return the member to which this leader should transfer leadership now, if any. Call this several times per
        second."""
        now = self.clock()
        if now < self._retry_at or estimate.is_within(FAST_S) or self._much_faster(estimate, estimate) is None:
            self._slower_since = None
            return None
        if self._slower_since is None:
            # The other members may have become slow at the same moment, so only newer measurements decide.
            self._slower_since = now
            self.response_times.ping()
        successor = self._much_faster(estimate, self.response_times.estimate(self._slower_since))
        if successor is not None:
            self._retry_at = now + RETRY_S
            log.warning("this node transfers leadership to %s, which has a faster disk or faster links", successor)
        return successor

    def _much_faster(self, estimate: Estimate, others: Estimate) -> str | None:
        """Return the member of ``others`` whose longest commits would be much faster than this node's typical ones."""
        own = self.pace.commit_seconds(estimate, self.core.node_id, estimate.typical)
        if own == inf:
            return None
        running = self.durability.running_seconds
        if running >= self.core.elections.timeout:
            own = max(own, running)  # the sync may never return
        limit = (own - FAST_S) / GIVE_WAY_FACTOR - self._accepted_distance
        if limit <= 0:
            return None
        faster = [(commit, name) for name, commit in self._rivals(others).items() if commit < limit]
        return min(faster)[1] if faster else None

    def _rivals(self, estimate: Estimate) -> dict[str, float]:
        """Return how long a commit may take under each other voter whose state is correct and current."""
        own = self.core.node_id
        usable = Estimate(
            {name: each for name, each in estimate.members.items() if self.digests.serves(name) is not False}
        )
        return {
            name: self.pace.commit_seconds(usable, name, usable.longest)
            for name in usable.members
            if name != own and name in self.core.voters
        }
