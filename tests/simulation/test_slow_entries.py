"""An entry that takes long to apply, or a short stall, costs neither the leader nor the other writes."""

from __future__ import annotations

import pytest

from artemis.catalog.commands import Renew, RenewGroups
from artemis.checks.commands import CheckResult, Report, ReportTtl, TtlResult
from artemis.consensus.applied_state import AppliedState
from artemis.consensus.backpressure import BUSY, REST_FACTOR_MIN
from artemis.consensus.settings import Limits
from artemis.errors import Unavailable
from artemis.keys.model import DeletePrefix, WriteKeys
from artemis.model import InstanceKey
from artemis.outcomes import Refused
from artemis.transactions import Transaction
from tests.simulation.harness.clients import FOREVER_MS, register
from tests.simulation.harness.directed import (
    SERVICE,
    engine_of,
    followers_of,
    leader_of,
    names_on,
    quick_cluster,
    settled_cluster,
    write,
)

LARGE = register("large", tuple(f"{number:0>6000}" for number in range(100)), FOREVER_MS)
IDS = tuple(range(2**40, 2**40 + 5_000))
LARGE_RENEWALS = (
    Renew(IDS),
    RenewGroups(IDS, (len(IDS),)),
    Report("n1", tuple(CheckResult(number, 0, "pass") for number in IDS)),
    ReportTtl(tuple(TtlResult(InstanceKey("lab", SERVICE, f"i{number}"), None, "passing") for number in IDS)),
)


def slow_cluster(monkeypatch, seed, leader_s, follower_s, command=LARGE):
    """A cluster whose members take so many seconds to apply ``command``."""
    cluster, apply = quick_cluster(seed), AppliedState.apply
    leader = engine_of(cluster, leader_of(cluster))

    def slowly(state, index, entry, now):
        if any(proposal.command == command for proposal in entry.proposals):
            cluster.world.now += leader_s if state is leader.state else follower_s
        return apply(state, index, entry, now)

    monkeypatch.setattr(AppliedState, "apply", slowly)
    return cluster


def terms(cluster):
    return [(engine.core.term, engine.core.leader_id) for engine in cluster.engines()]


def propose(cluster, node, command, timeout_ms=1_800, extension_ms_max=0):
    outcomes = []
    proposals = engine_of(cluster, node).proposals
    proposals.propose(command, None, timeout_ms, outcomes.append, extension_ms_max=extension_ms_max)
    return outcomes


def pass_time(cluster, seconds):
    cluster.world.run_until_true(lambda: False, within=seconds)


@pytest.mark.slow
@pytest.mark.parametrize(("leader_s", "follower_s"), [(0.7, 0.7), (1.6, 0.7), (0.7, 1.6), (2.5, 2.5)])
def test_slow_entries_cause_no_election(monkeypatch, leader_s, follower_s):
    cluster = slow_cluster(monkeypatch, "slow", leader_s, follower_s)
    before = terms(cluster)
    for _ in range(2):
        for node in cluster.members:
            propose(cluster, node, LARGE, 30_000)
    pass_time(cluster, 12 * max(leader_s, follower_s))
    assert terms(cluster) == before
    assert all(engine.state.registry.instance_count == 100 for engine in cluster.engines())


def test_a_small_entry_that_deletes_many_keys_causes_no_election(monkeypatch):
    command = Transaction((), (WriteKeys((DeletePrefix(""),)),))
    cluster = slow_cluster(monkeypatch, "fan-out", 1.2, 1.2, command)
    before, outcomes = terms(cluster), propose(cluster, leader_of(cluster), command, 30_000)
    pass_time(cluster, 5)
    assert terms(cluster) == before
    assert not isinstance(outcomes[0], Exception)


def test_a_journal_write_that_returned_during_a_slow_entry_is_not_stuck(monkeypatch):
    monkeypatch.setattr("artemis.consensus.durability.HUNG_S", 0.5)
    cluster = slow_cluster(monkeypatch, "sync", 0.7, 0.7)
    before, leader = terms(cluster), engine_of(cluster, leader_of(cluster))
    announce = leader.leadership.announce

    def announce_and_write():
        announce()
        if leader.core.behind:
            leader.core.append(b"")
            leader.durability.sync()

    monkeypatch.setattr(leader.leadership, "announce", announce_and_write)
    propose(cluster, leader.node_id, LARGE)
    pass_time(cluster, 3)
    assert terms(cluster) == before


