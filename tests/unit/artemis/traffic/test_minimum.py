"""Which instances the condition of ``ManageWithMinimum`` counts."""

import pytest

from artemis import snapshot
from artemis.catalog.part import Catalog
from artemis.catalog.worker_ids import worker_instance
from artemis.coordination.commands import Acquire, MovePrimary, OpenSession, Release
from artemis.coordination.model import primary_lock
from artemis.deduplication import RequestId
from artemis.model import ForeignRegistration
from artemis.outcomes import Managed, Shortfall
from artemis.regions.imports import STALE_AFTER_MS
from artemis.traffic import minimum, sweep
from artemis.traffic.edits import Manage, ManageWithMinimum, PutLogical
from artemis.traffic.model import Author, Target
from tests.support.checks import PASSING_TCP, TCP, CheckedReplica
from tests.support.regions import ImportingReplica, bring_back, pull_out, put
from tests.support.replica import Replica, frozen_bytes, instance, register, renew_keys

A, B = instance(instance_id="a", ip="10.0.0.1"), instance(instance_id="b", ip="10.0.0.2")
HOUR_MS = 3_600_000


def target_of(each):
    return Target("instance", each.region_id, each.service_id, name=each.instance_id)


def conditional(target, count=1):
    return ManageWithMinimum(pull_out(target), target, count)


def short_services(replica, target, count=1):
    """Propose a pull-out, and return the services for which it is refused. A refusal must change nothing."""
    before = replica.registry.traffic.checksum
    outcome = replica.propose(conditional(target, count))
    assert isinstance(outcome, Managed) == (replica.registry.traffic.checksum != before)
    return {} if isinstance(outcome, Managed) else outcome.remaining


UNAVAILABLE = {
    "down": lambda replica: replica.add(B.replace(status="down")),
    "standby": lambda replica: replica.add(B.replace(status="starting")),
    "starting check": lambda replica: replica.add(B, TCP),
    "failing check": lambda replica: (replica.add(B, PASSING_TCP), replica.fail(B)),
    "drained by its owner": lambda replica: replica.add(B, foreign=ForeignRegistration("eureka", b"", drained=True)),
    "machine pulled out": lambda replica: replica.together(register(B), pull_out(Target("server", "lab", name=B.ip))),
    "node verdict not swept yet": lambda replica: (
        replica.add(B),
        replica.registry.part(Catalog).alarms.update({B.ip: (((), "failing"),)}),
    ),
}


@pytest.mark.parametrize("state", UNAVAILABLE)
def test_an_instance_without_traffic_is_neither_kept_nor_lost(state):
    replica = CheckedReplica()
    replica.add(A)
    UNAVAILABLE[state](replica)
    assert short_services(replica, target_of(A)) == {"orders": 0}
    assert short_services(replica, target_of(B), 5) == {}


@pytest.mark.parametrize("cause", ["lease", "check"])
def test_a_held_instance_is_lost_but_not_kept(cause):
    replica = CheckedReplica()
    replica.add(A)
    silent = [instance(instance_id=f"silent-{number}") for number in range(60)]
    if cause == "lease":
        replica.propose(register(*silent))
        replica.clock_ms += 10_000
        replica.propose(renew_keys(*[each.key for each in silent]))
        replica.clock_ms += 21_000
        replica.entry()
    else:
        for each in silent:
            replica.add(each, PASSING_TCP)
        for each in silent:
            replica.fail(each, "timeout")
    view = replica.registry.whole_service("orders")
    held = [record.instance for record in view if record.lease_id in view.held]
    assert len(held) > 2
    assert short_services(replica, target_of(A)) == {"orders": 0}
    assert short_services(replica, target_of(held[0]), 2) == {"orders": 1}
    assert short_services(replica, target_of(held[0]), 1) == {}


def test_the_pull_outs_of_one_entry_see_each_other():
    replica = CheckedReplica()
    replica.propose(register(A, B))
    outcomes = replica.together(conditional(target_of(A)), conditional(target_of(B)))
    assert list(map(type, outcomes)) == [Managed, Shortfall]
    assert replica.listed() == ["b"]


def test_instances_count_neither_while_a_sweep_hides_them_nor_before_it_shows_them(monkeypatch):
    monkeypatch.setattr(sweep, "SEARCHED_MAX", 2)
    replica = ImportingReplica()
    replica.propose(register(A, *[instance(instance_id=f"i{number}", zone_id="big") for number in range(20)]))
    big = Target("zone", "lab", "", "big")
    replica.propose(pull_out(big))
    replica.registry = snapshot.decode(frozen_bytes(replica.registry))
    assert len(replica.listed("orders")) > 10
    assert short_services(replica, target_of(A)) == {"orders": 0}
    replica.finish()
    replica.propose(bring_back(big))
    assert short_services(replica, target_of(A), 10)
    replica.finish()
    assert short_services(replica, target_of(A), 10) == {}


