"""Two linked regions, through their HTTP APIs: the promises of a link, and who polls."""

from __future__ import annotations

import asyncio
import itertools
from random import Random

import pytest

from artemis.api.common.foreign.eureka import AMAZON_CLASS, DEFAULT_CLASS
from artemis.api.jobs.imports import follower
from artemis.catalog.commands import Quota, SetQuota
from artemis.changes import IMPORTED
from artemis.part import StateLimits
from artemis.regions.commands import ImportBatch
from tests.support.http import snake_instance
from tests.support.linked_regions import World

DB1, DB2, DB3 = (snake_instance("orders", f"db-{number}") for number in (1, 2, 3))
STOCK = snake_instance("stock", "s-1")


@pytest.fixture
def world():
    with World() as made:
        yield made


def imported_changes(region, since=0):
    changes = region.node.registry.changes_since(since, sources=IMPORTED)
    return [(change.type, change.instance.instance_id) for change in changes]


def many(count, prefix="i", service_id="orders", **fields):
    return [snake_instance(service_id, f"{prefix}{number}", **fields) for number in range(count)]


def test_an_import_is_listed_only_under_its_qualified_name(world):
    eu, us = world.region("eu"), world.region("us")
    eu.register(DB1 | {"metadata": {"ü": "\x01\n"}, "group_id": "g"}, STOCK)
    world.link(eu, us, "ORD")
    original = eu.get("/api/discovery/service?service_id=orders").json()["service"]["instances"]
    copy = us.get("/api/discovery/service?service_id=orders@eu").json()["service"]["instances"]
    assert copy == [original[0] | {"service_id": "orders@eu", "instance_id": "db-1@eu"}]
    assert us.ids("stock@eu") == us.ids("orders") == []
    for path in ("/api/discovery/services", "/api/watch?since=0&wait=0", "/api/discovery/prometheus", "/eureka/apps"):
        assert "db-1" not in us.get(path).text, path


def test_the_copy_follows_what_lookups_list(world):
    eu, us = world.region("eu"), world.region("us")
    world.link(eu, us)
    order = {
        "instance": {"region_id": "local", "service_id": "orders", "instance_id": "db-1"},
        "by": "a",
        "reason": "r",
    }
    eu.register(DB1, DB2 | {"lease_ttl_ms": 2_000})
    eu.post("/api/pull-out", order)
    eu.register(DB1 | {"port": 1})
    world.run(1)
    assert us.ids("orders@eu") == ["db-2@eu"]
    eu.post("/api/bring-back", order)
    world.run(3)
    assert [record.instance.port for record in us.node.registry.service("orders@eu").records] == [1]


@pytest.mark.sample(1)
@pytest.mark.parametrize(("round_trip_s", "worst_s"), [(0.0, 0.05), (0.08, 0.12)])
def test_a_change_is_listed_within_two_round_trips_and_100_ms(world, round_trip_s, worst_s):
    """In fact within one and a half round trips, or the interval between two batches."""
    world.round_trip_s = round_trip_s
    eu, us, rng = world.region("eu"), world.region("us"), Random(1)
    world.link(eu, us)
    for number in range(20):
        world.run(rng.choice((0, 0.01, 0.05, 1.95, 2.0, 2.05)))
        eu.register(DB1 | {"instance_id": f"i{number}"})
        world.until(lambda: len(us.ids("orders@eu")) > number, seconds=worst_s + 0.005, step_s=0.01)  # noqa: B023


@pytest.mark.slow
def test_an_idle_link_costs_one_request_and_one_entry_in_two_seconds(world):
    eu, us = world.region("eu"), world.region("us", "n1", "n2", "n3")
    world.link(eu, us, "stock")
    world.run(1)
    requests, revision = len(world.requests), us.node.registry.revision
    for number in range(20):
        eu.register(DB1 | {"port": number})  # not exported
        world.run(1)
    assert len(world.requests) - requests == 10
    assert us.node.registry.revision == revision
    assert [bool(node.proposed) for node in us.cluster.nodes.values()] == [True, False, False]


def test_each_change_is_applied_once_and_in_order_while_members_and_responses_are_lost(world):
    eu, us, rng = world.region("eu", "n1", "n2"), world.region("us", "n1", "n2", "n3"), Random(2)
    world.link(eu, us)
    expected, pollers = [], set()
    for number in range(40):
        instance = DB1 | {"instance_id": f"i{number}"}
        eu.register(instance)
        eu.unregister(instance)
        expected += [("new", f"i{number}@eu"), ("delete", f"i{number}@eu")]
        poller = us.link("eu")["polled_by"]
        pollers.add(poller)
        us.cluster[poller].loses_answers = rng.randrange(2)
        eu.cluster["n2"].follows = rng.random() < 0.5
        if number % 10 == 0:
            us.cut_off_nodes = {poller}
        world.run(rng.choice((0.01, 0.5, 3)))
    world.until(lambda: len(imported_changes(us)) >= len(expected))
    assert imported_changes(us) == expected
    assert len(pollers) > 1


