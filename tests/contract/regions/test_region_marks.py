"""An instance that is held or has a warning in its own region has the same verdict in the regions that import it."""

import json

import httpx
import pytest

from artemis import snapshot
from artemis.api.jobs.imports import marks
from artemis.api.service.regions import export
from tests.support.linked_regions import World
from tests.support.replica import frozen_bytes

TTL_MS = 10_000


@pytest.fixture
def world():
    with World() as world:
        yield world


def instance(region, number, service_id="orders", **fields):
    ids = {"region_id": region, "service_id": service_id, "instance_id": f"db-{number}", "zone_id": "a"}
    return {**ids, "ip": f"10.{len(region)}.0.{number}", "port": 80, "url": "http://db/", "status": "up", **fields}


def heartbeat(region, instances):
    keys = [{name: each[name] for name in ("region_id", "service_id", "instance_id")} for each in instances]
    region.post("/api/registry/heartbeat", {"instance_keys": keys})


def held(region, service_id):
    """The ids that a lookup marks as held. The list of all services must mark the same."""
    rows = region.get(f"/artemis/api/discovery/service.json?serviceId={service_id}").json()["service"]["instances"]
    query = "?from=eu" if "@" in service_id else ""
    services = region.get(f"/artemis/api/discovery/services.json{query}").json()["services"]
    assert [each["instances"] for each in services if each["serviceId"] == service_id] == [rows]
    return {row["instanceId"].removesuffix("@eu") for row in rows if row.get("held")}


def dying_region(world, **settings):
    """``orders`` of us has failed over to eu, where protection then holds all of its 100 instances."""
    eu, ap, us = world.region("eu"), world.region("ap"), world.region("us", **settings)
    dying = [instance("eu", number, lease_ttl_ms=TTL_MS) for number in range(100)]
    eu.register(*dying)
    ap.register(instance("ap", 1))
    world.link(eu, us)
    world.link(ap, us)
    world.run(1)
    heartbeat(eu, dying)  # only leases that were renewed are protected
    us.failover("orders", "eu", "ap")
    world.until(lambda: len(us.ids("orders")) == 100)
    world.until(lambda: eu.node.registry.held("orders") == 100)
    return eu, us, dying


@pytest.mark.slow
def test_held_instances_are_held_in_the_importer_and_the_next_region_is_added(world, monkeypatch):
    monkeypatch.setattr(export, "PAGE_MARKS_MAX", 30)
    monkeypatch.setattr(marks, "BATCH_MARKS_MAX", 40)
    eu, us, dying = dying_region(world)
    world.until(lambda: "db-1@ap" in us.ids("orders"), seconds=3)
    assert held(us, "orders") == held(us, "orders@eu") == held(eu, "orders")
    assert len(held(us, "orders")) == 100
    assert "101 registered instances, 1 available" in us.get("/api/why?service=orders").text
    assert "protection holds it in its region eu" in us.get("/api/why?service=orders@eu&instance=db-7@eu").text

    restored = snapshot.decode(frozen_bytes(us.node.registry))
    assert restored.state_digest() == us.node.registry.state_digest()
    assert restored.whole_service("orders").held == us.node.registry.whole_service("orders").held

    heartbeat(eu, dying[:1])
    world.until(lambda: "db-0" not in held(us, "orders"), seconds=3)
    assert len(held(us, "orders")) == 99
    assert us.node.registry.failover.needed_regions("orders", ["eu", "ap"], 1) == ["eu"]


@pytest.mark.parametrize("where", ["eu", "us"])
def test_a_mark_survives_a_pull_out(world, where):
    _, us, _ = dying_region(world)
    world.until(lambda: len(held(us, "orders")) == 100, seconds=3)
    suffix = "@eu" if where == "us" else ""
    target = {"region_id": "eu", "service_id": f"orders{suffix}", "instance_id": f"db-3{suffix}"}
    for path, count in (("/api/pull-out", 99), ("/api/bring-back", 100)):
        world.regions[where].post(path, {"instance": target, "by": "ann", "reason": "test"})
        world.run(1)
        assert len(held(us, "orders")) == len(us.ids("orders@eu")) == count


@pytest.mark.slow
def test_an_exporter_without_marks_clears_those_of_the_copy(world):
    _, us, _ = dying_region(world)
    world.until(lambda: len(held(us, "orders")) == 100, seconds=3)

    async def as_in_0_3(request):
        body = json.loads(await (await world.deliver(request)).aread())
        body.pop("marks", None)
        return httpx.Response(200, stream=httpx.ByteStream(json.dumps(body).encode()))

    world.intercept = as_in_0_3
    world.until(lambda: not held(us, "orders"), seconds=5)


def consul_statuses(region, query):
    rows = region.get(f"/v1/health/service/{query}").json()
    return [sorted({check["Status"] for check in row["Checks"]} - {"passing"}) for row in rows]


@pytest.mark.parametrize("kind", ["ttl", "catalog", "node"])
def test_a_warning_is_a_warning_in_every_region(world, kind):
    eu, us = world.region("eu", consul=True), world.region("us", consul=True)
    world.link(eu, us)
    us.failover("orders", "eu")

    def report(status):
        service = {"ID": "db-1", "Address": "10.2.0.1", "Port": 80}
        if kind == "ttl":
            eu.send("PUT", "/v1/agent/service/register", {"Name": "orders", **service, "Check": {"TTL": "1h"}})
            response = eu.send("PUT", "/v1/agent/check/update/service:db-1", {"Status": status})
        else:
            check = {"Name": "disk", "Status": status, **({"ServiceID": "db-1"} if kind == "catalog" else {})}
            body = {"Node": "m1", "Address": "10.2.0.1", "Service": {"Service": "orders", **service}, "Check": check}
            response = eu.send("PUT", "/v1/catalog/register", body)
        assert response.is_success, response.text
        world.run(3.5)

    for status, expected in (("passing", []), ("warning", ["warning"]), ("passing", [])):
        report(status)
        for region, query in ((eu, "orders?"), (us, "orders?"), (us, "orders?dc=eu")):
            assert consul_statuses(region, query) == [expected]
            assert len(consul_statuses(region, f"{query}&passing")) == (status == "passing")
        assert us.ids("orders") == ["db-1@eu"]
        assert ("check-warning" in us.get("/api/why?service=orders").text) == (status == "warning")


@pytest.mark.slow
def test_a_critical_node_fails_its_instances_in_every_region_and_causes_a_failover(world):
    eu, us = world.region("eu", consul=True), world.region("us", consul=True)
    world.link(eu, us)
    world.link(us, eu)
    eu.register(instance("eu", 1))
    us.register(instance("us", 2))
    eu.failover("orders", "us")
    for status, in_eu, in_us in (("critical", ["db-2@us"], []), ("passing", ["db-1", "db-2@us"], ["db-1@eu"])):
        body = {"Node": "10.2.0.1", "Address": "10.2.0.1", "Check": {"Name": "disk", "Status": status}}
        assert eu.send("PUT", "/v1/catalog/register", body).is_success
        world.run(1)
        assert (eu.ids("orders"), us.ids("orders@eu")) == (in_eu, in_us)


@pytest.mark.slow
def test_marks_are_limited_to_the_exported_services(world):
    eu, _, _ = dying_region(world)
    secret = world.invitation(eu, world.region("sa"), "billing")["token"]
    page = eu.get("/api/export?marks=0", headers={"authorization": f"Bearer {secret}"}).json()
    assert (page["held"], page["warning"], page["next"]) == ([], [], None)
