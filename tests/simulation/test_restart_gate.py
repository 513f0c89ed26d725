"""If ``artemis status`` passes with three or more voters, stopping any one member keeps the cluster writable."""

import errno
from dataclasses import replace
from random import Random

import msgspec
import pytest

from artemis.api.cli.status import judge
from artemis.api.protocols.admin.probes import is_ready
from artemis.api.service.cluster import healthy_peers
from artemis.api.service.reports.health import member_findings
from artemis.errors import Unavailable
from tests.simulation.clients import register
from tests.simulation.directed import engine_of, followers_of, leader_of, quick_cluster, write
from tests.support.membership import changed

DETECTION_S = 10
FAULTS = ("none", "cut", "partition", "freeze", "kill", "hung disk", "full disk", "slow disk", "lag", "throttle")


def report_of(engine, legacy):
    status, members = engine.readiness.status(), engine.changes.describe()
    report = {
        "node_id": status.node_id,
        "ready": is_ready(status, 1800),
        "reasons": status.reasons,
        "warnings": [],
        "healthy_peers": healthy_peers(status),
        "members": [{"node_id": each.node_id, "url": each.node_id, "votes": each.votes} for each in members.members],
    }
    if status.known_leader:
        report["leader_id"] = status.leader_id
    if not legacy:
        report["findings"] = msgspec.to_builtins(list(member_findings(status, members)))
    return report


def verdicts(cluster, frozen=()):
    """Whether the gate passes: with all reports, with those of 0.4.0, and with that of each member alone."""
    responding = [name for name in cluster.running if name not in frozen]
    views = [(responding, False), (responding, True), *(([name], False) for name in responding)]
    for names, legacy in views if responding else ():
        reports = {name: report_of(engine_of(cluster, name), legacy) for name in names}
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
        machine.speed.stalled = rng.choice([0.1, 0.6, 1.5, 1.9, 3, 4.5])
    elif fault == "lag":
        engine_of(cluster, name).core.tick = lambda: None
    elif fault == "throttle" and name not in frozen:
        cluster.throttle(name, rng.uniform(0.1, 0.9))


@pytest.mark.ci_sample(20)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(60))
def test_any_member_can_stop_if_the_gate_passes(seed):
    voters = 5 if seed % 4 == 0 else 3
    for victim in range(voters):  # the same run for each
        rng, frozen = Random(seed), set()
        cluster = healthy_cluster(seed, voters, learner=rng.random() < 0.3)
        for _ in range(rng.randint(1, voters - 1)):
            inject(cluster, rng, frozen)
        cluster.world.run_for(DETECTION_S + rng.random())
        if not any(verdicts(cluster, frozen)):
            return
        cluster.kill(cluster.members[victim])
        for attempt in range(10):
            cluster.world.run_for(2)
            if cluster.leader() and write(cluster, cluster.leader(), f"after-{attempt}", 10_000):
                break
        else:
            pytest.fail(f"not writable without {cluster.members[victim]}")


def test_a_one_way_cut_between_followers_fails_the_gate_until_it_heals():
    cluster = healthy_cluster("followers", 3)
    cluster.network.cut(*followers_of(cluster))
    cluster.world.run_for(DETECTION_S)
    assert write(cluster, leader_of(cluster), "b")
    assert not any(verdicts(cluster))
    cluster.network.heal_all()
    assert cluster.world.run_until_true(lambda: all(verdicts(cluster)), DETECTION_S, step=0.2)


@pytest.mark.slow
@pytest.mark.parametrize("learner", [False, True])
@pytest.mark.parametrize("voters", [1, 2, 3, 5])
def test_a_healthy_cluster_always_passes(voters, learner):
    cluster = healthy_cluster("healthy", voters, learner)
    assert not cluster.world.run_until_true(lambda: not all(verdicts(cluster)), 20, step=0.3)
