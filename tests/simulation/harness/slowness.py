"""Generated runs in which disks, links and CPUs are slow in different ways, and change while members come and go.

The properties compare what clients and operators see with the true ``Conditions``, never with a node's estimates:

- *pace*: there is one stable leader, requests with default timeouts succeed, and a write takes a small multiple of what
  the best quorum needs. If only disks change, no request fails even while the cluster adapts.
- *successor*: a leader that stops gracefully does not hand over to a slow member while there is a fast one.
- *expiry*: an abandoned lease expires a bounded number of commits late, and a renewed one does not expire.
- *cause*: the findings of every member name the slow resources, and no others.
- *recovery*: soon after the last slow period, the cluster behaves as if there had been none.

A *finding* is a health warning of a node, as shown by ``artemis status``.
"""

from __future__ import annotations

from collections import Counter
from itertools import combinations
from random import Random
from typing import NamedTuple

from artemis.api.jobs.slowness import SlowMembers
from tests.simulation.harness.clients import elements_of, register
from tests.simulation.harness.conditions import Conditions
from tests.simulation.harness.directed import quick_cluster
from tests.simulation.harness.progress import (
    RenewingClient,
    await_leader,
    lack_of_progress,
    propose,
    send_requests,
    timed_write,
)

PHASES = 2
ADAPT_SECONDS = 20.0
"""Time allowed for leadership to settle after conditions change. Nodes use latency measurements for up to 15 s."""
REQUEST_INTERVAL_SECONDS = 0.61
SLOW_SECONDS = 0.25
"""The latency at which a disk or link counts as slow, according to the manual."""
ABANDONED_TTL_SECONDS = 15


class SlowReport(NamedTuple):
    seconds: float
    members: int
    faults: list[str]
    leaderships: int


