"""Imports and failover in the lookups, watches and pushes of all dialects (``docs/regions.md``)."""

import asyncio

import pytest

from artemis.consensus.status import UNKNOWN_MS
from artemis.regions.commands import DeleteImport
from artemis.regions.failover import FAILBACK_AFTER_MS
from artemis.regions.imports import STALE_AFTER_MS
from jepsen_lite.waiting import until_async
from tests.support.http import NOW_MS
from tests.support.java_sockets import closed_with
from tests.support.linked_node import SETTINGS, LinkedNode, at, header, imports_in, in_failover, three_regions
from tests.support.sockets import ALL_CHANGES, CHANGES, brief, played, serving

LOOKUPS = {
    "java service": ("/artemis/api/discovery/service.json", lambda name: {"discoveryConfig": {"serviceId": name}}),
    "java lookup": ("/artemis/api/discovery/lookup.json", lambda name: {"discoveryConfigs": [{"serviceId": name}]}),
    "rust service": ("/api/discovery/service", lambda name: {"discoveryConfig": {"serviceId": name}}),
    "snake service": ("/api/discovery/service", lambda name: {"discovery_config": {"service_id": name}}),
    "snake lookup": ("/api/discovery/lookup", lambda name: {"discovery_configs": [{"service_id": name}]}),
}


def look_up(linked, name, dialect="snake service", **headers):
    path, body = LOOKUPS[dialect]
    return linked.api.post(
        path, {**body(name), "regionId" if "snake" not in dialect else "region_id": "lab"}, **headers
    )


def instances_in(response):
    content = response.json()
    services = content["services"] if "services" in content else [content["service"]]
    return [each for service in services for each in service["instances"] or ()]


def ids_of(instance):
    return tuple(instance.get(f"{kind}_id") or instance[f"{kind}Id"] for kind in ("service", "instance"))


def ids_in(response):
    return sorted(map(ids_of, instances_in(response)))


def watched(linked, since, query=""):
    response = linked.api.get(f"/api/watch?since={since}&wait=0{query}")
    changes = response.json()["changes"]
    return [(each["change_type"], *ids_of(each["instance"]), each.get("because")) for each in changes]


@pytest.mark.parametrize("dialect", LOOKUPS)
def test_a_lookup_shows_a_region_by_name_and_under_the_plain_name_only_with_a_policy(dialect):
    linked = three_regions()
    named, plain = look_up(linked, "Orders@EU", dialect), look_up(linked, "orders", dialect)
    assert (ids_in(named), imports_in(named)) == ([("orders@eu", "db-1@eu")], [header("eu")])
    assert (ids_in(plain), imports_in(plain)) == ([("orders", "db-1")], [])

    linked.policy("orders", "eu", "ap", min_up=None)
    plain = look_up(linked, "orders", dialect)
    assert ids_in(plain) == [("orders", "db-1"), ("orders", "db-1@ap"), ("orders", "db-1@eu")]
    assert imports_in(plain) == [header("ap"), header("eu")]


def test_the_lookup_of_one_instance_fails_over():
    linked = three_regions()
    linked.policy("stock", "eu")
    for name in ("stock", "stock@eu"):
        response = linked.api.post(
            "/api/discovery/lookup", {"discovery_config": {"service_id": name}, "region_id": "lab"}
        )
        assert (ids_of(response.json()["instance"]), imports_in(response)) == ((name, "db-2@eu"), [header("eu")])


@pytest.mark.parametrize("path", ["/api/discovery/services", "/artemis/api/discovery/services.json"])
def test_the_list_of_all_services_has_imports_only_with_from(path):
    linked = in_failover()
    local, remote = linked.api.get(path), linked.api.get(f"{path}?from=AP,eu,eu")
    assert (ids_in(local), imports_in(local)) == ([("orders", "db-1"), ("orders", "db-1@eu")], [header("eu")])
    assert ids_in(remote) == [("orders@ap", "db-1@ap"), ("orders@eu", "db-1@eu"), ("stock@eu", "db-2@eu")]
    assert imports_in(remote) == [header("ap"), header("eu")]
    assert "from: 'us' is not an imported region; the imports are ap, eu" in linked.api.get(f"{path}?from=us").text


