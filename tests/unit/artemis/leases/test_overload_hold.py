"""Leases and TTL checks while a member is overloaded."""

from math import inf

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec.structs import replace

from artemis import snapshot
from artemis.api.load.limits import ResourceLimits
from artemis.catalog.machines import origin_of
from artemis.cluster import backup
from artemis.leases import overload
from artemis.leases.evidence import Evidence, Renewal
from artemis.leases.overload import REPORT_MS, ReportMissed, ReportOverload
from artemis.leases.part import SetProtection
from artemis.leases.protection import ProtectionSettings
from artemis.leases.table import LEASE_STAMP_ERROR_MS
from tests.support.checks import PASSING_TCP, TTL, CheckedReplica
from tests.support.replica import frozen_bytes, instance, renew_keys

TTL_MS = TTL.ttl_ms
HOLD_MS = 25_000
STEP_MS = 2_000
FLEET = [instance(f"s{number % 2}", f"i{number}") for number in range(6)]
A = instance(instance_id="a")


def add(replica, who, kind):
    if kind == "lease":
        replica.register(who, ttl_ms=TTL_MS)
    else:
        replica.add(who, replace(TTL, initial="passing"))


def heartbeat(replica, who, kind):
    if kind == "lease":
        replica.propose(renew_keys(who.key))
    else:
        replica.report(who)


def run(replica, until_ms, *, overloaded):
    while replica.clock_ms < until_ms:
        if overloaded:
            replica.propose(ReportOverload("n2"))
        replica.step(replica.clock_ms + 1_000)


@pytest.fixture(params=["lease", "check"])
def kind(request):
    return request.param


@pytest.mark.slow
@given(
    kind=st.sampled_from(["lease", "check"]),
    leases_min=st.sampled_from([2, 3, 50]),
    periods=st.lists(st.tuples(st.booleans(), st.sets(st.integers(0, 5)), st.integers(1, 10)), min_size=2, max_size=6),
)
def test_missed_heartbeats_evict_nobody_and_dead_instances_still_disappear(kind, leases_min, periods):
    replica, restarted = CheckedReplica(), CheckedReplica()
    for each in replica, restarted:
        each.propose(SetProtection(ProtectionSettings(hold_ms=HOLD_MS, leases_min=leases_min, window_ms=1_000)))
        for who in FLEET:
            add(each, who, kind)
    sent_ms = dict.fromkeys(range(len(FLEET)), 0)
    served_ms = sent_ms.copy()
    overloaded_ms = -inf

    def serve(each, is_overloaded, senders):
        if is_overloaded:
            each.propose(ReportOverload("n2"))
        else:
            for number in senders:
                heartbeat(each, FLEET[number], kind)
        each.step(each.clock_ms + STEP_MS)

    for is_overloaded, living, steps in periods:
        restarted.registry = snapshot.decode(frozen_bytes(restarted.registry))
        for _ in range(steps):
            senders = sorted(living & sent_ms.keys())
            sent_ms |= dict.fromkeys(senders, replica.clock_ms)
            if is_overloaded:
                overloaded_ms = replica.clock_ms
            else:
                served_ms |= dict.fromkeys(senders, replica.clock_ms)
            serve(replica, is_overloaded, senders)
            serve(restarted, is_overloaded, senders)
            assert restarted.registry == replica.registry

            now_ms = replica.clock_ms
            for number in list(sent_ms):
                who = FLEET[number]
                deadline_ms = served_ms[number] + TTL_MS + LEASE_STAMP_ERROR_MS
                if who.instance_id not in replica.listed(who.service_id):
                    assert now_ms >= min(sent_ms.pop(number) + TTL_MS, deadline_ms + HOLD_MS)
                elif now_ms >= deadline_ms:
                    assert replica.registry.find(who.key).lease_id in replica.registry.service(who.service_id).held
                    assert replica.registry.protected_scope is not None
                    assert now_ms < deadline_ms + HOLD_MS + STEP_MS
                    assert leases_min < len(FLEET) or now_ms < overloaded_ms + REPORT_MS + TTL_MS


