"""Checks ``artemis status`` as a gate for maintenance.

If the command succeeds with three or more voters, the cluster must stay writable after any one member stops.
"""

import errno
from collections import Counter
from dataclasses import replace
from random import Random

import msgspec

from artemis.api.programs.cli.commands.status import judge
from artemis.api.protocols.admin.probes import is_ready
from artemis.api.service.cluster import healthy_peers
from artemis.api.service.findings import member_findings
from artemis.errors import Unavailable
from tests.simulation.harness.clients import register
from tests.simulation.harness.directed import engine_of, quick_cluster, write
from tests.simulation.harness.slowness import SlowReport
from tests.support.membership import changed

DETECTION_S = 10
OUTAGES = ("cut", "partition", "freeze", "kill", "hung disk", "full disk", "lag")
FAULTS = ("none", "throttle", *OUTAGES, *("slow disk", "slow link", "distant") * 3)


def report_of(engine):
    status, members = engine.readiness.status(), engine.changes.describe()
    report = {
        "node_id": status.node_id,
        "ready": is_ready(status, 1800),
        "reasons": status.reasons,
        "revision": engine.state.registry.revision,
        "findings": msgspec.to_builtins(list(member_findings(status, members))),
        "healthy_peers": healthy_peers(status),
        "members": [{"node_id": each.node_id, "url": each.node_id, "votes": each.votes} for each in members.members],
    }
    if status.known_leader:
        report["leader_id"] = status.leader_id
    return report


def verdicts(cluster, frozen=()):
    """Yield whether ``artemis status`` succeeds for each set of status reports that it might receive.

    The sets are: all reports, and each member's report alone.
    """
    responding = [name for name in cluster.running if name not in frozen]
    views = [responding, *([name] for name in responding)] if responding else []
    for names in views:
        reports = {name: report_of(engine_of(cluster, name)) for name in names}
        errors = {name: Unavailable("timeout", definite=True) for name in cluster.members if name not in names}
        yield judge(reports[names[0]]["members"], reports, errors, set())[1] == 0


def healthy_cluster(seed, voters, learner=False):
    cluster = quick_cluster(f"gate {seed}", voters)
    cluster.network.settings.stall = 1000  # connections look established however long they are cut
    if learner:
        assert changed(cluster, "n1", "add", "n9") is None
        cluster.add_machine("n9")
        cluster.settings.timing = replace(cluster.settings.timing, promotion_ms=None)
        cluster.start("n9")
    # A lease keeps the log growing. The fault of a disk shows only when something is written.
    engine_of(cluster, "n1").proposals.propose(register("s", ("a",), 600_000), None, 5000, lambda _: None)
    assert cluster.world.run_until_true(lambda: cluster.settled() and all(verdicts(cluster)), DETECTION_S, step=0.13)
    return cluster


def inject(cluster, rng, frozen):
    fault = rng.choice(FAULTS)
    name, other = rng.sample(cluster.running, 2)
    machine = cluster.machines[name]
    if fault in ("cut", "partition"):
        cluster.network.cut(name, other)
        if fault == "partition":
            cluster.network.cut(other, name)
    elif fault == "freeze":
        cluster.throttle(name, 0)
        cluster.world.run_for(1)
        cluster.pause(name)
        frozen.add(name)
    elif fault == "kill":
        cluster.kill(name)
    elif fault == "hung disk":
        machine.may_fail = True
        machine.speed.stalled = 1000
    elif fault == "full disk":
        machine.may_fail = True
        machine.disk.fail("write", error=OSError(errno.ENOSPC, "full"), sticky=True)
    elif fault == "slow disk":
        machine.speed.stalled = 4.5 * rng.random() ** 2
    elif fault in ("slow link", "distant"):
        seconds = 4.5 * rng.random() ** 2
        for peer in [other] if fault == "slow link" else cluster.members:
            cluster.network.set_round_trip(name, peer, seconds)
    elif fault == "lag":
        engine_of(cluster, name).core.tick = lambda: None
    elif fault == "throttle" and name not in frozen:
        cluster.throttle(name, rng.uniform(0.1, 0.9))


class GateRun:
    """A random run that injects faults of varying severity, then kills a member if ``artemis status`` succeeds."""

    def __init__(self, seed: int, victim: int | None = None) -> None:
        """``victim`` is the index of the member to kill. By default it is chosen at random."""
        self._rng = Random(seed)
        self.voters = self._rng.choice((3, 3, 5))
        self._victim = Random(f"victim {seed}").randrange(self.voters) if victim is None else victim
        self.cluster = healthy_cluster(seed, self.voters, learner=self._rng.random() < 0.3)
        self.world = self.cluster.world
        self.settings = self.cluster.settings
        self.faults: Counter[str] = Counter()

    def run(self, seconds: float) -> SlowReport:
        """If a member is killed, require a write to succeed within about ``seconds``. Raises ``Violation``."""
        cluster, frozen = self.cluster, set()
        for _ in range(self._rng.randint(1, self.voters - 1)):
            inject(cluster, self._rng, frozen)
        self.world.run_for(DETECTION_S + self._rng.random())
        if any(verdicts(cluster, frozen)):
            self.faults["kill-after-gate"] += 1
            cluster.kill(cluster.members[self._victim])
            if not self._becomes_writable(max(seconds, 20)):
                self.world.violate(f"gate: not writable without {cluster.members[self._victim]}")
        self.world.run_for(0)
        return SlowReport(self.world.now, self.voters, list(self.faults), len(cluster.watch.leaders))

    def _becomes_writable(self, seconds: float) -> bool:
        for attempt in range(int(seconds / 2)):
            self.world.run_for(2)
            leader = self.cluster.leader()
            if leader is not None and write(self.cluster, leader, f"after-{attempt}", 10_000):
                return True
        return False