def test_a_delta_has_imports_only_with_from():
    linked = in_failover()
    path, body = "/artemis/api/discovery/services-delta.json", {"regionId": "lab", "version": 1}
    assert list(linked.api.post(path, body).json()["delta"]) == ["orders"]
    remote = linked.api.post(f"{path}?from=eu", body)
    assert (list(remote.json()["delta"]), imports_in(remote)) == (["orders@eu", "stock@eu"], [header("eu")])


def test_the_age_is_the_greater_one_of_both_clocks_and_is_not_cached():
    linked = three_regions()
    assert imports_in(look_up(linked, "orders@eu")) == [header("eu", age_ms=500)]
    linked.wait(2_000)
    linked.node.apply_lag_ms = 30
    assert imports_in(look_up(linked, "orders@eu")) == [header("eu", age_ms=2_530)]
    linked.batch("eu", confirmed_at_ms=NOW_MS - 9_000)  # as after an outage, in which the lease clock paused
    assert imports_in(look_up(linked, "orders@eu")) == [header("eu", age_ms=9_000)]
    linked.node.apply_lag_ms = UNKNOWN_MS
    assert imports_in(look_up(linked, "orders@eu")) == [header("eu", age_ms=UNKNOWN_MS)]


def test_a_new_link_is_syncing_and_has_no_age():
    linked = LinkedNode("eu")
    assert imports_in(look_up(linked, "orders@eu", "java service")) == [
        f"eu;state=syncing;age-ms={UNKNOWN_MS};revision=0"
    ]
    assert "has an unknown age" in look_up(linked, "orders@eu", x_artemis_max_stale_ms="60000").text


@pytest.mark.parametrize("consistency", ["stale", "linearizable"])
def test_max_stale_bounds_the_age_of_a_named_region_and_not_of_failover(consistency):
    linked = in_failover()
    linked.wait(2_000)
    within, beyond = ({"x_artemis_consistency": consistency, "x_artemis_max_stale_ms": ms} for ms in ("2500", "2499"))
    assert len(ids_in(look_up(linked, "orders@eu", **within))) == 1
    assert len(ids_in(look_up(linked, "orders", **beyond))) == 2
    for response in (
        look_up(linked, "orders@eu", **beyond),
        linked.api.get("/api/discovery/services?from=eu", **beyond),
        linked.api.get("/api/watch?since=1&wait=0&from=eu", **beyond),
    ):
        status = response.json()["response_status"]
        assert status["error_code"] == "service-unavailable"
        assert "the copy of the region eu may be 2500 ms old" in status["error_message"]


@pytest.mark.parametrize("dialect", ["java service", "snake lookup"])
def test_the_instances_of_a_stale_link_stay_and_are_held(dialect):
    linked = three_regions()
    linked.policy("stock", "eu")

    def assert_held(expected, state):
        lists = [linked.api.get(f"/api/discovery/services{query}") for query in ("", "?from=eu")]
        for response in (look_up(linked, "stock", dialect), look_up(linked, "stock@eu", dialect), *lists):
            assert {each.get("held", False) for each in instances_in(response) if "@" in ids_of(each)[1]} == {expected}
            assert f"eu;state={state};" in imports_in(response)[0]

    assert_held(False, "current")
    linked.wait(STALE_AFTER_MS)
    assert_held(True, "stale")
    assert "held" not in look_up(linked, "orders", dialect).text
    linked.batch("eu")
    assert_held(False, "current")


def test_the_management_api_shows_imports_by_name_and_failover():
    linked = in_failover()
    for service_id, expected in {"orders@eu": ["db-1@eu"], "orders": ["db-1", "db-1@eu"]}.items():
        response = linked.api.post("/artemis/api/management/service.json", {"serviceId": service_id})
        assert ids_in(response) == [(service_id, each) for each in expected]


def test_watches_get_failover_and_failback_under_the_plain_name():
    linked = three_regions()
    linked.policy("orders", "eu")
    since = linked.revision
    linked.remove(at("lab", "orders"))
    linked.add(at("eu", "orders", 2), at("lab", "orders"))
    linked.wait(FAILBACK_AFTER_MS + 2_000, "eu")
    expected = [
        ("delete", "orders", "db-1", "unregistered"),
        ("new", "orders", "db-1@eu", "failover"),
        ("new", "orders", "db-2@eu", "failover"),
        ("new", "orders", "db-1", None),
        ("delete", "orders", "db-1@eu", "failback"),
        ("delete", "orders", "db-2@eu", "failback"),
    ]
    assert watched(linked, since) == watched(linked, since, "&services=orders") == expected


