"""The grace of an entry delays the expiry of everything that a client renews."""

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec.structs import replace

from artemis import snapshot
from artemis.catalog.commands import Renew
from artemis.commands import decode_entry, encode_entry
from artemis.coordination.commands import Acquire, OpenSession, Release, Revoke
from artemis.errors import DataDamaged
from artemis.leases.overload import REPORT_MS, ReportOverload
from artemis.leases.part import SetProtection
from artemis.leases.protection import ProtectionSettings
from artemis.leases.table import deadline_after
from tests.support.checks import TTL, CheckedReplica
from tests.support.replica import frozen_bytes, instance, renew_keys

LEASED, CHECKED = instance(instance_id="lease"), instance(instance_id="check")
KINDS = ("lease", "check", "session")


class Clients(CheckedReplica):
    def __init__(self):
        super().__init__()
        self.register(LEASED, ttl_ms=TTL.ttl_ms)
        self.add(CHECKED, replace(TTL, initial="passing"))
        self.propose(OpenSession("session", TTL.ttl_ms))

    def renew(self, kind):
        if kind == "lease":
            self.propose(renew_keys(LEASED.key))
        elif kind == "check":
            self.report(CHECKED)
        else:
            self.propose(Renew((self.registry.sessions.by_id["session"].lease_id,)))

    def alive(self):
        return {*self.listed(), *self.registry.sessions.by_id}


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(0, 12_000), st.integers(0, 15_000), st.sets(st.sampled_from(KINDS))), max_size=8))
@example([(11_000, 5_000, set(KINDS)), (12_000, 1_801, set()), (0, 9_000, set()), (0, 1_800, set())])
def test_everything_expires_when_the_clock_minus_the_grace_reaches_its_deadline(steps):
    replica, restarted = Clients(), Clients()
    deadlines = dict.fromkeys(KINDS, deadline_after(0, TTL.ttl_ms))
    for elapsed_ms, grace_ms, renewed in steps:
        now_ms = replica.clock_ms + elapsed_ms
        deadlines = {kind: at_ms for kind, at_ms in deadlines.items() if now_ms - grace_ms < at_ms}
        restarted.registry = snapshot.decode(frozen_bytes(restarted.registry))
        for each in replica, restarted:
            each.grace_ms = grace_ms
            each.step(now_ms)
            assert each.alive() == set(deadlines)
            assert not each.registry.unfinished
            assert not each.registry.may_end_by(now_ms)
            assert all(each.registry.may_end_by(at_ms + grace_ms) for at_ms in deadlines.values())
            for kind in sorted(renewed & deadlines.keys()):
                each.renew(kind)
        deadlines |= dict.fromkeys(renewed & deadlines.keys(), deadline_after(now_ms, TTL.ttl_ms))
        assert restarted.registry == replica.registry


@pytest.mark.parametrize("cause", ["protection", "overload"])
def test_a_hold_begins_and_ends_one_grace_later(cause):
    replica = Clients()
    replica.grace_ms = 5_000
    replica.step(1)
    for kind in KINDS:
        replica.renew(kind)
    deadline_ms = deadline_after(1, TTL.ttl_ms)
    if cause == "protection":
        replica.propose(SetProtection(ProtectionSettings(leases_min=1, hold_ms=2_000)))
        until_ms = deadline_ms + 2_000
    else:
        replica.propose(ReportOverload("n2"))
        until_ms = 1 + REPORT_MS + TTL.ttl_ms
    for at_ms in deadline_ms, until_ms - 1:
        replica.step(at_ms + 5_000)
        assert replica.alive() == {"lease", "check"}
        assert not replica.registry.unfinished
    replica.step(until_ms + 5_000)
    assert not replica.alive()


@pytest.mark.parametrize("ending", [Release("cron", "session"), Revoke("cron")])
def test_a_waiter_within_its_grace_is_granted_the_lock(ending):
    replica = Clients()
    replica.grace_ms = 5_000
    replica.together(OpenSession("waiter", TTL.ttl_ms), Acquire("cron", "session"), Acquire("cron", "waiter"))
    replica.step(12_000)
    replica.propose(ending)
    assert list(replica.registry.locks.by_name["cron"].holders) == ["waiter"]
    assert not replica.registry.unfinished


def test_earlier_formats_have_no_grace():
    assert encode_entry(1, (), 8, 2, 3) == encode_entry(1, (), 8, 2)
    with pytest.raises(DataDamaged):
        decode_entry(b"\x08" + encode_entry(1, (), 9, 2, 3)[1:])
