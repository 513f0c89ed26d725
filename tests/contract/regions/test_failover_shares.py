"""A failover sends no requests where a weight or share is 0, in either region, while another instance can take them."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from artemis import formats, snapshot
from artemis.catalog.services import is_weightless
from artemis.regions.commands import MarkImported, RemoteMark
from tests.support.canary_views import a_records
from tests.support.examples import examples
from tests.support.linked_node import LinkedNode, at
from tests.support.linked_regions import World
from tests.support.replica import frozen_bytes

PREVIOUS_FORMAT = formats.WEIGHTED_FAILOVER - 1


@pytest.fixture
def world():
    with World() as world:
        yield world


def instance(region, name, group):
    ids = {"region_id": region, "service_id": "orders", "instance_id": name, "zone_id": "a", "group_id": group}
    return {**ids, "ip": "10.0.0.1", "port": 80, "url": "http://db/", "status": "up"}


def rule(**weights):
    groups = [{"group_id": name, "zone_id": "a", "weight": weight} for name, weight in weights.items()]
    return {"service_id": "orders", "rule": "canary", "groups": groups, "force": True, "by": "ann", "reason": "test"}


def called(region, service_id="orders"):
    found = region.get(f"/api/discovery/service?service_id={service_id}&rule=canary").json()
    return {each["instance_id"] for each in found.get("service", {}).get("instances", ())}


def assert_restores(registry):
    restored = snapshot.decode(frozen_bytes(registry))
    assert restored.state_digest() == registry.state_digest()
    for service_id in ("orders", "orders@eu"):
        for each in (registry, restored):
            if (view := each.whole_service(service_id)) is not None:
                assert view.weightless_count == sum(map(is_weightless, view))


def two_releases_in_eu(world, *, log_format=None):
    eu, us = world.region("eu"), world.region("us")
    if log_format is not None:
        us.cluster.log_format = us.node.registry.log_format = log_format
    eu.register(instance("eu", "old", "v1"), instance("eu", "new", "v2"))
    eu.post("/api/rules/set", rule(v1=100, v2=0))
    world.link(eu, us)
    us.failover("orders", "eu")
    world.run(2)
    return eu, us


def test_a_release_without_a_share_in_its_region_is_the_last_resort_of_a_failover(world):
    eu, us = two_releases_in_eu(world)
    assert called(us) == called(us, "orders@eu") == {"old@eu"}
    assert "of its region eu gives it a share of 0" in us.get("/api/why?service=orders").text
    assert_restores(us.node.registry)

    eu.post("/api/rules/set", rule(v1=99, v2=1))
    world.until(lambda: called(us) == {"old@eu", "new@eu"}, seconds=0.5)
    assert not any(record.instance.metadata for record in us.node.registry.service("orders"))
    eu.post("/api/rules/set", rule(v1=0, v2=100))
    world.until(lambda: called(us) == {"new@eu"}, seconds=3)
    eu.unregister(instance("eu", "new", "v2"))
    world.until(lambda: called(us) == called(us, "orders@eu") == {"old@eu"}, seconds=3)
    us.register(instance("us", "own", "v7"))
    assert called(us) == {"own"}
    eu.post("/api/rules/delete", {"service_id": "orders", "rule": "canary", "by": "ann", "reason": "test"})
    world.until(lambda: called(us) == {"own", "old@eu"}, seconds=3)


def test_an_importer_stores_the_mark_once_its_upgrade_is_finalized(world):
    _, us = two_releases_in_eu(world, log_format=PREVIOUS_FORMAT)
    assert (called(us), us.link("eu")["state"]) == ({"old@eu", "new@eu"}, "current")
    us.cluster.log_format = formats.WEIGHTED_FAILOVER
    world.until(lambda: called(us) == {"old@eu"}, seconds=5)


def mark(linked, remote, value):
    step = linked.node.registry.imports.by_name[remote.region_id].step
    linked.commit(MarkImported(remote.region_id, step, (RemoteMark(remote.key, value),)))


def set_rule(linked, **weights):
    body = rule(**weights)
    for group in body["groups"]:
        group["zone_id"] = "z1"
    response = linked.api.post("/api/rules/set", body)
    assert response.is_success, response.text
    linked.wait(0)


def in_use(linked):
    return linked.node.registry.failover.regions_of("orders")


def test_only_the_mark_of_a_share_needs_the_new_format():
    key = at("eu", "orders").key
    assert MarkImported("eu", 1, (RemoteMark(key, "held"),)).required_format() < formats.WEIGHTED_FAILOVER
    assert MarkImported("eu", 1, (RemoteMark(key, "held no-share"),)).required_format() == formats.WEIGHTED_FAILOVER


def test_the_mark_outlasts_a_registration_in_the_same_group():
    linked, remote = LinkedNode("eu"), at("eu", "orders", group_id="v2")
    linked.add(remote)
    mark(linked, remote, "held no-share")
    assert linked.node.registry.service("orders@eu").held
    for changed, count in ((remote.replace(port=81), 1), (remote.replace(group_id="v3"), 0)):
        linked.add(changed)
        assert linked.node.registry.service("orders@eu").weightless_count == count
        assert_restores(linked.node.registry)


@pytest.mark.parametrize("metadata", [None, {"weight": "7", "tags": "a"}, {"weight": "0"}, {"weight": ""}])
def test_a_copy_gets_its_own_weight_back(metadata):
    linked, remote = LinkedNode("eu"), at("eu", "orders")
    linked.policy("orders", "eu")
    linked.add(remote.replace(metadata={"weight": "3"}))
    mark(linked, remote, "no-share")
    linked.add(remote.replace(metadata=metadata))
    marked = {**(metadata or {}), "weight": "0"}
    for value, expected in (("no-share", marked), ("warning no-share", marked), ("warning", metadata)):
        mark(linked, remote, value)
        for service_id in ("orders", "orders@eu"):
            assert [each.instance.metadata for each in linked.node.registry.service(service_id)] == [expected]


def test_a_change_of_the_rule_alone_begins_and_ends_a_failover():
    linked = LinkedNode("eu")
    linked.add(at("lab", "orders", group_id="v2"), at("eu", "orders", group_id="v1"))
    linked.policy("orders", "eu")
    assert in_use(linked) == []
    set_rule(linked, v1=100, v2=0)
    assert in_use(linked) == ["eu"]
    set_rule(linked, v1=99, v2=1)
    linked.wait(31_000, "eu")
    assert in_use(linked) == []


MEMBERS = st.lists(st.tuples(st.sampled_from(["v1", "v2"]), st.sampled_from("01"), st.booleans()), max_size=3)


@settings(max_examples=examples(40), deadline=None)
@given(MEMBERS, MEMBERS, st.booleans(), st.integers(1, 2))
def test_only_instances_with_a_weight_count_towards_the_minimum(own, imported, has_rule, min_up):
    linked = LinkedNode("eu", "ap")
    linked.add(at("ap", "orders", group_id="v1"))
    if has_rule:
        linked.add(at("lab", "orders", group_id="v1"))
        set_rule(linked, v1=100, v2=0)
        linked.remove(at("lab", "orders"))
    counts = {"lab": 0, "eu": 0}
    for region, members in (("lab", own), ("eu", imported)):
        for number, (group, weight, is_marked) in enumerate(members):
            linked.add(added := at(region, "orders", number, group_id=group, metadata={"weight": weight}))
            if region == "eu" and is_marked:
                mark(linked, added, "no-share")
            elif weight == "1" and (group == "v1" or not has_rule):
                counts[region] += 1
    linked.policy("orders", "eu", "ap", min_up=min_up)
    expected = ["eu"] if imported and counts["lab"] < min_up else []
    assert in_use(linked) == expected + (["ap"] if sum(counts.values()) < min_up else [])
    assert_restores(linked.node.registry)


def test_the_new_format_revises_decisions_and_removes_the_tag_of_another_primary():
    linked = LinkedNode("eu", log_format=PREVIOUS_FORMAT)
    linked.add(at("lab", "orders", metadata={"weight": "0"}), at("eu", "orders"))
    linked.add(*(at(region, "db", metadata={"tags": "primary,pg"}) for region in ("lab", "eu")))
    linked.policy("orders", "eu")
    linked.policy("db", "eu", min_up=2)

    def tagged(tag, service="db"):
        rows = linked.api.get(f"/v1/health/service/{service}{'&' if '?' in service else '?'}tag={tag}").json()
        return {row["Service"]["Address"] for row in rows}

    assert (in_use(linked), tagged("primary")) == ([], {"10.1.0.1", "10.2.0.1"})
    linked.cluster.log_format = formats.WEIGHTED_FAILOVER
    linked.wait(1_000, "eu")
    assert (in_use(linked), tagged("primary")) == (["eu"], {"10.1.0.1"})
    assert tagged("pg") == {"10.1.0.1", "10.2.0.1"}
    assert tagged("primary", "db?dc=eu") == {"10.2.0.1"}
    assert_restores(linked.node.registry)


@pytest.mark.parametrize("min_up", [1, 2])
def test_a_canary_is_changed_and_rolled_back_while_only_another_region_has_the_stable_release(min_up):
    linked = LinkedNode("eu")
    stable = at("lab", "orders", 1, group_id="v1")
    linked.add(stable, at("lab", "orders", 2, group_id="v2"), at("eu", "orders", 3, group_id="v1"))

    def change(path, **fields):
        body = {"service_id": "orders", "rule": "canary", "by": "ann", "reason": "a test", **fields}
        return linked.api.post(f"/api/rules/{path}", body).json()["summary"]

    change("set", canary={"group_id": "v2", "percent": 10})
    linked.policy("orders", "eu", min_up=min_up)
    linked.remove(stable)
    if min_up == 2:  # it has failed over, so v1 has an instance and keeps its part
        linked.add(at("lab", "orders", 4, group_id="v3"))
        assert change("set", canary={"group_id": "v2", "percent": 20}) == "v1 90% -> 80%, v2 10% -> 20%"
    change("rollback", group_id="v2")
    linked.wait(0)
    assert a_records(linked) == {"10.2.0.3"}