@pytest.mark.slow
def test_another_member_takes_over_within_ten_seconds_and_the_first_one_stops(world):
    eu, us = world.region("eu"), world.region("us", "n1", "n2", "n3")
    world.link(eu, us)
    us.cut_off_nodes = {"n1", "n2"}
    world.run(2)  # the request that was waiting
    eu.register(DB1)
    assert world.until(lambda: us.ids("orders@eu")) < 10
    assert (us.link("eu")["polled_by"], us.link("eu")["state"]) == ("n3", "current")
    us.cut_off_nodes = set()
    world.run(10)
    requests = len(world.requests)
    world.run(10)
    assert (len(world.requests) - requests, us.link("eu")["polled_by"], us.link("eu")["errors"]) == (5, "n3", [])


@pytest.mark.slow
def test_a_cut_removes_nothing_and_delays_no_request(world):
    eu, us = world.region("eu"), world.region("us")
    eu.register(DB1)
    world.link(eu, us)
    eu.reachable = False
    eu.unregister(DB1)
    assert 13 < world.until(lambda: us.link("eu")["state"] == "stale") < 16
    world.run(100)
    started, link = world.loop.time(), us.link("eu")
    us.register(STOCK)
    (instance,) = us.get("/api/discovery/service?service_id=orders@eu").json()["service"]["instances"]
    assert us.get("/readyz").status_code == 200
    assert world.loop.time() == started
    assert instance["instance_id"] == "db-1@eu"
    assert us.node.registry.service("orders@eu").held
    assert (link["age_ms"] > 113_000, link["errors"][0]["reason"]) == (True, "timeout")
    eu.reachable = True
    assert world.until(lambda: us.link("eu")["state"] == "current") < 8
    assert (us.ids("orders@eu"), us.link("eu")["errors"]) == ([], [])


@pytest.mark.slow
def test_a_refused_token_removes_nothing_and_a_new_invitation_resumes_the_link(world):
    eu, us = world.region("eu"), world.region("us")
    eu.register(DB1)
    world.link(eu, us, instances_max=7)
    eu.post("/api/regions/unexport", {"name": "us"})
    eu.register(DB2)  # while a request with the token is waiting
    world.until(lambda: us.link("eu")["state"] == "stale")
    assert (us.ids("orders@eu"), us.link("eu")["errors"][0]["reason"]) == (["db-1@eu"], "token")
    world.link(eu, us)
    assert imported_changes(us) == [("new", "db-1@eu"), ("new", "db-2@eu")]
    assert us.link("eu")["instances_max"] == 7


@pytest.mark.slow
def test_the_age_covers_every_acknowledged_write_also_when_the_exporter_lags(world):
    world.round_trip_s = 0.2
    eu, us, rng = world.region("eu", "n1", "n2", skew_ms=3_600_000), world.region("us"), Random(3)
    world.link(eu, us, urls=["https://n2.eu.test:8080"], pinned=True)
    lagging, acknowledged, caught_up_ms, ages = eu.cluster["n2"], [], world.now_ms(), []
    lagging.follows = False
    for number in range(200):
        eu.register(DB1 | {"port": number})
        acknowledged.append((world.now_ms(), eu.node.registry.revision))
        if rng.random() < 0.05:
            caught_up_ms = world.now_ms()
            lagging.catch_up()
        lagging.apply_lag_ms = world.now_ms() + 100 - caught_up_ms
        world.run(0.1)
        link = us.link("eu")
        ages.append(link["age_ms"])
        assert all(rev <= link["revision"] for at_ms, rev in acknowledged if at_ms < world.now_ms() - link["age_ms"])
    assert min(ages) < 1_500 < 2_500 < max(ages)


