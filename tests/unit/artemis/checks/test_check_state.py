"""Health checks, permanent instances and foreign registrations in the replicated state."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from artemis import formats, snapshot
from artemis.catalog.commands import Condition, Quota, Renew, SetQuota
from artemis.checks import part, verdicts
from artemis.checks.commands import CheckedRegistration, CheckResult, RegisterChecked, Report, SetChecks
from artemis.cluster import backup
from artemis.leases.part import SetProtection
from artemis.leases.protection import ProtectionSettings
from artemis.model import ForeignRegistration, encode_instance
from artemis.outcomes import Refused, Registered, Renewed
from artemis.traffic.edits import Begin, End, Manage
from artemis.traffic.model import Author, Target
from tests.support.checks import PASSING_TCP, TCP, TTL, CheckedReplica
from tests.support.replica import contents, frozen_bytes, instance, unregister

A, B = instance(instance_id="a"), instance(instance_id="b")
REMOVING = replace(PASSING_TCP, remove_after_ms=60_000)
FOREIGN = ForeignRegistration("consul", b"x" * 100)
DAY_MS = 86_400_000


@pytest.fixture
def replica():
    return CheckedReplica()


def pull_out(replica, who, edit=Begin):
    target = Target(kind="instance", region_id="lab", service_id=who.service_id, name=who.instance_id)
    replica.propose(Manage(edits=(edit(target=target, operation="out"),), by=Author()))


def set_checks(replica, who, *checks, foreign=None, **options):
    return replica.propose(SetChecks(who.key, replica.registry.find(who.key).revision, checks, foreign, **options))


def fleet(replica, count, check=PASSING_TCP):
    """Instances of one service, of which protection lets four fall silent."""
    replica.propose(SetProtection(ProtectionSettings(leases_min=5)))
    instances = [instance(instance_id=f"i{number}") for number in range(count)]
    for each in instances:
        replica.add(each, check)
    return instances


def restored(replica):
    data = b"".join(backup.encode(backup.Label("c", "n1", "1", 0), replica.registry.freeze()))
    copy = CheckedReplica()
    copy.registry = snapshot.decode(b"".join(snapshot.encode(backup.initial_state(backup.decode(data)).state)))
    copy.step(replica.clock_ms)
    return copy


# Listing


def test_an_instance_is_listed_while_all_its_checks_pass(replica):
    replica.add(A, TCP, TTL)
    replica.probe(A, "n1", "pass")
    assert replica.listed() == []
    replica.report(A)
    assert replica.listed() == ["a"]
    replica.fail(A)
    assert replica.listed() == []
    assert replica.events(0) == [("new", "check-passed"), ("delete", "check-failed")]
    assert replica.registry.whole_service("orders").revision == replica.registry.revision


def test_a_warning_draws_a_revision_but_wakes_no_watch(replica):
    replica.add(A, PASSING_TCP)
    replica.probe(A, "n1", "warn", code=429)
    assert (replica.listed(), replica.check(A).verdict, replica.events(1)) == (["a"], "warning", [])
    (change,) = replica.registry.changes_since(1, hidden=True)
    assert (change.listed, change.health.pulled_out, change.health.verdict) == (True, False, "warning")


def test_a_frozen_view_keeps_the_verdicts_of_its_revision(replica):
    replica.add(A, PASSING_TCP)
    view = replica.registry.frozen_service("orders")
    replica.fail(A)
    assert [record.health.verdict for record in view.records] == ["passing"]


def test_pull_outs_and_checks_hide_independently(replica):
    replica.add(A, PASSING_TCP)
    replica.fail(A)
    pull_out(replica, A)
    replica.probe(A, "n1", "pass")
    assert replica.listed() == []
    assert replica.registry.whole_service("orders").is_pulled_out(replica.registry.find(A.key))
    pull_out(replica, A, End)
    assert replica.events(2, hidden=True) == [
        ("change", "pulled-out"),
        ("change", "check-passed"),
        ("new", "brought-back"),
    ]


# Confirmation


def test_one_member_hides_nothing(replica):
    replica.add(A, PASSING_TCP)
    for _ in range(3):
        replica.probe(A, "n1", "fail", "refused")
    assert (replica.listed(), replica.registry.revision, replica.check(A).suspect) == (["a"], 1, "n1")
    replica.probe(A, "n2", "fail", "status", code=503)
    status = replica.check(A).status
    assert (status.verdict, status.reason, status.code, status.seen_by) == ("failing", "status", 503, ("n1", "n2"))


def test_the_only_voter_needs_no_confirmation(replica):
    replica.add(A, PASSING_TCP)
    replica.probe(A, "n1", "fail", "refused", alone=True)
    assert replica.listed() == []


def test_an_overruled_member_is_doubted(replica):
    replica.add(A, PASSING_TCP)
    for suspect, other in ("n1", "n2"), ("n3", "n2"), ("n1", "n2"), ("n2", "n2"):
        replica.probe(A, suspect, "fail", "timeout")
        replica.probe(A, other, "pass")
    assert (replica.check(A).suspect, replica.check(A).doubted, replica.registry.revision) == (None, ("n3", "n1"), 1)


def test_a_result_for_an_earlier_state_is_skipped(replica):
    replica.add(A, PASSING_TCP)
    old = replica.check(A)
    replica.fail(A)
    results = CheckResult(old.id, old.step, "pass"), CheckResult(99, 0, "pass")
    assert replica.propose(Report("n3", results)).skipped == (0, 1)
    assert replica.listed() == []


def test_a_member_is_a_prober_for_six_seconds(replica):
    replica.add(A, TCP)
    replica.propose(Report("n2"))
    replica.step(3_000)
    replica.propose(Report("n1"))
    assert [replica.registry.checks.probers(at) for at in (5_999, 6_000, 9_000)] == [["n1", "n2"], ["n1"], []]
    assert replica.registry.clock_needed


def test_steady_results_draw_no_revision(replica):
    replica.add(A, PASSING_TCP, TTL)
    replica.add(B, PASSING_TCP)
    replica.report(A)
    replica.fail(B)
    revision = replica.registry.revision
    replica.probe(A, "n1", "pass")
    replica.report(A, note="another text")
    replica.fail(B)
    assert replica.registry.revision == revision


@pytest.mark.parametrize("log_format", [formats.LATEST_REASONS - 1, formats.LATEST_REASONS])
@pytest.mark.parametrize(("kind", "verdict"), [("fail", "failing"), ("warn", "warning")])
def test_a_new_reason_keeps_the_verdict_and_its_times(log_format, kind, verdict):
    replica = CheckedReplica(log_format=log_format)
    replica.add(A, PASSING_TCP)
    replica.probe(A, "n1", kind, "refused", alone=True)
    before = replica.check(A)
    replica.step(5_000)
    replica.probe(A, "n2", kind, "status", code=404)
    after = replica.check(A)
    assert (after.verdict, after.since_ms, after.status.at_ms) == (verdict, before.since_ms, before.status.at_ms)
    expected = ("status", 404, ("n2",)) if log_format >= formats.LATEST_REASONS else ("refused", 0, ("n1",))
    assert (after.status.reason, after.status.code, after.status.seen_by) == expected
    assert replica.registry.find(A.key).health.checks == (after.status,)


def test_without_results_nothing_fails_and_nothing_is_removed(replica):
    replica.add(A, REMOVING)
    replica.add(B, REMOVING)
    replica.fail(B)
    replica.step(DAY_MS)
    assert (replica.listed(), replica.registry.instance_count) == (["a"], 2)


# Registering again


def test_the_same_address_and_checks_keep_their_verdicts(replica):
    replica.add(A, PASSING_TCP)
    replica.fail(A)
    before = replica.check(A)
    replica.add(A.replace(metadata={"v": "2"}), TTL, PASSING_TCP)
    assert replica.check(A, 1) == before


def test_another_address_starts_anew(replica):
    replica.add(A, TCP)
    replica.probe(A, "n1", "pass")
    replica.add(A.replace(port=1), TCP)
    assert (replica.check(A).id, replica.check(A).verdict) == (2, "starting")
    assert replica.events(2) == [("delete", "check-failed")]
    assert not replica.registry.history()[-1].removed


@pytest.mark.parametrize(("keep_listed", "listed"), [(True, ["a"]), (False, [])])
def test_a_new_check_of_a_listed_instance_begins_as_passing(replica, keep_listed, listed):
    replica.register(A)
    replica.add(A, TCP, keep_listed=keep_listed)
    assert replica.listed() == listed


def test_a_plain_registration_drops_checks_and_native_registration(replica):
    replica.add(A, TCP, foreign=FOREIGN)
    replica.register(A)
    record = replica.registry.find(A.key)
    assert (record.health, record.foreign, record.permanent, replica.listed()) == (None, None, False, ["a"])
    assert (replica.registry.checks.table.by_id, replica.registry.size_bytes) == ({}, len(encode_instance(A)))


def test_checks_are_added_and_removed_within_one_epoch(replica):
    (epoch,) = replica.register(A)
    stale = SetChecks(A.key, replica.registry.find(A.key).revision, (TTL,), None)
    assert set_checks(replica, A, TCP) == Registered(2, (epoch,), (False,))
    assert replica.propose(stale).refused
    replica.fail(A)
    set_checks(replica, A)
    assert (replica.listed(), replica.registry.find(A.key).health) == (["a"], None)
    assert replica.propose(Renew((epoch,))) == Renewed(4)
    replica.step(DAY_MS)
    assert replica.registry.instance_count == 0


# Leases and permanent instances


def test_a_permanent_instance_has_no_lease(replica):
    (epoch,) = replica.add(A).lease_ids
    assert replica.propose(Renew((epoch,), (A.key,))) == Renewed(1)
    assert (replica.registry.lease_count, replica.registry.leases("orders")) == (0, 0)
    assert not replica.registry.clock_needed
    replica.step(400 * DAY_MS)
    assert replica.listed() == ["a"]
    replica.propose(unregister(A))
    assert (replica.registry.instance_count, replica.registry.lease_count) == (0, 0)


def test_the_lease_of_a_hidden_instance_runs(replica):
    (epoch,) = replica.add(A, PASSING_TCP, ttl_ms=1_000).lease_ids
    replica.fail(A)
    replica.step(900)
    replica.propose(Renew((epoch,)))
    replica.step(2_000)
    assert replica.registry.instance_count == 1
    replica.step(2_100)
    assert (replica.registry.instance_count, replica.registry.checks.table.by_id) == (0, {})


def test_removal_waits_for_remove_after(replica):
    replica.add(A, REMOVING)
    replica.fail(A)
    replica.step(59_999)
    replica.probe(A, "n1", "remove", "refused")
    assert replica.registry.instance_count == 1
    replica.step(60_000)
    replica.probe(A, "n1", "remove", "refused")
    assert replica.registry.tombstones.by_key[A.key].because == "check-removed"


@pytest.mark.parametrize("log_format", [6, 7])
def test_registering_again_restarts_the_time_until_removal(log_format):
    replica = CheckedReplica(log_format=log_format)
    ttl = replace(TTL, remove_after_ms=60_000)
    replica.add(A, REMOVING)
    replica.add(B, ttl)
    replica.fail(A)
    replica.report(B, "failing")
    replica.step(55_000)
    replica.add(A, REMOVING)
    replica.add(B, ttl)
    assert replica.listed() == []
    removed_at_ms = 115_000 if log_format >= 7 else 60_000
    for clock_ms, count in ((removed_at_ms - 1, 2), (removed_at_ms, 0)):
        replica.step(clock_ms)
        replica.probe(A, "n1", "remove", "refused")
        assert replica.registry.instance_count == count


# TTL checks


def test_an_expired_ttl_check_fails_and_the_next_report_lists_again(replica):
    replica.add(A, TTL)
    replica.step(5_000)
    replica.report(A)
    replica.step(15_199)
    assert replica.listed() == ["a"]
    assert replica.registry.may_end_by(15_200)
    replica.step(15_200)
    assert (replica.listed(), replica.check(A).status.reason) == ([], "expired")
    replica.report(A, "warning", "disk is 90 % full", name="beat")
    assert (replica.listed(), replica.check(A).status.note) == (["a"], "disk is 90 % full")


def test_a_failing_ttl_check_removes_its_instance_in_time(replica):
    replica.add(A, replace(TTL, remove_after_ms=60_000))
    for clock_ms in 0, 30_000, 59_999:
        replica.step(clock_ms)
        assert replica.report(A, "failing").skipped == ()
    replica.step(60_000)
    assert replica.report(A).skipped == (0,)


def test_reports_and_probes_reach_only_their_own_checks(replica):
    replica.add(A, TCP, TTL)
    assert replica.report(A, name="other").skipped == (0,)
    assert replica.probe(A, "n1", "pass", position=1).skipped == (0,)
    replica.report(A)
    assert [check.verdict for check in replica.registry.find(A.key).health.checks] == ["starting", "passing"]


# Mass failure


def test_silence_beyond_the_allowance_is_held(replica):
    instances = fleet(replica, 20)
    for each in instances:
        replica.fail(each, "timeout")
    assert len(replica.listed()) == 16
    assert len(replica.registry.service("orders").held) == 16
    assert [len(view.held) for view in replica.registry.services()] == [16]
    assert replica.registry.protected_scope == "services"
    replica.probe(instances[10], "n1", "pass")
    replica.fail(instances[11], "refused")
    replica.step(299_999)
    assert (len(replica.listed()), len(replica.registry.service("orders").held)) == (15, 14)
    replica.step(300_000)
    assert replica.listed() == ["i10"]
    replica.step(302_000)
    assert replica.registry.protected_scope is None


def test_answers_are_never_held(replica):
    for each in fleet(replica, 20):
        replica.fail(each, "status")
    assert replica.listed() == []


@pytest.mark.parametrize(("reported", "listed"), [(True, 16), (False, 0)])
def test_ttl_checks_are_held_if_they_ever_reported(replica, reported, listed):
    for each in fleet(replica, 20, replace(TTL, initial="passing")):
        if reported:
            replica.report(each)
    replica.step(20_000)
    assert len(replica.listed()) == listed


def test_held_checks_fail_in_bounded_steps_when_protection_is_switched_off(replica, monkeypatch):
    monkeypatch.setattr(verdicts, "TRANSITIONS_MAX", 10)
    for each in fleet(replica, 20):
        replica.fail(each, "timeout")
    replica.propose(SetProtection(ProtectionSettings(enabled=False)))
    assert (len(replica.listed()), replica.registry.unfinished) == (6, True)
    replica.step(0)
    assert (replica.listed(), replica.registry.unfinished) == ([], False)


def test_mass_silence_removes_nothing(replica):
    instances = fleet(replica, 20, REMOVING)
    for each in instances:
        replica.fail(each, "timeout")
    replica.step(DAY_MS)
    replica.step(2 * DAY_MS)
    for each in instances:
        replica.probe(each, "n1", "remove", "timeout")
    assert replica.registry.instance_count == 20
    for each in instances[4:]:
        replica.probe(each, "n1", "pass")
    replica.probe(instances[0], "n1", "remove", "timeout")
    assert replica.registry.instance_count == 19


def test_instances_that_died_one_by_one_are_removed(replica):
    instances = fleet(replica, 20, REMOVING)
    for each in instances:
        replica.fail(each, "timeout")
        replica.step(replica.clock_ms + 61_000)
    for each in instances:
        replica.probe(each, "n1", "remove", "timeout")
    assert replica.registry.instance_count == 0


# Bounds


@pytest.mark.parametrize(("bound", "value"), [("CLUSTER_CHECKS_MAX", 2), ("CLUSTER_PROBES_PER_SECOND_MAX", 2)])
def test_at_the_bounds_of_the_cluster_only_growth_is_refused(replica, monkeypatch, bound, value):
    monkeypatch.setattr(part, bound, value)
    fast = replace(TCP, interval_ms=1_000)
    replica.add(A, fast, fast)
    before = contents(replica.registry, "sessions")
    assert replica.add(B, fast) == set_checks(replica, A, fast, fast, fast) == Refused(1, "check-quota")
    assert contents(replica.registry, "sessions") == before
    unmet = RegisterChecked((CheckedRegistration(B, 0, (fast,)),), (Condition(0, epoch=7),))
    assert replica.propose(unmet).refused
    assert isinstance(replica.add(A, fast, fast), Registered)


def test_a_native_registration_counts_towards_the_quota(replica):
    size, larger = len(encode_instance(A)) + FOREIGN.size, ForeignRegistration("consul", b"x" * 101)
    replica.add(A, foreign=FOREIGN)
    assert replica.registry.size_bytes == size
    for quota, reason in (Quota(instance_bytes=FOREIGN.size), "instance-size"), (Quota(bytes=size), "quota"):
        replica.propose(SetQuota(quota))
        assert replica.add(A, foreign=larger) == set_checks(replica, A, foreign=larger) == Refused(1, reason)


@pytest.mark.parametrize(("log_format", "outcome"), [(6, Refused), (7, Registered)])
def test_the_quota_of_one_instance_applies_to_its_native_registration_separately(log_format, outcome):
    replica = CheckedReplica(log_format=log_format)
    replica.propose(SetQuota(Quota(instance_bytes=FOREIGN.size)))
    assert isinstance(replica.add(A, foreign=FOREIGN), outcome)


def test_a_native_registration_is_in_records_changes_and_digests():
    digests = set()
    for foreign in FOREIGN, ForeignRegistration("consul", b"y" * 100), ForeignRegistration("eureka", b"y" * 100):
        replica = CheckedReplica()
        replica.add(A)
        set_checks(replica, A, foreign=foreign)
        copy = snapshot.decode(frozen_bytes(replica.registry))
        assert (copy.find(A.key).foreign, copy.history()[-1].foreign, copy.revision) == (foreign, foreign, 2)
        digests.add(copy.state_digest())
    assert len(digests) == 3


# Backups


def test_a_restore_keeps_verdicts_and_restarts_times(replica):
    replica.add(A, REMOVING, foreign=FOREIGN)
    replica.add(B, TTL)
    replica.fail(A)
    replica.step(50_000)
    replica.report(B)
    replica.step(60_000)
    copy = restored(replica)
    assert backup.digest(copy.registry) == backup.digest(replica.registry)
    assert copy.registry.checks.probers(0) == []
    copy.step(70_000)
    copy.probe(A, "n1", "remove", "refused")
    assert (copy.listed(), copy.check(A).verdict, copy.registry.find(A.key).permanent) == (["b"], "failing", True)
