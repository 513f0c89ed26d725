"""An upgrade hold keeps the log format through any fault, and its removal finalizes the upgrade."""

from random import Random

import pytest

from artemis.api.service.findings import upgrade_findings
from artemis.cluster.upgrade_hold import PREVIOUS_FORMAT, PREVIOUS_RELEASE
from artemis.commands import LOG_FORMAT
from artemis.errors import Unavailable
from artemis.outages.losses import DismissLosses
from tests.simulation.harness import damage
from tests.simulation.harness.directed import converge, engine_of, followers_of, leader_of, new_cluster, settle, write

HELD = PREVIOUS_FORMAT


def held_cluster(seed, holds):
    """A settled cluster with one member for each entry of ``holds``."""
    cluster = new_cluster(seed, len(holds))
    for machine, hold in zip(cluster.machines.values(), holds, strict=True):
        machine.upgrade_hold = hold
    cluster.start_all()
    rest(cluster)
    return cluster


def rest(cluster):
    """Settle, and run for long enough that all members have reported again."""
    settle(cluster)
    cluster.world.run_for(3)


def set_hold(cluster, name, hold):
    cluster.machines[name].upgrade_hold = hold
    engine_of(cluster, name).set_upgrade_hold(hold)


def stored_formats(cluster):
    return {engine.readiness.status().stored_format for engine in cluster.engines()}


def findings_of(cluster, name):
    status = engine_of(cluster, name).readiness.status()
    return {(each.code, each.member): each.message for each in upgrade_findings(status)}


def disturb(cluster, rng):
    name = rng.choice(cluster.members)
    fault = rng.choice(["kill", "pause", "transfer", "snapshot", "power cut", "new disk"])
    if fault == "pause":
        cluster.pause(name)
    elif fault == "transfer":
        cluster.resign(leader_of(cluster))
    elif fault == "snapshot":
        cluster.take_snapshot(name)
    elif fault == "power cut":
        cluster.power_cut(*cluster.members)
    else:
        cluster.kill(name)
        if fault == "new disk" and len(cluster.members) > 1:
            cluster.replace_disk(name, rejoin=True)
    cluster.world.run_for(rng.uniform(0, 8))
    cluster.calm()
    rest(cluster)


@pytest.mark.ci_sample(3)
@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("size", [1, 3, 5])
def test_the_format_is_kept_until_the_last_hold_is_removed(size, seed):
    rng = Random(f"{size} {seed}")
    holds = [HELD, *(rng.choice([None, HELD]) for _ in range(size - 1))]
    rng.shuffle(holds)
    cluster = held_cluster(f"hold {size} {seed}", holds)
    written = []
    for name in rng.sample(cluster.members, size):
        disturb(cluster, rng)
        written.append(f"through-{name}")
        assert write(cluster, name, written[-1])
        assert stored_formats(cluster) == {min(each.upgrade_hold or LOG_FORMAT for each in cluster.machines.values())}
        set_hold(cluster, name, None)
        rest(cluster)
    assert stored_formats(cluster) == {LOG_FORMAT}
    assert not findings_of(cluster, "n1")
    converge(cluster, *written)


def test_a_single_node_obeys_its_own_hold():
    assert stored_formats(held_cluster("alone", [HELD])) == {HELD}


def test_a_hold_outlasts_its_members_outage_and_can_move_to_another_member():
    cluster = held_cluster("moved", [HELD, None, None])
    cluster.kill("n1")
    cluster.world.run_for(8)
    assert stored_formats(cluster) == {HELD}
    set_hold(cluster, "n2", HELD)
    cluster.machines["n1"].upgrade_hold = None
    cluster.start("n1")
    rest(cluster)
    assert stored_formats(cluster) == {HELD}
    for name in cluster.members:
        assert findings_of(cluster, name) == {
            (
                "upgrade-held",
                None,
            ): f"the upgrade is held, so you can roll back to version {PREVIOUS_RELEASE}."
            " To finalize it, remove upgrade_hold from n2, and reload or restart"
        }


