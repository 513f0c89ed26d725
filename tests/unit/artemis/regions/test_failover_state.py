"""Failover in the state machine. ``tests/property/test_regions_model.py`` checks the same promises at random."""

from __future__ import annotations

from itertools import pairwise

import pytest

from artemis import snapshot
from artemis.catalog.commands import Renew
from artemis.changes import OWN
from artemis.checks.commands import CheckedRegistration, RegisterChecked, ReportTtl, TtlResult
from artemis.checks.definitions import CheckDefinition
from artemis.leases.part import SetProtection
from artemis.leases.protection import ProtectionSettings
from artemis.model import ForeignRegistration
from artemis.regions import failover
from artemis.regions.commands import POLICY_REGIONS_MAX, DeleteImport, RemotePut, SetFailover
from artemis.traffic.model import Author, FailoverChange, Target
from tests.support.regions import ImportingReplica, bring_back, delete, pull_out, put
from tests.support.replica import frozen_bytes, instance, unregister

DAY_MS = 86_400_000
OWN_ONE, A, B = instance("orders", "own"), instance("orders", "a"), instance("orders", "b")


@pytest.fixture
def us() -> ImportingReplica:
    """``orders`` has one instance here, one in eu and one in ap."""
    replica = ImportingReplica()
    replica.link("eu", "ap")
    replica.register(OWN_ONE, ttl_ms=DAY_MS)
    replica.batch("eu", put(A))
    replica.batch("ap", put(B))
    return replica


def events(replica: ImportingReplica, since: int) -> list[tuple[str, str, str | None]]:
    return [(each.type, each.key.instance_id, each.because) for each in replica.registry.changes_since(since)]


def test_a_service_fails_over_in_the_entry_that_takes_its_last_instance_and_returns_after_30_s(us) -> None:
    us.policy("Orders", "eu", "ap")
    assert us.listed("orders") == ["own"]
    before = us.registry.revision
    us.propose(unregister(OWN_ONE))
    assert us.listed("orders") == ["a@eu"]
    assert us.registry.service("orders").records[0].instance == A.replace(instance_id="a@eu")
    us.register(OWN_ONE, ttl_ms=DAY_MS)
    us.wait(29_000, "eu", "ap")
    assert us.listed("orders") == ["a@eu", "own"]
    us.wait(1_000, "eu", "ap")
    assert events(us, before) == [
        ("delete", "own", "unregistered"),
        ("new", "a@eu", "failover"),
        ("new", "own", None),
        ("delete", "a@eu", "failback"),
    ]
    assert not us.registry.failover.in_use


@pytest.mark.parametrize(
    ("min_up", "listed"),
    [(1, ["own"]), (2, ["a@eu", "own"]), (3, ["a@eu", "b@ap", "own"]), (None, ["a@eu", "b@ap", "own"])],
)
def test_regions_are_added_in_order_until_enough_instances_are_up(us, min_up, listed) -> None:
    preview = us.registry.failover.needed_regions("orders", ("eu", "ap"), min_up)
    us.policy("orders", "eu", "ap", min_up=min_up)
    assert us.listed("orders") == listed
    assert us.registry.failover.regions_of("orders") == preview


def test_a_stale_region_gives_way_to_a_current_one_and_is_the_last_resort(us) -> None:
    us.policy("orders", "eu", "ap")
    us.propose(unregister(OWN_ONE))
    before = us.registry.revision
    us.wait(15_000, "ap")
    assert events(us, before) == [("new", "b@ap", "failover"), ("delete", "a@eu", "failback")]
    assert not us.registry.service("orders").held
    us.wait(15_000)
    view = us.registry.service("orders")
    assert (us.listed("orders"), view.held) == (["a@eu"], {view.records[0].lease_id})
    assert [each.held for each in us.registry.services()] == [view.held]
    us.batch("eu")
    assert not us.registry.service("orders").held


def test_a_failover_record_follows_its_import_and_only_the_import_can_be_pulled_out(us) -> None:
    us.policy("orders", "eu", min_up=None)
    native = ForeignRegistration("eureka", b"amazon")
    us.batch("eu", [RemotePut(A.replace(port=9), native), *put(B.replace(status="down"))])
    assert [(each.instance.port, each.foreign) for each in us.registry.service("orders").records][1:] == [(9, native)]
    for target in Target("instance", "lab", "orders", name="a@eu"), Target("zone", "lab", "orders", "zone1"):
        us.propose(pull_out(target))
    assert us.listed("orders") == ["a@eu"]
    source = Target("instance", "lab", "orders@eu", name="a@eu")
    us.propose(pull_out(source))
    assert us.listed("orders") == []
    us.propose(bring_back(source))
    assert us.listed("orders") == ["a@eu"]
    us.batch("eu", delete(A))
    assert us.listed("orders") == []