def test_a_leader_that_dies_during_a_slow_entry_is_replaced(monkeypatch):
    cluster = slow_cluster(monkeypatch, "dies", 0.7, 0.7)
    leader, follower = leader_of(cluster), followers_of(cluster)[0]
    propose(cluster, leader, LARGE)
    pass_time(cluster, 0.3)
    cluster.kill(leader)
    assert write(cluster, follower, "after", 4_000)


def test_a_forward_that_waited_for_a_slow_entry_has_no_effect(monkeypatch):
    cluster = slow_cluster(monkeypatch, "forward", 2.4, 1.1)
    before, follower = terms(cluster), followers_of(cluster)[0]
    propose(cluster, leader_of(cluster), LARGE)
    pass_time(cluster, 1.3)
    outcomes = propose(cluster, follower, register(SERVICE, ("late",), FOREVER_MS), 300)
    pass_time(cluster, 3)
    assert isinstance(outcomes[0], Unavailable)
    assert not outcomes[0].definite, "it was sent"
    assert write(cluster, follower, "next")
    assert (names_on(cluster, follower), terms(cluster)) == ({"next"}, before)


def test_a_forward_that_waited_for_a_slow_entry_is_sent_again(monkeypatch):
    """The leader queues ``early`` before it stalls, and drops ``patient``. The follower sends both again."""
    cluster = slow_cluster(monkeypatch, "again", 2.4, 1.1)
    follower = followers_of(cluster)[0]
    for name in followers_of(cluster):  # so that the follower sends ``early`` again before it learns of its commit
        cluster.network.set_round_trip(name, leader_of(cluster), 0.02)
    registry = engine_of(cluster, follower).state.registry
    revision = registry.revision
    propose(cluster, leader_of(cluster), LARGE)
    early = propose(cluster, follower, register(SERVICE, ("early",), FOREVER_MS), 30_000)
    pass_time(cluster, 1.3)
    outcomes = propose(cluster, follower, register(SERVICE, ("patient",), FOREVER_MS), 1_800)
    pass_time(cluster, 3)
    assert not any(isinstance(each[0], Exception) for each in (early, outcomes))
    assert names_on(cluster, follower) == {"early", "patient"}
    assert registry.revision == revision + len(LARGE.items) + 2, "each was applied once"


@pytest.mark.slow
@pytest.mark.parametrize(("leader_s", "follower_s"), [(2.5, 2.5), (2.4, 1.3), (1.3, 2.4), (1.1, 1.1), (0.7, 1.3)])
def test_requests_without_a_timeout_outlast_a_slow_entry(monkeypatch, leader_s, follower_s):
    cluster = slow_cluster(monkeypatch, "outlast", leader_s, follower_s)
    for _ in range(3):
        propose(cluster, followers_of(cluster)[0], LARGE, 30_000)
    writes, until = [], cluster.world.now + 5 * max(leader_s, follower_s)
    while cluster.world.now < until:
        for node in cluster.members:
            small = register(SERVICE, (f"i{len(writes)}",), FOREVER_MS)
            writes.append(propose(cluster, node, small, extension_ms_max=28_200))
        pass_time(cluster, 0.1)
    pass_time(cluster, 3)
    assert [outcome for (outcome,) in writes if isinstance(outcome, Exception | Refused)] == []
    assert all(engine.state.registry.instance_count == 100 + len(writes) for engine in cluster.engines())


@pytest.mark.slow
@pytest.mark.parametrize("held_s", [2.5, 3.6, 4.4])
def test_a_write_has_no_effect_after_its_extended_timeout(monkeypatch, held_s):
    cluster = slow_cluster(monkeypatch, "late", 1.0, 1.0)
    leader, follower = leader_of(cluster), followers_of(cluster)[0]
    propose(cluster, leader, LARGE, 30_000)
    pass_time(cluster, 1.6)
    assert engine_of(cluster, follower).pace.entry_allowance
    cluster.network.cut(follower, leader)
    cluster.network.cut(leader, follower)
    outcomes = propose(cluster, follower, register(SERVICE, ("held",), FOREVER_MS), extension_ms_max=28_200)
    pass_time(cluster, held_s)
    has_timed_out = bool(outcomes)
    cluster.network.heal_all()
    pass_time(cluster, 2)
    assert names_on(cluster, leader) == (set() if has_timed_out else {"held"})


