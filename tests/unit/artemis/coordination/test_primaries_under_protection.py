"""The primary that the cluster chooses, while protection holds instances that have stopped responding."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from artemis import snapshot
from artemis.coordination.commands import MovePrimary, SetElection
from artemis.leases.overload import ReportOverload
from artemis.leases.part import SetProtection
from artemis.leases.protection import ProtectionSettings
from artemis.outcomes import Refused
from tests.support.checks import TTL, CheckedReplica
from tests.support.replica import frozen_bytes, instance, renew_keys

FLEET = [instance(service_id, f"i{number}") for service_id in ("proxy", "web") for number in range(6)]
KINDS = ["lease", "check"]


class Fleet(CheckedReplica):
    def __init__(self, kind, **arguments):
        super().__init__(**arguments)
        self.kind = kind
        self.propose(SetProtection(ProtectionSettings(leases_min=2)))
        for who in FLEET:
            if kind == "lease":
                self.register(who, ttl_ms=TTL.ttl_ms)
            else:
                self.add(who, replace(TTL, initial="passing"))
        self.together(SetElection("proxy", True), SetElection("web", True))
        self.run(1, FLEET)

    def run(self, seconds, living, *, is_overloaded=False):
        for _ in range(seconds):
            self.step(self.clock_ms + 1_000)
            if is_overloaded:
                self.propose(ReportOverload("n2"))
            for who in living:
                if self.kind == "lease":
                    self.propose(renew_keys(who.key))
                else:
                    self.report(who)

    def primary(self, service_id="proxy"):
        """The id of the instance that lookups show with the tag, and whether they mark it as held."""
        view = self.registry.service(service_id)
        (record,) = [each for each in view.records if "primary_token" in (each.instance.metadata or {})]
        return record.instance_id, record.lease_id in view.held


@pytest.mark.parametrize("is_overloaded", [False, True], ids=["protection", "overload"])
@pytest.mark.parametrize("kind", KINDS)
def test_a_living_instance_replaces_a_held_primary_after_one_ttl(kind, is_overloaded):
    fleet = Fleet(kind)
    fleet.run(1, FLEET[:1])  # the primary is the last to expire, so that protection has begun by then
    fleet.run(9, FLEET[4:], is_overloaded=is_overloaded)
    assert fleet.primary() == ("i0", False)
    fleet.run(2, FLEET[4:], is_overloaded=is_overloaded)
    assert "i0" in fleet.listed("proxy")
    assert fleet.primary() == ("i4", False)
    assert isinstance(fleet.propose(MovePrimary("proxy", "i0")), Refused)
    fleet.run(1, FLEET)
    assert fleet.primary() == ("i4", False)


@pytest.mark.parametrize("kind", KINDS)
def test_a_held_primary_stays_until_an_instance_returns(kind):
    fleet = Fleet(kind)
    fleet.run(20, FLEET[6:], is_overloaded=True)
    assert fleet.primary()[1]
    fleet.run(1, [FLEET[3], *FLEET[6:]], is_overloaded=True)
    assert fleet.primary() == ("i3", False)


def test_format_7_keeps_a_held_primary_until_the_upgrade_is_complete():
    fleet = Fleet("lease", log_format=7)
    fleet.run(12, FLEET[4:])
    assert fleet.primary() == ("i0", True)
    fleet.log_format = 8
    fleet.entry()
    assert fleet.primary() == ("i4", False)


@pytest.mark.slow
@given(
    kind=st.sampled_from(KINDS),
    periods=st.lists(st.tuples(st.sets(st.integers(0, 11), max_size=5), st.integers(1, 12)), max_size=4),
)
def test_a_primary_is_held_only_if_all_are_and_a_restart_changes_nothing(kind, periods):
    fleet = Fleet(kind)
    restarted = Fleet(kind)
    for living, seconds in periods:
        restarted.registry = snapshot.decode(frozen_bytes(restarted.registry))
        for each in fleet, restarted:
            each.run(seconds, [FLEET[number] for number in sorted(living)], is_overloaded=True)
        assert restarted.registry.state_digest() == fleet.registry.state_digest()
        for service_id in "proxy", "web":
            view = fleet.registry.service(service_id)
            assert fleet.primary(service_id)[1] == (len(view.held) == len(view.records))