def test_a_watch_gets_imports_by_name_or_with_from():
    linked = three_regions()
    orders, stock = ("new", "orders@eu", "db-1@eu", None), ("new", "stock@eu", "db-2@eu", None)
    assert watched(linked, 1) == []
    assert watched(linked, 1, "&services=orders,Orders@EU") == [orders]
    assert watched(linked, 1, "&from=EU") == [orders, stock]
    for query, expected in {"": [], "&from=eu": [header("eu")], "&services=orders@ap": [header("ap")]}.items():
        assert imports_in(linked.api.get(f"/api/watch?since=1&wait=0{query}")) == expected
    for query, message in {
        "from=us": "not an imported region",
        "from=eu&services=orders": "cannot be combined",
    }.items():
        assert message in linked.api.get(f"/api/watch?since=1&wait=0&{query}").text

    since = linked.revision
    linked.commit(DeleteImport("eu"))
    assert watched(linked, since, "&services=orders@eu") == [("delete", "orders@eu", "db-1@eu", "unlinked")]


@played
async def test_a_long_poll_wakes_only_for_its_regions():
    linked = three_regions()
    feed = linked.api.app.state.deps.layer.feed
    paths = [f"/api/watch?since={linked.revision}&wait=20000{query}" for query in ("", "&from=eu")]
    local, remote = (asyncio.ensure_future(linked.api.sending("GET", each, content=None, headers={})) for each in paths)
    await until_async(lambda: feed.subscriptions == 2)
    for region, poll, service_id in (("ap", None, ""), ("eu", remote, "orders@eu"), ("lab", local, "orders")):
        linked.add(at(region, "orders", 7))
        if poll is not None:
            assert [each["instance"]["service_id"] for each in (await poll).json()["changes"]] == [service_id]


@played
async def test_the_watch_socket_takes_from():
    linked = three_regions()
    async with serving(linked.node, SETTINGS) as site:
        async with site.open("/api/watch?since=now&from=eu") as talk:
            assert (await talk.hear())["type"] == "subscribed"
            linked.add(at("lab", "orders", 7), at("ap", "orders", 7), at("eu", "orders", 7))
            assert [each["instance"]["instance_id"] for each in (await talk.hear())["changes"]] == ["db-7@eu"]
            assert (await talk.ask({"type": "subscribe", "since": 1, "from": ["ap"]}))["type"] == "subscribed"
            assert {each["instance"]["service_id"] for each in (await talk.hear())["changes"]} == {"orders@ap"}
        for regions, message in ((["us"], "not an imported region"), ("eu", "must be an array")):
            async with site.open("/api/watch") as talk:
                assert message in (await talk.ask({"type": "subscribe", "since": 1, "from": regions}))["message"]
                assert await closed_with(talk) == 1008


@played
async def test_java_clients_are_pushed_what_they_name_and_failover_in_the_format_they_know():
    linked = three_regions()
    async with serving(linked.node, SETTINGS) as site, site.open(CHANGES) as talk, site.open(ALL_CHANGES) as everything:
        await talk.subscribe("orders")
        await talk.subscribe("stock@eu")
        linked.add(at("ap", "orders", 7), at("eu", "stock", 7), at("lab", "orders", 7))
        linked.policy("orders", "eu", min_up=None)
        linked.policy("orders")
        local = [("new", "orders", "db-7"), ("new", "orders", "db-1@eu"), ("delete", "orders", "db-1@eu")]
        pushes = [await talk.hear() for _ in range(4)]
        assert list(map(brief, pushes)) == [("new", "stock@eu", "db-7@eu"), *local]
        assert len({tuple(push) for push in pushes}) == 1, "a failover has no fields of its own"
        assert [brief(await everything.hear()) for _ in local] == local


@played
async def test_rust_clients_are_pushed_imports_by_name_and_failover():
    linked = three_regions()
    async with serving(linked.node, SETTINGS) as site, site.open("/ws") as talk:

        async def pushed():
            message = await talk.hear()
            return [(each["changeType"], *ids_of(each["instance"])) for each in message["changes"]]

        for service_id in ("orders@eu", "stock"):
            await talk.ask({"type": "subscribe", "service_id": service_id})
        linked.add(at("eu", "stock", 7), at("eu", "orders", 7))
        assert await pushed() == [("new", "orders@eu", "db-7@eu")]
        linked.policy("stock", "eu")
        assert await pushed() == [("new", "stock", "db-2@eu"), ("new", "stock", "db-7@eu")]