@pytest.mark.sample(1)
@pytest.mark.parametrize("holds", [[HELD, None, None], [None, HELD, HELD], [HELD] * 3], ids=str)
def test_a_held_cluster_finds_a_member_whose_state_has_diverged(holds):
    cluster = held_cluster("diverged", holds)
    assert write(cluster, "n1", "a")
    engine = damage.do(cluster, "n1", lambda registry: setattr(registry, "revision", registry.revision + 1))
    assert cluster.world.run_until_true(lambda: engine.digests.quarantined is not None, within=5)


def test_a_write_that_needs_a_newer_format_names_the_hold_at_every_member(monkeypatch):
    monkeypatch.setattr(DismissLosses, "since_format", LOG_FORMAT)
    cluster = held_cluster("refused", [HELD, None, None])
    outcomes = []
    for engine in cluster.engines():
        with pytest.raises(
            Unavailable, match=f"format {LOG_FORMAT}, but upgrade_hold on n1 keeps format {HELD}"
        ) as raised:
            engine.proposals.propose(DismissLosses(("a",)), None, 1_000, outcomes.append)
        assert raised.value.definite
    set_hold(cluster, "n1", None)
    rest(cluster)
    engine_of(cluster, "n2").proposals.propose(DismissLosses(("a",)), None, 1_000, outcomes.append)
    assert cluster.world.run_until_true(lambda: outcomes, within=2)
    assert not isinstance(outcomes[0], Exception)


@pytest.mark.sample(1)
@pytest.mark.parametrize("restarts", [False, True])
def test_a_late_hold_says_so_and_harms_nothing(restarts):
    cluster = held_cluster("late", [None] * 3)
    set_hold(cluster, "n1", HELD)
    if restarts:
        cluster.power_cut(*cluster.members)
        cluster.start("n1")
        cluster.world.run_for(2)
        assert list(findings_of(cluster, "n1")) == [("upgrade-hold-late", "n1")], "also before the log is applied"
        cluster.start_all()
    rest(cluster)
    index = engine_of(cluster, "n1").core.applied_index
    assert write(cluster, "n1", "a")
    rest(cluster)
    for engine in cluster.engines():
        assert list(findings_of(cluster, engine.node_id)) == [("upgrade-hold-late", "n1")]
        assert engine.digests.verified_index > index
        assert engine.digests.announced_format == LOG_FORMAT


def test_an_uncommitted_entry_in_the_new_format_makes_a_hold_late():
    cluster = held_cluster("uncommitted", [HELD] * 3)
    leader, followers = leader_of(cluster), followers_of(cluster)
    for name in followers:
        set_hold(cluster, name, None)
    rest(cluster)
    for name in followers:
        cluster.pause(name)
    set_hold(cluster, leader, None)
    cluster.world.run_for(0.2)
    set_hold(cluster, leader, HELD)
    assert engine_of(cluster, leader).state.registry.log_format == HELD
    assert list(findings_of(cluster, leader)) == [("upgrade-hold-late", leader)]


@pytest.mark.sample(1)
@pytest.mark.parametrize("is_empty", [False, True])
def test_a_member_that_has_missed_the_finalization_promises_no_rollback(is_empty):
    cluster = held_cluster("missed", [HELD] * 3)
    leader, (absent, other) = leader_of(cluster), followers_of(cluster)
    for name in (absent, other):
        set_hold(cluster, name, None)
    rest(cluster)
    cluster.pause(absent)
    set_hold(cluster, leader, None)
    cluster.world.run_for(1)
    assert stored_formats(cluster) == {HELD, LOG_FORMAT}
    cluster.power_cut(*cluster.members)
    if is_empty:
        cluster.replace_disk(absent, rejoin=True)
    cluster.machines[absent].upgrade_hold = HELD
    cluster.start(absent)
    cluster.world.run_for(2)
    assert not findings_of(cluster, absent)


def test_a_write_that_needs_a_newer_format_is_refused_while_a_member_is_unheard(monkeypatch):
    monkeypatch.setattr(DismissLosses, "since_format", LOG_FORMAT)
    cluster = held_cluster("unheard", [HELD, None, None])
    cluster.kill("n1")
    cluster.world.run_for(5)
    with pytest.raises(Unavailable) as raised:
        engine_of(cluster, "n2").proposals.propose(DismissLosses(("a",)), None, 1_000, print)
    assert (raised.value.definite, raised.value.reason_code) == (True, "older-member")