@pytest.mark.sample(1)
@pytest.mark.parametrize("reason", ["compacted", "scope", "history"])
def test_a_resync_changes_only_what_differs(world, reason):
    eu, us = world.region("eu", limits=StateLimits(changes_max=3)), world.region("us")
    gone = snake_instance("other", "o-1")
    eu.register(DB1, DB2, gone)
    world.link(eu, us, "o")
    eu.reachable, revision = False, us.node.registry.revision
    world.run(2.5)
    eu.unregister(DB2, gone)
    eu.register(DB3)
    if reason == "compacted":
        eu.register(STOCK)
    elif reason == "scope":
        eu.post("/api/regions/export", {"name": "us", "services": ["orders"], "update": True})
    else:
        eu.cluster.cluster_id = "ab"
    eu.reachable = True
    waited_s = world.until(lambda: us.ids("orders@eu") == ["db-1@eu", "db-3@eu"], seconds=45, step_s=0.5)
    assert (waited_s > 30) == (reason == "history")
    assert imported_changes(us, revision) == [("delete", "o-1@eu"), ("new", "db-3@eu"), ("delete", "db-2@eu")]
    assert us.jobs["n1"].followers["eu"].resyncs == {"first": 1, reason: 1}
    eu.unregister(DB1)
    world.until(lambda: us.ids("orders@eu") == ["db-3@eu"] and us.link("eu")["state"] == "current")


@pytest.mark.slow
def test_a_first_copy_is_throttled_and_survives_the_loss_of_its_member(world):
    eu, us = world.region("eu"), world.region("us", "n1", "n2")
    eu.register(*many(1_500))
    us.post("/api/regions/import", world.invitation(eu, us))
    world.run(0.12)
    assert (us.link("eu")["state"], us.link("eu")["instances"]) == ("syncing", 750)
    assert "age_ms" not in us.link("eu")
    us.tasks["n1"].cancel()
    world.until(lambda: us.link("eu")["state"] == "current")
    assert imported_changes(us) == [("new", f"i{number}@eu") for number in range(1_500)]
    assert sum(len(each.changes) for each in us.cluster["n2"].proposed) == 750


@pytest.mark.slow
def test_a_large_entry_comes_in_bounded_pages(world):
    eu, us = world.region("eu"), world.region("us")
    world.link(eu, us)
    eu.register(*many(1_100))
    eu.register(*many(10, "big", metadata={"escaped": "\x01" * 60_000})[:5])
    eu.register(*many(10, "big", metadata={"escaped": "\x01" * 60_000})[5:])
    world.until(lambda: len(us.ids("orders@eu")) == 1_110)
    batches = [each for each in us.node.proposed if isinstance(each, ImportBatch) and each.changes]
    assert len(batches[0].changes) == 1_000
    assert [each.confirmed is not None for each in batches] == [False] * (len(batches) - 1) + [True]
    assert not us.jobs["n1"].followers["eu"].errors


@pytest.mark.slow
def test_an_instance_above_the_importers_quota_counts_as_deleted(world):
    eu, us = world.region("eu"), world.region("us")
    world.loop.run_until_complete(eu.node.propose(SetQuota(Quota(instance_bytes=1 << 20)), timeout_ms=1_000))
    large, huge = ({"metadata": {"pad": "x" * size}} for size in (70_000, 300_000))
    eu.register(DB1, DB2, DB3 | large, STOCK | huge)
    world.link(eu, us)
    assert (us.ids("orders@eu"), us.ids("stock@eu")) == (["db-1@eu", "db-2@eu"], [])
    eu.register(DB1 | large, DB2 | huge, DB3)
    world.until(lambda: us.ids("orders@eu") == ["db-3@eu"])
    assert us.jobs["n1"].followers["eu"].skipped == 4


@pytest.mark.slow
def test_an_import_above_its_bound_keeps_its_copy_and_recovers(world):
    eu, us = world.region("eu"), world.region("us")
    old, new = many(300, "old"), many(300, "new")
    eu.register(*old)
    world.link(eu, us, instances_max=300)
    eu.register(*new)
    world.until(lambda: us.link("eu")["state"] == "stale", step_s=1)
    requests = len(world.requests)
    world.run(120)
    assert (us.link("eu")["errors"][0]["reason"], len(world.requests) - requests) == ("quota", 2)
    assert us.ids("orders@eu") == sorted(f"old{number}@eu" for number in range(300))
    eu.unregister(*old)
    world.until(lambda: us.link("eu")["state"] == "current", seconds=65, step_s=1)
    assert us.ids("orders@eu") == sorted(f"new{number}@eu" for number in range(300))


def test_imports_and_failover_records_are_never_exported(world):
    eu, us, ap = world.region("eu"), world.region("us"), world.region("ap")
    eu.register(DB1)
    world.link(eu, us)
    world.link(us, eu)
    us.failover("orders", "eu", always=True)
    us.register(DB2)
    world.link(us, ap)  # a whole export
    eu.register(DB3)  # and changes
    world.run(3)
    assert us.ids("orders") == ["db-1@eu", "db-2", "db-3@eu"]
    assert ap.ids("orders@us") == eu.ids("orders@us") == ["db-2@us"]
    assert ap.link("us")["instances"] == eu.link("us")["instances"] == 1