def test_failing_checks_cause_a_failover(us) -> None:
    us.policy("orders", "eu")
    check = CheckDefinition(type="ttl", ttl_ms=60_000, initial="passing")
    us.propose(RegisterChecked((CheckedRegistration(OWN_ONE, 0, (check,)),)))
    assert us.listed("orders") == ["own"]
    us.propose(ReportTtl((TtlResult(OWN_ONE.key, None, "failing"),)))
    assert us.listed("orders") == ["a@eu"]


def test_held_leases_are_not_up_although_holding_and_releasing_them_is_no_change(us) -> None:
    us.propose(SetProtection(ProtectionSettings(leases_min=1, share_percent=1)))
    us.policy("orders", "eu")
    renew = Renew(us.register(OWN_ONE, ttl_ms=5_000))
    us.wait(1_000, "eu")
    us.propose(renew)
    us.wait(7_000, "eu")
    assert us.listed("orders") == ["a@eu", "own"]
    for _ in range(32):
        us.propose(renew)
        us.wait(1_000, "eu")
    assert us.listed("orders") == ["own"]


def test_the_policy_of_all_services_covers_remote_ones_and_yields_to_a_specific_one(us) -> None:
    us.batch("eu", put(instance("stock", "s"), instance("stock@ap", "s")))
    us.policy("orders", "ap", min_up=None)
    us.policy("*", "eu", min_up=None)
    assert [us.listed(each) for each in ("orders", "stock", "stock@ap")] == [["b@ap", "own"], ["s@eu"], []]
    us.policy("orders")
    assert us.listed("orders") == ["a@eu", "own"]
    us.policy("*")
    assert [us.listed(each) for each in ("orders", "stock")] == [["own"], []]


def test_policies_are_in_the_operation_log_and_keep_their_imports(us) -> None:
    us.policy("orders", "eu", min_up=2)
    assert us.propose(DeleteImport("eu")).reason == "in-use"
    us.together(SetFailover("orders", (), 1, Author("bob")), DeleteImport("eu"))
    assert (us.listed("orders"), list(us.registry.imports.by_name)) == (["own"], ["ap"])
    assert [(row.subject, row.operation, row.by.operator_id) for row in us.registry.traffic.log.rows()] == [
        (FailoverChange("orders", ("eu",), 2), "set", "ann"),
        (FailoverChange("orders", (), 1), "unset", "bob"),
    ]


@pytest.mark.parametrize(
    ("service_id", "regions", "min_up", "reason"),
    [
        ("orders", ("mars",), 1, "unknown-region"),
        ("orders@EU", ("ap",), 1, "reserved"),
        ("orders", ("eu", "eu"), 1, "invalid"),
        ("orders", tuple(map(str, range(POLICY_REGIONS_MAX + 1))), 1, "invalid"),
        ("orders", ("eu",), 0, "invalid"),
        ("second", ("eu",), 1, "quota"),
    ],
)
def test_a_policy_is_refused(us, monkeypatch, service_id, regions, min_up, reason) -> None:
    monkeypatch.setattr(failover, "POLICIES_MAX", 1)
    us.policy("orders", "ap")
    assert us.propose(SetFailover(service_id, regions, min_up, Author())).reason == reason
    assert [policy.regions for policy in us.registry.failover.policies.values()] == [("ap",)]


@pytest.mark.slow
@pytest.mark.parametrize("services", [1, 700])
def test_a_large_failover_takes_several_entries_and_survives_a_snapshot(us, services) -> None:
    remote = [instance(f"s{number % services}", f"i{number}") for number in range(700)]
    for start in range(0, len(remote), 1_000):
        us.batch("eu", put(*remote[start : start + 1_000]))
    revisions = [us.registry.revision]
    us.policy("*", "eu")
    while us.registry.unfinished:
        revisions.append(us.registry.revision)
        us.registry = snapshot.decode(frozen_bytes(us.registry))
        us.entry()
    revisions.append(us.registry.revision)
    steps = [later - earlier for earlier, later in pairwise(revisions)]
    assert (sum(steps), max(steps)) == (700, failover.MIRRORED_MAX)
    assert (us.registry.instance_count, us.registry.changes_since(revisions[0], sources=OWN)) == (1, ())


def test_a_region_that_is_needed_again_waits_its_full_time_anew(us) -> None:
    us.policy("orders", "eu")
    for _ in range(2):
        us.propose(unregister(OWN_ONE))
        us.register(OWN_ONE, ttl_ms=DAY_MS)
        us.wait(20_000, "eu")
    assert us.listed("orders") == ["a@eu", "own"]