def test_no_candidate_can_leave_between_two_primaries():
    replica = CheckedReplica()
    lock = primary_lock("orders")
    for each in (A, B):
        replica.propose(register(each.replace(status="starting")))
        replica.propose(OpenSession(each.instance_id, HOUR_MS))
        replica.propose(Acquire(lock, each.instance_id, instance=each.key, standby=True))
    replica.propose(register(A))
    assert replica.registry.primaries.elections["orders"].primary == A.key
    assert short_services(replica, target_of(A)) == {"orders": 0}

    replica.propose(MovePrimary("orders"))
    assert short_services(replica, target_of(A)) == {"orders": 0}
    replica.propose(register(A.replace(status="starting")))
    for step in (Release(lock, "a"), register(B)):
        assert short_services(replica, target_of(A)) == short_services(replica, target_of(B)) == {"orders": 0}
        replica.propose(step)
    assert short_services(replica, target_of(B)) == {"orders": 0}
    assert short_services(replica, target_of(A), 2) == {}


def test_a_configured_id_covers_all_its_workers():
    replica = CheckedReplica()
    replica.propose(register(worker_instance(A, 1), worker_instance(A, 2)))
    assert short_services(replica, target_of(A)) == {"orders": 0}
    assert short_services(replica, target_of(worker_instance(A, 1))) == {}


def test_failover_copies_do_not_count_but_an_import_counts_its_current_instances():
    replica = ImportingReplica()
    replica.propose(register(A, ttl_ms=HOUR_MS))
    replica.link("eu")
    replica.batch("eu", put(*[instance(instance_id=name, region_id="eu") for name in "xyz"]))
    replica.policy("orders", "eu", min_up=2)
    replica.finish()
    assert len(replica.listed("orders")) == 4
    assert short_services(replica, target_of(A)) == {"orders": 0}

    x, y = (Target("instance", "eu", "orders@eu", name=f"{name}@eu") for name in "xy")
    assert short_services(replica, x, 3) == {"orders@eu": 2}
    assert short_services(replica, x, 2) == {}
    replica.wait(STALE_AFTER_MS + 1_000)
    assert short_services(replica, y) == {"orders@eu": 0}


def test_logical_instances_count_only_in_a_service_without_others():
    replica = CheckedReplica()
    replica.propose(Manage((PutLogical(A, None), PutLogical(B, None)), Author()))
    assert short_services(replica, Target("server", "lab", name=A.ip), 2) == {"orders": 1}
    assert short_services(replica, Target("zone", "lab", "", "zone1")) == {"orders": 0}
    assert short_services(replica, target_of(A)) == {}
    replica.add(registered := instance())
    assert short_services(replica, target_of(registered)) == {"orders": 0}


def test_a_refused_request_can_be_repeated_and_an_applied_one_is_not_executed_again():
    replica = CheckedReplica()
    replica.add(A)

    def attempt():
        return replica.propose(conditional(target_of(A)), request=RequestId("patch", b"12345678"))

    assert isinstance(attempt(), Shortfall)
    replica.add(B)
    assert isinstance(applied := attempt(), Managed)
    replica.propose(bring_back(target_of(A)))
    assert attempt() == applied
    assert replica.listed() == ["a", "b"]


def test_the_work_and_the_outcome_are_bounded(monkeypatch):
    replica = CheckedReplica()
    replica.propose(register(*[instance(f"service-{number}") for number in range(150)]))
    zone = Target("zone", "lab", "", "zone1")
    outcome = replica.propose(conditional(zone))
    assert (len(outcome.remaining), outcome.service_count) == (100, 150)

    monkeypatch.setattr(minimum, "WORK_MAX", 10)
    assert replica.propose(conditional(zone)).reason == "too-large"
    replica.propose(register(A, *[instance(instance_id=f"i{number}") for number in range(50)]))
    assert short_services(replica, target_of(A), 3) == {}, "the count ends at the minimum"


@pytest.mark.parametrize("other", [{"ip": "10.0.0.2"}, {"ip": "10.0.0.3", "metadata": {"weight": "0"}}])
@pytest.mark.parametrize(("log_format", "short"), [(12, {}), (13, {"orders": 1})])
def test_addresses_and_weights_count_since_format_13(other, log_format, short):
    replica = Replica(log_format=log_format)
    replica.propose(register(A, B.replace(port=80), instance(instance_id="c", port=80, **other)))
    assert short_services(replica, target_of(A), 2) == short