def test_eureka_registrations_are_exported_and_those_of_consul_are_not(world):
    eu, us = world.region("eu", consul=True), world.region("us")
    info = {"app": "PAY", "instanceId": "p-1", "hostName": "h", "ipAddr": "10.0.0.1", "vipAddress": "pay-vip"}
    info |= {"dataCenterInfo": {"@class": AMAZON_CLASS, "name": "Amazon", "metadata": {"instance-id": "p-1"}}}
    assert eu.send("POST", "/eureka/apps/PAY", {"instance": info}).text == ""
    node = {"Node": "n", "Address": "10.0.0.2", "NodeMeta": {"a": "b"}, "Service": {"Service": "web", "Port": 80}}
    assert eu.send("PUT", "/v1/catalog/register", node).status_code == 200
    assert eu.node.registry.consul_nodes.get("n")
    world.link(eu, us)
    (original,), (copy,) = eu.node.registry.service("pay").records, us.node.registry.service("pay@eu").records
    assert copy.foreign == original.foreign
    assert sorted(us.node.registry.imports.service_ids("eu")) == ["pay@eu", "web@eu"]
    assert us.node.registry.service("web@eu").records[0].foreign is None


@pytest.mark.parametrize("sent_id", [{}, {"instanceId": ""}])
def test_eureka_instances_without_an_id_stay_distinct_from_local_ones_with_their_host_name(world, sent_id):
    eu, us = world.region("eu"), world.region("us")
    info = {"app": "PAY", "hostName": "pay-1", "ipAddr": "10.0.0.1"} | sent_id
    info["dataCenterInfo"] = {"@class": DEFAULT_CLASS, "name": "MyOwn"}
    for region in (eu, us):
        assert region.send("POST", "/eureka/apps/PAY", {"instance": info}).status_code == 204
    world.link(eu, us)
    us.failover("pay", "eu", always=True)
    for path in ("apps", "apps?regions=eu", "apps/delta?regions=eu"):
        listed = us.get(f"/eureka/{path}", headers={"accept": "application/json"}).json()
        (application,) = listed["applications"]["application"]
        ids = [each.get("instanceId") or each["hostName"] for each in application["instance"]]  # as in clients
        assert sorted(ids) == ["pay-1", "pay-1@eu"]


@pytest.mark.slow
def test_the_importer_learns_the_exporters_members_unless_its_urls_are_pinned(world):
    eu, us, ap = world.region("eu", "n1", "n2"), world.region("us"), world.region("ap")
    first, second = "https://n1.eu.test:8080", "https://n2.eu.test:8080"
    world.link(eu, us, urls=[first])
    world.link(eu, ap, urls=[first], pinned=True)
    world.run(1)
    assert (us.link("eu")["urls"], ap.link("eu")["urls"]) == ([first, second], [first])
    eu.node.apply_lag_ms = 6_000
    eu.register(DB1)
    world.run(4)
    assert (us.ids("orders@eu"), ap.ids("orders@eu")) == (["db-1@eu"], [])
    assert ap.link("eu")["errors"][0]["reason"] == "unavailable"


def test_attempts_back_off_to_five_seconds(world):
    eu, us, times = world.region("eu"), world.region("us"), []
    world.link(eu, us)

    async def refuse(_request):
        times.append(world.loop.time())
        raise ConnectionRefusedError

    world.intercept = refuse
    world.run(40)
    pauses = [after - before for before, after in itertools.pairwise(times)]
    assert pauses[0] <= 0.25
    assert all(3.7 < pause <= 5 for pause in pauses[5:])
    assert len(pauses) > 7


@pytest.mark.slow
def test_a_follower_that_crashes_is_started_again(world, monkeypatch, caplog):
    eu, us = world.region("eu"), world.region("us")
    world.link(eu, us)
    with monkeypatch.context() as patch:
        patch.setattr(follower, "Converter", None)
        eu.register(DB1)
        world.run(1)
    assert "the follower of eu has failed" in caplog.text
    world.until(lambda: us.ids("orders@eu"))


@pytest.mark.slow
def test_removing_an_import_ends_its_requests_and_tasks(world):
    eu, us = world.region("eu"), world.region("us")
    eu.register(DB1)
    world.link(eu, us)
    us.post("/api/regions/remove", {"name": "EU"})
    world.run(3)
    assert (us.ids("orders@eu"), us.link("eu"), us.jobs["n1"].followers) == ([], None, {})
    assert not [task for task in asyncio.all_tasks(world.loop) if "Follower" in repr(task)]
    world.link(eu, us)
    assert us.ids("orders@eu") == ["db-1@eu"]