class SlowRun:
    """One generated run. ``members`` is drawn unless it is given."""

    def __init__(self, seed: int, members: int | None = None) -> None:
        self.cluster = quick_cluster(f"slow {seed}", members or Random(seed).choice((1, 3, 3, 3, 3, 5, 5, 5)))
        self.world = self.cluster.world
        self.settings = self.cluster.settings
        self.faults: Counter[str] = Counter()
        self._rng = self.world.stream("slowness")
        self._conditions = Conditions(jitter=self._rng.choice((0.0, round(self._rng.uniform(0, 0.6), 2))))
        self._monitors = {name: SlowMembers() for name in self.cluster.members}

    def run(self, seconds: float) -> SlowReport:
        """Check each set of conditions for at least ``seconds``. Raises ``Violation``."""
        self._sample_findings()
        for phase in range(PHASES):
            self._change_conditions()
            self._check_steady_state(f"phase-{phase}", seconds)
            self._change_members()
        self._check_recovery()
        cluster = self.cluster
        return SlowReport(self.world.now, len(cluster.members), list(self.faults), len(cluster.watch.leaders))

    def _require(self, holds: object, text: str) -> None:
        if not holds:
            cluster = self.cluster
            self.world.violate(f"{text}; leader {cluster.leader()} of {cluster.running}, {self._conditions}")
            self.world.run_for(0)

    @property
    def _pace(self) -> float:
        """Commit latency of the best quorum in seconds, plus an allowance for the longest stall of any member."""
        stall = max(self._conditions.stalls.values(), default=0.0)
        return self._conditions.commit_seconds(self.cluster) + 4 * stall

    # -- changes -------------------------------------------------------------------------------------------------------

    def _change_conditions(self) -> None:
        cluster, conditions, rng = self.cluster, self._conditions, self._rng
        kinds = rng.choice(("disks", "disks", "links", "links", "disks links", "members", "disks members")).split()
        self.faults.update(f"slow-{kind}" for kind in kinds)
        is_seamless = kinds == ["disks"] and not conditions.stalls and not conditions.links
        conditions.stalls = {}
        if "disks" in kinds:
            conditions.draw_disks(rng, cluster.members)
        if "links" in kinds:
            conditions.draw_links(rng, cluster.members)
        if "members" in kinds:
            conditions.draw_stalls(rng, cluster.members)
            # Stalls add to every round trip and fsync, and the sum must stay within the supported range.
            conditions.links = {pair: seconds / 8 for pair, seconds in conditions.links.items()}
            conditions.disks = {name: seconds / 2 for name, seconds in conditions.disks.items()}
        conditions.apply(cluster)
        problems = send_requests(cluster, ADAPT_SECONDS + 4 * self._pace, interval=REQUEST_INTERVAL_SECONDS)
        failures = [problem for problem in problems if "not ready" not in problem]
        self._require(not (is_seamless and failures), f"pace: requests fail while disks change: {failures[:3]}")
        self._require_leader()

    def _change_members(self) -> None:
        """Kill or stop the leader. If that would lose the quorum, restart all stopped members instead."""
        cluster = self.cluster
        if len(cluster.running) <= len(cluster.members) // 2 + 1:
            cluster.start_all()
            self._require(await_leader(cluster, 60), "pace: a restarted member does not become ready")
            return
        self._require_leader()
        if self._conditions.stalls or self._rng.random() < 0.5:
            cluster.kill(cluster.leader())
        else:
            self._stop_leader()
        self._require_leader()

    def _stop_leader(self) -> None:
        cluster, conditions = self.cluster, self._conditions
        if self._rng.random() < 0.7:
            self.world.run_for(12)  # the leases expire and the slow members catch up, so any of them could take over
            self._require_leader()
        former = cluster.leader()
        others = [name for name in cluster.running if name != former]
        cluster.resign(former, stop=True)
        self._require(self.world.run_until_true(lambda: former not in cluster.running, 15), "the leader does not stop")
        self.world.run_until_true(lambda: cluster.leader() is not None, 3 + 10 * self._pace)
        if not conditions.links and min(conditions.disks.get(name, 0.0) for name in others) < SLOW_SECONDS / 2:
            self._require(conditions.disks.get(cluster.leader(), 0.0) < SLOW_SECONDS, "successor: its disk is slow")

    # -- properties ----------------------------------------------------------------------------------------------------

    def _require_leader(self) -> None:
        farthest = max(self._conditions.links.values(), default=0.0)
        self._require(await_leader(self.cluster, 3 + 12 * self._pace + 4 * farthest), "pace: there is no leader")

    def _check_steady_state(self, name: str, seconds: float) -> None:
        cluster, world = self.cluster, self.world
        if self._conditions.stalls:
            # Skip the checks of leader stability and expiry: a leader is replaced whenever its stall exceeds the
            # election timeout of a faster quorum, and leases do not age during a stall.
            problems = send_requests(cluster, seconds, interval=REQUEST_INTERVAL_SECONDS)
            failures = [problem for problem in problems if "not ready" not in problem]
            self._require(not failures, f"pace: {failures[:3]}")
            self._check_findings()
            return

        leaderships = len(cluster.watch.leaders)
        latency = timed_write(cluster, cluster.leader(), register("abandoned", (name,), ABANDONED_TTL_SECONDS * 1000))
        slowest = self._pace / (1 - self._conditions.jitter / 2)
        self._require(latency <= 0.35 + 4 * slowest, f"pace: a write takes {latency:.2f} s")
        commit = self._conditions.commit_seconds(cluster, [cluster.leader()])
        self._require(commit <= 0.15 + 2 * slowest, "pace: another leader would be much faster")
        bound = ABANDONED_TTL_SECONDS + 1 + 8 * commit
        listed_at_bound: set[str] = set()
        world.after(bound, lambda: listed_at_bound.update(self._listed("abandoned")))
        client = RenewingClient(cluster, cluster.leader(), name)
        problems = lack_of_progress(cluster, max(bound, seconds), interval=REQUEST_INTERVAL_SECONDS)
        client.stop()
        # With jitter, a borderline slow leader may transfer leadership at any time. Allow one such transfer.
        if self._conditions.jitter and len(cluster.watch.leaders) == leaderships + 1:
            self._require_leader()
            faster = self._conditions.commit_seconds(cluster, [cluster.leader()])
            self._require(faster < commit, "pace: the leadership moved for no gain")
            return
        self._require(not problems, f"pace: {problems[:3]}")
        self._require(name not in listed_at_bound, "expiry: an abandoned lease is overdue")
        self._require(name in self._listed("renewed"), "expiry: a renewed lease has expired")
        self._check_findings()

    def _listed(self, service: str) -> frozenset[str]:
        engine = max(self.cluster.engines(), key=lambda each: each.core.applied_index)
        return elements_of(engine.state.registry, service)

    def _sample_findings(self) -> None:
        for engine in self.cluster.engines():
            process = self.cluster.machines[engine.node_id].process
            process.run(lambda engine=engine: self._monitors[engine.node_id].on_sample(engine.readiness.status()))
        self.world.after(1.0, self._sample_findings)

    def _check_findings(self) -> None:
        conditions, running = self._conditions, self.cluster.running
        for observer in running:
            findings = self._monitors[observer].findings
            named = {(each.code, each.member) for each in findings}
            for name in running:
                stall = conditions.stalls.get(name, 0.0)
                self._check_cause(f"disk of {name}", ("disk-slow", name) in named, conditions.disks.get(name, 0), stall)
                is_named = ("cpu-short", name) in named
                self._require(is_named if stall > 0.4 else stall or not is_named, f"cause: CPU of {name}: {named}")
            for pair in combinations(running, 2):
                texts = [f"{each.member} {each.message}" for each in findings if each.code == "link-slow"]
                is_named = any(text.startswith(pair) and all(name in text for name in pair) for text in texts)
                stall = max(conditions.stalls.get(name, 0.0) for name in pair)
                self._check_cause(f"link of {pair}", is_named, conditions.round_trip(*pair), stall)

    def _check_cause(self, what: str, is_named: bool, seconds: float, stall: float) -> None:
        if seconds < 0.8 * SLOW_SECONDS:
            self._require(not is_named, f"cause: the {what} is fast, but has a finding")
        elif seconds * (1 - self._conditions.jitter) > 1.1 * SLOW_SECONDS and not stall:
            self._require(is_named, f"cause: the {what} is slow, but has no finding")

    def _check_recovery(self) -> None:
        cluster = self.cluster
        self._conditions = Conditions()
        self._conditions.apply(cluster)
        cluster.start_all()
        propose(cluster, cluster.members[0], register("renewed", ("last",), 600_000), lambda _result: None)
        self.world.run_for(ADAPT_SECONDS + 5)
        self._require(not any(each.findings for each in self._monitors.values()), "recovery: findings remain")
        latency = timed_write(cluster, cluster.members[0], register("abandoned", ("last",), 1000))
        self._require(latency < 0.05, f"recovery: a write takes {latency:.2f} s")
        self.world.run_for(2)
        self._require("last" not in self._listed("abandoned"), "recovery: leases still expire late")
        if len(cluster.members) > 1:
            cluster.kill(cluster.leader())
            self._require(await_leader(cluster, 1.3), "recovery: failover is slow")