def test_a_single_instance_is_held_until_one_ttl_after_the_overload(kind):
    replica = CheckedReplica()
    add(replica, A, kind)
    run(replica, 60_000, overloaded=True)
    run(replica, 60_000 + TTL_MS, overloaded=False)
    assert (replica.listed(), replica.registry.protected_scope) == (["a"], "registry")
    assert replica.registry.overloaded == [("n2", "unknown")]
    run(replica, 60_000 + TTL_MS + REPORT_MS, overloaded=False)
    assert (replica.listed(), replica.registry.protected_scope) == ([], None)


def test_switching_protection_off_ends_the_hold(kind):
    replica = CheckedReplica()
    add(replica, A, kind)
    run(replica, 2 * TTL_MS, overloaded=True)
    replica.propose(SetProtection(ProtectionSettings(enabled=False)))
    assert replica.listed() == []


def test_a_short_overload_does_not_shorten_protection_against_mass_eviction(kind):
    replica = CheckedReplica()
    replica.propose(SetProtection(ProtectionSettings(leases_min=1)))
    add(replica, A, kind)
    replica.step(1)
    heartbeat(replica, A, kind)
    run(replica, 2 * TTL_MS, overloaded=True)
    run(replica, 10 * TTL_MS, overloaded=False)
    assert replica.listed() == ["a"]


@pytest.mark.parametrize("began_in_overload", [True, False])
def test_a_member_is_named_for_protection_only_if_that_began_during_its_hold(kind, began_in_overload):
    replica = CheckedReplica()
    replica.propose(SetProtection(ProtectionSettings(leases_min=3)))
    add(replica, A, kind)
    run(replica, 2 * TTL_MS, overloaded=True)
    run(replica, 4 * TTL_MS, overloaded=began_in_overload)
    for who in FLEET:
        add(replica, who, kind)
    replica.step(replica.clock_ms + 1_000)
    for who in FLEET:
        heartbeat(replica, who, kind)
    run(replica, 6 * TTL_MS, overloaded=began_in_overload)
    run(replica, 9 * TTL_MS, overloaded=False)
    assert replica.registry.protected_scope is not None
    assert replica.registry.overloaded == [("n2", "unknown")] * began_in_overload


def test_an_overload_lists_no_instance_that_has_failed_or_has_never_passed():
    replica = CheckedReplica()
    probed, reported, starting = (instance(instance_id=name) for name in "abc")
    replica.add(probed, PASSING_TCP)
    add(replica, reported, "check")
    replica.add(starting, TTL)
    run(replica, 2 * TTL_MS, overloaded=True)
    replica.fail(probed, "timeout")
    replica.report(reported, "failing")
    assert replica.listed() == []


def test_a_failing_instance_is_not_removed_while_the_report_of_its_recovery_may_be_missed():
    replica = CheckedReplica()
    replica.add(A, replace(TTL, remove_after_ms=60_000))
    replica.report(A, "failing")
    run(replica, 90_000, overloaded=True)
    assert replica.registry.find(A.key) is not None
    run(replica, 90_000 + TTL_MS + REPORT_MS, overloaded=False)
    assert replica.registry.find(A.key) is None


def test_a_restored_cluster_is_not_overloaded():
    replica = CheckedReplica()
    replica.propose(ReportOverload("n2"))
    saved = b"".join(backup.encode(backup.Label("c", "n1", "1", 0), replica.registry.freeze()))
    restored = snapshot.decode(b"".join(snapshot.encode(backup.initial_state(backup.decode(saved)).state)))
    assert restored.overloaded == []


def report(replica, member, evidence):
    replica.propose(ReportMissed(member, evidence.cause, tuple(evidence.subjects(replica.registry))))