def test_a_small_entry_that_deletes_many_keys_extends_timeouts(monkeypatch):
    command = Transaction((), (WriteKeys((DeletePrefix(""),)),))
    cluster = slow_cluster(monkeypatch, "fan-out", 1.2, 1.2, command)
    leader = engine_of(cluster, leader_of(cluster))
    outcomes = propose(cluster, leader.node_id, command, 30_000)
    assert cluster.world.run_until_true(lambda: bool(outcomes), within=3)
    assert leader.pace.request_allowance() == pytest.approx(2.4, rel=0.01)  # simulated clocks drift


def test_a_pause_after_a_large_entry_ends_its_extension(monkeypatch):
    cluster = slow_cluster(monkeypatch, "ends", 2.5, 2.5)
    paused, other = followers_of(cluster)
    propose(cluster, leader_of(cluster), LARGE, 30_000)
    pass_time(cluster, 2.7)
    cluster.pause(paused)
    pass_time(cluster, 1.5)
    cluster.resume(paused)
    pass_time(cluster, 0.1)
    assert engine_of(cluster, other).pace.request_allowance() == pytest.approx(5, rel=0.01)
    assert engine_of(cluster, paused).pace.request_allowance() == 0


def test_a_pause_during_a_small_entry_extends_no_timeout(monkeypatch):
    small = register(SERVICE, ("small",), FOREVER_MS)
    cluster = slow_cluster(monkeypatch, "paused", 2.5, 2.5, small)
    outcomes = propose(cluster, leader_of(cluster), small)
    assert cluster.world.run_until_true(lambda: bool(outcomes), within=3)
    assert engine_of(cluster, leader_of(cluster)).pace.request_allowance() == 0


def test_timeouts_are_soon_normal_if_the_quorum_is_lost_after_a_slow_entry(monkeypatch):
    cluster = slow_cluster(monkeypatch, "lost", 0.7, 0.7)
    leader, followers = leader_of(cluster), followers_of(cluster)
    outcomes = propose(cluster, leader, LARGE)
    assert cluster.world.run_until_true(lambda: bool(outcomes), within=1)
    for follower in followers:
        cluster.kill(follower)
    pass_time(cluster, 2)
    outcomes = propose(cluster, leader, register(SERVICE, ("small",), FOREVER_MS), extension_ms_max=28_200)
    assert cluster.world.run_until_true(lambda: bool(outcomes), within=2.0)
    assert isinstance(outcomes[0], Unavailable)


@pytest.mark.slow
@pytest.mark.parametrize("is_large", [True, False])
@pytest.mark.parametrize(("first_s", "later_s"), [(3.0, 0.12), (1.5, 0.3)])
def test_shorter_entries_do_not_prolong_the_extension_of_a_slow_one(monkeypatch, first_s, later_s, is_large):
    later = Transaction((), (WriteKeys((DeletePrefix(""),)),)) if is_large else register(SERVICE, ("a",), FOREVER_MS)
    cluster = slow_cluster(monkeypatch, "recent", first_s, first_s)
    apply = AppliedState.apply

    def slowly(state, index, entry, now):
        if any(proposal.command == later for proposal in entry.proposals):
            cluster.world.now += later_s
        return apply(state, index, entry, now)

    def keep_writing(seconds):
        until = cluster.world.now + seconds
        while cluster.world.now < until:
            propose(cluster, leader.node_id, later, 30_000)
            pass_time(cluster, later_s + 0.2)

    monkeypatch.setattr(AppliedState, "apply", slowly)
    leader, before = engine_of(cluster, leader_of(cluster)), terms(cluster)
    outcomes = propose(cluster, leader.node_id, LARGE, 30_000)
    assert cluster.world.run_until_true(lambda: bool(outcomes), within=first_s + 1)
    keep_writing(first_s / 2)
    assert leader.pace.entry_allowance == pytest.approx(2 * first_s, rel=0.01)
    assert leader.core.elections.timeout_extension > 1.99 * first_s

    keep_writing(20)
    assert terms(cluster) == before
    assert leader.pace.entry_allowance == pytest.approx(2 * later_s if is_large else 0, rel=0.01)
    assert all(engine.core.elections.timeout_extension < 4 * later_s for engine in cluster.engines())
    for follower in followers_of(cluster):
        cluster.kill(follower)
    outcomes = propose(cluster, leader.node_id, register(SERVICE, ("small",), FOREVER_MS), extension_ms_max=28_200)
    assert cluster.world.run_until_true(lambda: bool(outcomes), within=2.0 + 2 * later_s)
    assert isinstance(outcomes[0], Unavailable)


