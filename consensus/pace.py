"""Estimates the commit latency from the members' response times, and extends timeouts while the cluster is slow.

The extra time is called *timeout extension* for elections, *allowance* for requests, and *grace* for leases.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from math import inf

from artemis.consensus.environment import Clock
from artemis.consensus.raft.core import RaftCore
from artemis.consensus.response_times import Estimate
from artemis.consensus.timer import EXTENSION_S_MAX

FAST_S = 0.1
"""The fixed timeouts already allow for commits of this duration, so a faster cluster gets no extra time."""

COMMIT_S_MAX = 5.0
"""Cap on the estimated commit latency; anything longer is an outage. The cap also bounds how long the extra time takes
to decay."""

ALLOWANCE_COMMITS = 6
"""The allowance, in commit latencies. A write takes up to two commits, and a change of leader in between takes four
more."""

GRACE_COMMITS = 3
"""The grace, in commit latencies. A lease renewal takes up to two commits. The third covers their variance."""

DECAY = 0.5
"""Seconds of extra time that are withdrawn per second. Requests and leases that a slow period has delayed would
otherwise expire at the moment when it ends."""


@dataclass(slots=True)
class _SlowEntry:
    """The extra time that one slow entry gives to elections and to requests, and when that ends."""

    until: float
    timeout_extension: float
    allowance: float = 0.0


@dataclass(eq=False, repr=False)
class Pace:
    """The extra time that this node currently gives to elections, requests and leases, in seconds."""

    core: RaftCore
    clock: Clock
    allowance: float = 0.0
    """The extra time that a request needs because commits are slow."""
    entry_allowance: float = 0.0
    """The extra time that a request needs because members apply a large entry, during which they seem unreachable."""
    grace: float = 0.0
    """How long a commit may take before the clock for lease expiry pauses. Expiry is delayed by the same time."""
    distance: float = 0.0
    """This node's round trip to the leader, plus the leader's to a quorum. Network latency alone makes the applied
    state this stale."""
    _updated_at: float = -inf
    _entry_extension: float = 0.0
    _slow_entries: list[_SlowEntry] = field(default_factory=list)
    """Each expires on its own, so that shorter entries do not prolong the extra time of a long one. They are few,
    because each takes a good part of the time for which it is kept."""

    def update(self, estimate: Estimate, *, was_paused: bool) -> None:
        """Adopt the latest measurements. Call this before deadlines are checked.

        ``was_paused``: this process has just resumed, and reads requests that their clients have already abandoned.
        """
        core, now = self.core, self.clock()
        has_extra = (
            self.allowance
            or self.grace
            or self.distance
            or core.elections.timeout_extension
            or core.elections.vote_seconds
        )
        if not has_extra and estimate.is_within(FAST_S):
            self._updated_at = now
            return  # the usual case, in which all results below are 0 again
        self._slow_entries = [entry for entry in self._slow_entries if now < entry.until]
        self._entry_extension = max([entry.timeout_extension for entry in self._slow_entries], default=0.0)
        core.set_timeout_extension(self._timeout_extension(estimate) + self._entry_extension)
        # Allow two commit latencies: a voter may have to finish a running fsync before it can fsync its vote.
        own_commit = self.commit_seconds(estimate, core.node_id, estimate.longest)
        core.elections.vote_seconds = _extra(2, own_commit) if own_commit < inf else 0.0
        decay = DECAY * (now - self._updated_at)
        self._updated_at = now

        # During an election, any voter that reaches a quorum may win.
        leaders = [name for name in estimate.members if name in core.voters]
        if core.leader_id in leaders:
            leaders = [core.leader_id]
        longest = []
        typical = [0.0]
        distances = [0.0]
        for leader in leaders:
            if (commit := self.commit_seconds(estimate, leader, estimate.longest)) < inf:
                longest.append(commit + estimate.round_trip(leader, core.node_id))
                typical.append(self.commit_seconds(estimate, leader, estimate.typical))
                to_quorum = self.commit_seconds(estimate, leader, estimate.link)
                distances.append(estimate.link(leader, core.node_id) + to_quorum)

        self.distance = _extra(1, max(distances))
        self.grace = max(_extra(GRACE_COMMITS, max(typical)), self.grace - decay)
        if longest and not was_paused:
            self.allowance = max(_extra(ALLOWANCE_COMMITS, max(longest)), self.allowance - decay)
        else:
            self.allowance = 0.0  # waiting does not help without a quorum, and an abandoned write must not take effect
        if was_paused:
            for entry in self._slow_entries:
                entry.allowance = 0.0
        self.entry_allowance = max([entry.allowance for entry in self._slow_entries], default=0.0)

    def request_allowance(self) -> float:
        """The seconds that are added to the timeout of a request whose client has not set one."""
        return max(self.allowance, self.entry_allowance)

    def on_slow_entry(self, seconds: float, *, is_large: bool) -> None:
        """Extend election timeouts after an entry took ``seconds`` to apply, and default timeouts too if it is large.

        The other members apply the same entry, and may take twice as long. A small entry is slow only if the process
        was paused meanwhile, and a pause extends no request's timeout.
        """
        elections = self.core.elections
        other_extension = elections.timeout_extension - self._entry_extension
        timeout = elections.timeout - self._entry_extension
        entry = _SlowEntry(until=self.clock() + seconds + timeout, timeout_extension=2 * seconds)
        self._slow_entries.append(entry)
        self._entry_extension = max(self._entry_extension, entry.timeout_extension)
        self.core.set_timeout_extension(other_extension + self._entry_extension)
        if is_large:
            entry.allowance = 2 * seconds
            self.entry_allowance = max(self.entry_allowance, entry.allowance)

    def commit_seconds(self, estimate: Estimate, leader: str, response: Callable[[str, str], float]) -> float:
        """Return the ``response`` time of the fastest quorum that includes ``leader``, or infinity if it has none."""
        followers = sorted(
            response(leader, name)
            for name in estimate.members
            if name != leader and name in self.core.voters and estimate.reaches(leader, name)
        )
        needed = self.core.quorum - 1
        if len(followers) < needed:
            return inf
        return max([response(leader, leader), *followers[:needed]])

    def _timeout_extension(self, estimate: Estimate) -> float:
        """Return the timeout extension that covers the event-loop stalls and round trips of the fastest quorum that
        includes this node.

        Healthy members that form a quorum thus replace a stalling leader as quickly as a dead one. Disks do not count,
        because a member keeps responding while it syncs.
        """
        core = self.core

        def delay(_own: str, name: str) -> float:
            return max(estimate.members[name].timeout_extension_ms / 1000, estimate.link(core.node_id, name))

        timeout_extension = self.commit_seconds(estimate, core.node_id, delay)
        if timeout_extension == inf:
            timeout_extension = max(delay(core.node_id, name) for name in estimate.members)
        # Also cover the round trip to the leader. Its first heartbeat arrives a round trip after this node's vote, and
        # jitter on a long link delays later heartbeats.
        leader = core.leader_id or core.voted_for
        if leader in estimate.members:
            timeout_extension = max(timeout_extension, estimate.link(core.node_id, leader))
        return min(_extra(1, timeout_extension), EXTENSION_S_MAX)


def _extra(count: int, seconds: float) -> float:
    return count * min(seconds, COMMIT_S_MAX) if seconds >= FAST_S else 0.0
