"""When an interruption begins and ends, its bounds, and what it costs."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from artemis import formats, snapshot
from artemis.api.service.outages.lost_services import service_findings
from artemis.catalog.commands import UnregisterCrashed
from artemis.outages import interruptions
from artemis.outages.interruptions import ROW_BYTES_MIN
from artemis.outages.losses import DismissLosses
from artemis.outages.retention import RETENTION_MS_MIN
from artemis.teams.fairness import fair_shares
from artemis.teams.model import Team
from artemis.teams.part import EditTeams
from artemis.traffic.model import Target
from artemis.transactions import Transaction
from tests.support.checks import TTL, CheckedReplica
from tests.support.http import NOW_MS
from tests.support.regions import bring_back, pull_out
from tests.support.replica import frozen_bytes, instance, unregister
from tests.support.work import bytecodes

LAST, DRAINED = instance(instance_id="last", ip="10.0.0.1"), instance(instance_id="drained", ip="10.0.0.2")
CHECK = replace(TTL, initial="passing", remove_after_ms=30_000)
DAY_MS = 86_400_000


def machine(one):
    return Target("server", "lab", name=one.ip)


def crash(*instances, how="SIGABRT"):
    return UnregisterCrashed(tuple(each.key for each in instances), crash=how)


def interrupted(replica, now_ms=0):
    registry = replica.registry
    return {each.key.service_id: each.because for each in registry.interruptions.current(now_ms, registry)}


def wait(replica, ms):
    replica.step(replica.clock_ms + ms)


def half_drained(**options):
    replica = CheckedReplica(**options)
    replica.add(DRAINED)
    replica.propose(pull_out(machine(DRAINED)))
    return replica


@pytest.mark.parametrize(("log_format", "expected"), [(11, {}), (formats.INTERRUPTIONS, {"orders": "expired"})])
def test_an_expiry_beside_a_drained_instance_interrupts_but_is_no_loss(log_format, expected):
    replica = half_drained(log_format=log_format)
    replica.register(LAST)
    wait(replica, 30_000)
    assert interrupted(replica) == expected
    assert replica.registry.losses.current(0, replica.registry) == []


@pytest.mark.parametrize(("ttl_ms", "because"), [(0, "check-removed"), (20_000, "expired")])
def test_the_instance_that_served_last_interrupts_although_its_check_has_hidden_it(ttl_ms, because):
    replica = half_drained()
    replica.add(LAST, CHECK, ttl_ms=ttl_ms)
    wait(replica, 11_000)
    assert (replica.listed(), interrupted(replica)) == ([], {})
    wait(replica, 15_000 if ttl_ms else 40_000)
    assert interrupted(replica) == {"orders": because}


@pytest.mark.parametrize("state", ["drained", "standby", "starting", "failed earlier", "failed and drained"])
@pytest.mark.parametrize("removal", ["expiry", "crash"])
@pytest.mark.parametrize("log_format", [formats.EARLY_CRASHES - 1, formats.EARLY_CRASHES])
def test_an_instance_that_did_not_serve_interrupts_only_by_a_crash_after_another_served(state, removal, log_format):
    replica, other = CheckedReplica(log_format=log_format), instance(instance_id="other")
    if state == "failed earlier":
        replica.add(other)
    if state == "drained":
        replica.propose(pull_out(machine(LAST)))
    checks = [TTL] if state == "starting" else [CHECK]
    replica.add(LAST.replace(status="starting" if state == "standby" else "up"), *checks, ttl_ms=5_000)
    if state.startswith("failed"):
        replica.report(LAST, "failing")
    if state == "failed and drained":
        replica.propose(pull_out(machine(LAST)))
    replica.propose(unregister(other))
    if removal == "crash":
        replica.propose(crash(LAST))
    wait(replica, 6_000)
    interrupts = (state, removal, log_format) == ("failed earlier", "crash", formats.EARLY_CRASHES)
    assert (replica.registry.instance_count, interrupted(replica)) == (0, {"orders": "crashed"} if interrupts else {})


def test_only_the_crash_of_the_last_serving_instance_interrupts():
    replica = CheckedReplica()
    replica.register(LAST, DRAINED)
    replica.together(crash(DRAINED), unregister(LAST))
    assert interrupted(replica) == {}
    replica.register(LAST, DRAINED)
    replica.together(unregister(DRAINED), crash(LAST))
    assert interrupted(replica) == {"orders": "crashed"}
    assert replica.registry.losses.current(0, replica.registry) == []


ENDINGS = {
    "registration": (lambda replica: replica.register(LAST), True),
    "bring-back": (lambda replica: replica.propose(bring_back(machine(DRAINED))), True),
    "dismissal": (lambda replica: replica.propose(DismissLosses(("orders",))), True),
    "an hour": (lambda replica: wait(replica, RETENTION_MS_MIN), True),
    "almost an hour": (lambda replica: wait(replica, RETENTION_MS_MIN - 1), False),
    "a standby": (lambda replica: replica.register(LAST.replace(status="starting")), False),
    "a starting check": (lambda replica: replica.add(LAST, TTL), False),
    "a cleanup": (lambda replica: replica.propose(unregister(LAST, DRAINED)), False),
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_it_ends_when_something_serves_on_a_dismissal_or_after_an_hour(ending):
    replica = half_drained()
    replica.register(LAST)
    replica.propose(crash(LAST))
    action, ends = ENDINGS[ending]
    action(replica)
    assert interrupted(replica) == ({} if ends else {"orders": "crashed"})
    assert replica.registry.interruptions.needs_clock() is not ends


def test_whatever_dismisses_a_loss_ends_its_interruption_for_good():
    replica = CheckedReplica()
    replica.register(LAST)
    wait(replica, 30_000)
    replica.propose(unregister(LAST))
    assert interrupted(replica) == {}

    replica.add(LAST, CHECK)
    wait(replica, 11_000)
    assert replica.propose(DismissLosses(("orders",))).skipped == ()
    wait(replica, 40_000)
    assert (replica.registry.instance_count, interrupted(replica)) == (0, {})


@pytest.mark.parametrize("log_format", [formats.OUTAGES - 1, formats.OUTAGES])
@pytest.mark.parametrize("has_check", [False, True])
def test_a_late_crash_report_dismisses_nothing(log_format, has_check):
    replica = CheckedReplica(log_format=log_format)
    replica.add(LAST, *[CHECK] * has_check, ttl_ms=60_000 if has_check else 5_000)
    wait(replica, 11_000)
    replica.propose(crash(LAST))
    registry, is_new = replica.registry, log_format == formats.OUTAGES
    assert (len(registry.losses.current(0, registry)), len(interrupted(replica))) == (is_new, is_new or has_check)
    assert snapshot.decode(frozen_bytes(registry)) == registry


def test_an_old_backup_does_not_page_again():
    replica = CheckedReplica()
    replica.epoch_ms = NOW_MS
    replica.register(LAST)
    replica.propose(crash(LAST))
    assert interrupted(replica, NOW_MS + DAY_MS) == {"orders": "crashed"}, "a wrong wall clock hides nothing"
    replica.registry.start_new_cluster(NOW_MS)
    replica.entry()
    assert interrupted(replica, NOW_MS + 60_000) == {"orders": "crashed"}
    assert interrupted(replica, NOW_MS + DAY_MS) == {}


def test_a_snapshot_keeps_the_crash_in_the_change_and_in_the_tombstone():
    replica = CheckedReplica()
    replica.register(LAST, DRAINED)
    replica.together(crash(LAST, how="3"), unregister(DRAINED))
    registry = snapshot.decode(frozen_bytes(replica.registry))
    expected = [("unregistered", "3"), ("unregistered", None)]
    assert [(each.because, each.crash) for each in registry.history()[-2:]] == expected
    assert [(each.because, each.crash) for each in registry.tombstones.by_key.values()] == expected


@pytest.mark.parametrize("padding", [0, 600])
def test_a_flood_displaces_neither_another_team_nor_an_established_service(monkeypatch, padding):
    monkeypatch.setattr(interruptions, "BYTES_MAX", 20 * ROW_BYTES_MIN)
    replica = CheckedReplica()
    replica.propose(Transaction((), (EditTeams((Team("jobs", ("job",)),)),)))
    replica.register(instance("job-scheduler"))
    wait(replica, 10_000)
    for number in range(100):
        ones = [instance(f"job-{number}{'x' * padding}")]
        if number == 50:
            ones += [instance("job-scheduler"), instance("orders")]
        replica.register(*(each for each in ones if each.service_id != "job-scheduler"))
        replica.propose(crash(*ones))
        assert sum(max(len(name), ROW_BYTES_MIN) for name in interrupted(replica)) <= interruptions.BYTES_MAX
    assert {"orders", "job-scheduler"} < interrupted(replica).keys()
    assert [each.code for each in service_findings(replica.registry, 0)] == ["losses-dropped"]
    wait(replica, RETENTION_MS_MIN + 1)
    assert (list(service_findings(replica.registry, 0)), replica.registry.clock_needed) == ([], False)


@given(st.dictionaries(st.sampled_from("abcde"), st.integers(0, 30)), st.integers(0, 100))
def test_room_is_taken_only_from_the_teams_that_have_most(demands, room):
    shares = fair_shares(demands, room)
    assert shares == fair_shares(dict(reversed(demands.items())), room)
    assert sum(shares.values()) == min(room, sum(demands.values()))
    for team, demand in demands.items():
        assert shares[team] == demand or max(shares.values()) - 1 <= shares[team] < demand


@pytest.mark.slow
def test_no_entry_visits_the_instances_that_do_not_serve():
    def work(count):
        replica = half_drained()
        standbys = [instance(instance_id=f"s{number}", status="starting") for number in range(count)]
        replica.register(*standbys, *(DRAINED.replace(instance_id=f"d{number}") for number in range(count)))
        replica.add(LAST, CHECK)
        steps = [
            lambda: replica.report(LAST, "failing"),
            lambda: replica.report(LAST),
            lambda: replica.propose(crash(LAST)),
            lambda: replica.propose(crash(standbys[0])),
            lambda: wait(replica, 1),
        ]
        executed = [bytecodes(step) for step in steps]
        assert interrupted(replica) == {"orders": "crashed"}
        return executed

    assert work(10) == work(1_000)
