"""The finding ``service-lost``: when it begins, how it is dismissed, and that batch jobs do not hide it."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from artemis import snapshot
from artemis.api.service.outages.lost_services import service_findings
from artemis.catalog import tombstones
from artemis.checks.commands import CheckedRegistration, RegisterChecked
from artemis.outages import losses
from artemis.outages.losses import DismissLosses
from tests.support.checks import TTL, CheckedReplica
from tests.support.replica import Replica, frozen_bytes, instance, unregister

KINDS = ["lease", "check"]


def lost(replica, now_ms=0):
    found = list(service_findings(replica.registry, now_ms))
    assert found == list(service_findings(snapshot.decode(frozen_bytes(replica.registry)), now_ms))
    return [each.service for each in found]


def expire(replica, service):
    replica.register(instance(service_id=service, instance_id="short"), ttl_ms=1000)
    replica.step(replica.clock_ms + 20_000)


def test_a_service_is_lost_only_if_its_last_instance_expired():
    replica = Replica()
    expire(replica, "orders")
    assert lost(replica) == ["orders"]
    replica.register(instance(service_id="orders"), ttl_ms=600_000)
    assert lost(replica) == []
    expire(replica, "orders")
    assert lost(replica) == []
    replica.propose(unregister(instance(service_id="orders")))
    assert lost(replica) == []


def test_a_service_is_lost_while_the_ttl_checks_of_all_its_instances_are_expired():
    replica, first, second = CheckedReplica(), instance(instance_id="a"), instance(instance_id="b")
    replica.add(first, replace(TTL, initial="passing"))
    replica.add(second, replace(TTL, initial="passing", ttl_ms=30_000))
    replica.step(20_000)
    assert (replica.listed(), lost(replica)) == (["b"], [])
    replica.step(40_000)
    assert (replica.listed(), lost(replica)) == ([], ["orders"])
    replica.report(first)
    assert lost(replica) == []
    replica.propose(unregister(first, second))
    assert lost(replica) == []
    assert not replica.registry.checks.census.expired


def start(replica, kind, *instances):
    if kind == "lease":
        replica.register(*instances, ttl_ms=TTL.ttl_ms)
    else:
        check = replace(TTL, initial="passing", remove_after_ms=60_000)
        replica.propose(RegisterChecked(tuple(CheckedRegistration(each, 0, (check,)) for each in instances)))


def wait(replica, ms=11_000):
    replica.step(replica.clock_ms + ms)
    while replica.registry.unfinished:
        replica.entry()


@pytest.mark.slow
@given(st.sampled_from(KINDS), st.lists(st.sampled_from(["start", "wait", "dismiss", "unregister"]), max_size=12))
def test_each_loss_is_reported_until_it_is_dismissed(kind, actions):
    replica, restarted = CheckedReplica(), CheckedReplica()
    is_running = is_lost = False
    for action in ["start", "wait", *actions]:
        restarted.registry = snapshot.decode(frozen_bytes(restarted.registry))
        for each in replica, restarted:
            if action == "start":
                start(each, kind, instance())
                each.report(instance())
            elif action == "wait":
                wait(each, 61_000)  # the second wait lets the check remove its instance
            else:
                each.propose(DismissLosses(("orders",)) if action == "dismiss" else unregister(instance()))
        is_lost = action == "wait" and (is_running or is_lost)
        is_running = action == "start" or (is_running and action == "dismiss")
        assert lost(replica) == (["orders"] if is_lost else [])
    assert restarted.registry == replica.registry


def test_unregistering_an_instance_that_died_earlier_dismisses_nothing():
    replica = Replica()
    replica.register(instance(), ttl_ms=25_000)
    expire(replica, "orders")
    wait(replica)
    replica.propose(unregister(instance(instance_id="short"), instance(instance_id="unknown")))
    assert lost(replica) == ["orders"]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("jobs", [60, 200])
def test_jobs_before_and_after_do_not_displace_an_established_service(monkeypatch, kind, jobs):
    monkeypatch.setattr(tombstones, "ROWS_MAX", 10)
    monkeypatch.setattr(losses, "ROWS_MAX", 150)
    replica = CheckedReplica()
    start(replica, kind, *(instance(f"early-{number}") for number in range(jobs)))
    wait(replica)
    start(replica, kind, instance(instance_id="old"))
    wait(replica, 5_000)
    start(replica, kind, instance(instance_id="new"))  # a rolling deployment of a version that dies at once
    replica.propose(unregister(instance(instance_id="old")))
    wait(replica)
    start(replica, kind, *(instance(f"late-{number}") for number in range(jobs)))
    wait(replica)
    assert lost(replica)[0] == "orders"
    more, *others = list(service_findings(replica.registry, 0))[100:]
    assert more.message.startswith("21 more services" if jobs == 60 else "35 more services")
    assert [each.code for each in others] == ([] if jobs == 60 else ["losses-dropped"])


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("log_format", [9, 10])
def test_a_loss_outlasts_the_upgrade_and_can_then_be_dismissed(kind, log_format):
    replica = CheckedReplica(log_format=8)
    start(replica, kind, instance("Orders"))
    wait(replica)
    restarted = CheckedReplica()
    restarted.registry = snapshot.decode(frozen_bytes(replica.registry))
    replica.log_format = restarted.log_format = log_format
    for each in replica, restarted:
        each.step(12_000)
    assert restarted.registry == replica.registry
    assert lost(replica) == ["orders"]
    replica.propose(DismissLosses(("orders",)))
    assert lost(replica) == []