ADDRESSES = ["10.0.0.1", "10.0.0.1", "10.0.0.2", "2001:db8::1", "2001:db8::2", None]
"""From where each instance of the fleet registers."""
NEIGHBOURS = {"10.0.0.1": {0, 1}, "::ffff:10.0.0.2": {2}, "2001:db8::9": {3, 4}, "10.0.0.9": set()}
"""The instances that belong to a client address."""
BURSTS = st.tuples(
    st.sampled_from(["n2", "n3"]),
    st.sampled_from(["cpu", "throttled"]),
    st.sets(st.integers(0, 5)),
    st.sets(st.sampled_from(sorted(NEIGHBOURS)), max_size=2),
    st.integers(1, 15),
)


@pytest.mark.slow
@given(kind=st.sampled_from(["lease", "check"]), bursts=st.lists(BURSTS, max_size=5))
@example(kind="lease", bursts=[("n2", "throttled", {2}, {"10.0.0.1"}, 15)])
@example(kind="check", bursts=[("n2", "cpu", {0}, {"2001:db8::9"}, 9), ("n3", "cpu", {0}, set(), 15)])
def test_exactly_what_was_missed_is_held_and_its_member_is_named(kind, bursts):
    replica = CheckedReplica()
    for who, replica.address in zip(FLEET, ADDRESSES, strict=True):
        add(replica, who, kind)
    deadline_ms = TTL_MS + LEASE_STAMP_ERROR_MS
    ends_ms = dict.fromkeys(range(len(FLEET)), deadline_ms)
    responsible = {number: set() for number in ends_ms}

    for member, cause, named, addresses, seconds in bursts:
        renewals = tuple(Renewal(FLEET[number].key, checks=True) for number in named)
        report(replica, member, Evidence(cause, renewals, tuple(map(origin_of, addresses))))
        missed = named.union(*map(NEIGHBOURS.get, addresses))
        if addresses and cause == "cpu":
            missed.add(ADDRESSES.index(None))
        for number in missed & ends_ms.keys():
            ends_ms[number] = replica.clock_ms + REPORT_MS + TTL_MS
            responsible[number].add((member, cause))

        for second in range(1, seconds + 1):
            replica.step(replica.clock_ms + 1_000)
            digest = replica.registry.state_digest()
            replica.registry = snapshot.decode(frozen_bytes(replica.registry))
            assert replica.registry.state_digest() == digest
            ends_ms = {number: end_ms for number, end_ms in ends_ms.items() if end_ms > replica.clock_ms}
            assert {*replica.listed("s0"), *replica.listed("s1")} == {f"i{number}" for number in ends_ms}
            if ends_ms and replica.clock_ms >= deadline_ms:
                assert all(responsible[number].intersection(replica.registry.overloaded) for number in ends_ms)
            elif second * 1_000 >= REPORT_MS:
                assert replica.registry.overloaded == []


@given(st.ip_addresses().map(str))
@example("::ffff:10.0.0.1")
@example("fe80::1%eth0")
def test_the_server_and_the_state_agree_on_what_one_client_is(address):
    assert origin_of(address) == int.from_bytes(ResourceLimits().client_at((address, 1)))


def test_a_hold_of_format_8_outlasts_the_upgrade_on_members_with_and_without_a_restart():
    running, restarted = CheckedReplica(log_format=8), CheckedReplica(log_format=8)
    for each in running, restarted:
        each.address = "10.0.0.1"
        add(each, A, "lease")
        run(each, 2 * TTL_MS, overloaded=True)
        assert each.registry.find(A.key).origin is None
    restarted.registry = snapshot.decode(frozen_bytes(restarted.registry))
    for each in running, restarted:
        each.log_format = 9
        run(each, 3 * TTL_MS, overloaded=False)
        assert each.listed() == ["a"]
    assert running.registry.state_digest() == restarted.registry.state_digest()


def test_stored_reports_are_bounded_in_number_and_age(monkeypatch):
    monkeypatch.setattr(overload, "SUBJECTS_MAX", 3)
    replica = CheckedReplica()
    report(replica, "n2", Evidence("throttled", origins=(1, 2, 3, 4, 1)))
    assert [origin for (_, (_, origin)), _ in replica.registry.freeze().sections["overload"][2:]] == [3, 4, 1]
    replica.step(REPORT_MS + overload.RETENTION_MS)
    assert replica.registry.freeze().sections["overload"][2:] == []