@pytest.mark.sample(2)
@pytest.mark.parametrize("seed", range(4))
def test_a_leader_survives_its_own_short_stalls(seed):
    cluster = quick_cluster(f"stalls {seed}")
    before, leader = terms(cluster), leader_of(cluster)
    for _ in range(8):
        cluster.pause(leader)
        pass_time(cluster, 0.35)
        cluster.resume(leader)
        pass_time(cluster, 0.01)
    pass_time(cluster, 1)
    assert terms(cluster) == before


@pytest.mark.slow
def test_small_writes_pass_large_ones_which_fail_as_not_applied(monkeypatch):
    cluster = slow_cluster(monkeypatch, "backpressure", 0.6, 0.6)
    large = [propose(cluster, node, LARGE) for _ in range(4) for node in followers_of(cluster)[:1]]
    small = propose(cluster, followers_of(cluster)[0], register(SERVICE, ("small",), FOREVER_MS))
    pass_time(cluster, 0.8)
    assert small
    assert not isinstance(small[0], Exception)
    pass_time(cluster, 3)
    errors = [outcome for (outcome,) in large if isinstance(outcome, Exception)]
    assert 1 <= len(errors) <= 2
    assert all(error.definite and error.message == BUSY for error in errors)


@pytest.mark.slow
@pytest.mark.parametrize("renewal", LARGE_RENEWALS, ids=lambda command: type(command).__name__)
def test_large_renewals_pass_large_writes(monkeypatch, renewal):
    cluster = slow_cluster(monkeypatch, "renewals", 0.6, 0.6)
    follower = followers_of(cluster)[0]
    for _ in range(4):
        propose(cluster, follower, LARGE, 30_000)
    outcomes = propose(cluster, follower, renewal)
    pass_time(cluster, 0.8)
    assert outcomes
    assert not isinstance(outcomes[0], Exception)


@pytest.mark.slow
def test_a_pause_follows_each_slow_entry(monkeypatch):
    cluster = slow_cluster(monkeypatch, "pause", 0.6, 0.6)
    leader = leader_of(cluster)
    first, second = propose(cluster, leader, LARGE, 30_000), propose(cluster, leader, LARGE, 30_000)
    assert cluster.world.run_until_true(lambda: bool(first), within=1)
    applied_at = cluster.world.now
    assert cluster.world.run_until_true(lambda: bool(second), within=3)
    assert cluster.world.now - applied_at >= 0.6 + 0.6 * REST_FACTOR_MIN


def test_a_large_write_waits_for_that_of_another_member(monkeypatch):
    cluster = slow_cluster(monkeypatch, "another", 0.6, 0.6)
    follower = engine_of(cluster, followers_of(cluster)[0])
    last_index = follower.core.journal.last_index
    propose(cluster, leader_of(cluster), LARGE)
    assert cluster.world.run_until_true(lambda: follower.core.journal.last_index > last_index, within=1, step=0.00005)
    assert follower.core.applied_index <= last_index
    propose(cluster, follower.node_id, LARGE)
    assert len(follower.proposals.large_writes) == 1


def test_no_entry_is_appended_until_an_oversized_one_is_applied(monkeypatch):
    cluster = slow_cluster(monkeypatch, "oversized", 0.6, 0.6)
    leader = engine_of(cluster, leader_of(cluster))
    journal, index = leader.core.journal, leader.core.journal.last_index + 1
    propose(cluster, leader.node_id, LARGE)
    small = propose(cluster, leader.node_id, register(SERVICE, ("small",), FOREVER_MS))
    assert cluster.world.run_until_true(lambda: journal.last_index > index, within=1, step=0.00005)
    assert leader.core.applied_index >= index
    assert cluster.world.run_until_true(lambda: bool(small), within=1)


def test_the_queue_of_large_writes_is_bounded():
    cluster = settled_cluster("bounded", limits=Limits(large_queued_bytes=1_500_000))
    for _ in range(3):
        propose(cluster, "n1", LARGE)
    with pytest.raises(Unavailable, match=BUSY) as raised:
        propose(cluster, "n1", LARGE)
    assert raised.value.definite


@pytest.mark.slow
def test_waiting_large_writes_fail_as_not_applied_when_their_node_stops():
    cluster = quick_cluster("stops")
    _, waiting = propose(cluster, "n1", LARGE), propose(cluster, "n1", LARGE)
    engine_of(cluster, "n1").close()
    assert [outcome.definite for outcome in waiting] == [True]
