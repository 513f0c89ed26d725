"""Every view shows the same one primary, whichever protocol registered the instances."""

from __future__ import annotations

import asyncio

import pytest

from artemis.api.config.settings import HttpSettings
from jepsen_lite.waiting import until_async
from tests.support.coordination import Caller
from tests.support.http import Api, pull_out, snake_instance
from tests.support.loopback import LoopbackCluster
from tests.support.name_server import name_server

IPS = ONE, TWO = "10.1.0.1", "10.1.0.2"
"""Also the ids of the instances."""


def native(api, ip, tags):
    instance = snake_instance("orders", ip, region_id="lab", ip=ip, url=f"http://{ip}:8080/", metadata={"tags": tags})
    return api.post("/api/registry/register", {"instances": [instance]})


def consul_agent(api, ip, tags):
    service = {"ID": ip, "Name": "orders", "Address": ip, "Port": 8080, "Tags": tags.split(",")}
    return api.send("PUT", "/v1/agent/service/register", body=service)


def consul_catalog(api, ip, tags):
    service = {"ID": ip, "Service": "orders", "Port": 8080, "Tags": tags.split(",")}
    return api.send("PUT", "/v1/catalog/register", body={"Node": f"host-{ip}", "Address": ip, "Service": service})


def eureka(api, ip, tags):
    info = {"instanceId": ip, "app": "orders", "hostName": ip, "ipAddr": ip, "status": "UP", "metadata": {"tags": tags}}
    info |= {"port": {"$": 8080, "@enabled": "true"}, "dataCenterInfo": {"@class": "MyDataCenterInfo", "name": "MyOwn"}}
    return api.post("/eureka/apps/orders", {"instance": info})


class Orders:
    def __init__(self, register=native, tags="blue"):
        self.cluster = LoopbackCluster()
        self.api = Api(self.cluster["n1"], HttpSettings(consul=True, region_id="lab"))
        self.caller = Caller(self.api.app)
        for ip in IPS:
            response = register(self.api, ip, tags)
            assert response.is_success, response.text
        listed = self.api.get("/api/discovery/service?service_id=orders").json()["service"]["instances"]
        self.ids = {each["ip"]: each["instance_id"] for each in listed}

    def ask(self, name, rdtype="A"):
        async def query():
            async with name_server(self.cluster["n1"], ttl_s=30) as server:
                return (await server.ask(f"{name}.service.artemis.", rdtype)).answer

        return asyncio.run(query())

    def tagged(self):
        """For each view, the token (or None) of every instance that it shows as the primary, by address."""
        api = self.api
        lookup = api.get("/api/discovery/service?service_id=orders").json()["service"]["instances"]
        (java,) = api.get("/artemis/api/discovery/services.json").json()["services"]
        apps = api.get("/eureka/apps/orders", accept="application/json").json()["application"]["instance"]
        health, catalog = (api.get(f"/v1/{kind}/service/orders?tag=primary").json() for kind in ("health", "catalog"))
        targets = api.get("/api/discovery/prometheus").json()
        return {
            "lookup": marked((each["ip"], each["metadata"]) for each in lookup),
            "java": marked((each["ip"], each["metadata"]) for each in java["instances"]),
            "eureka": marked((each["ipAddr"], each["metadata"]) for each in apps),
            "consul health": {
                each["Service"]["Address"] or each["Node"]["Address"]: (each["Service"]["Meta"] or {}).get(
                    "primary_token"
                )
                for each in health
            },
            "consul catalog": {
                each["ServiceAddress"] or each["Address"]: (each["ServiceMeta"] or {}).get("primary_token")
                for each in catalog
            },
            "prometheus": marked(
                (
                    each["targets"][0].partition(":")[0],
                    {name.rpartition("metadata_")[2]: value for name, value in each["labels"].items()},
                )
                for each in targets
            ),
        }

    def assert_primaries(self, tokens):
        shown = self.tagged()
        expected = {ip: token and str(token) for ip, token in tokens.items()}
        assert shown == dict.fromkeys(shown, expected)
        assert {each.address for answer in self.ask("primary.orders") for each in answer} == tokens.keys()


def marked(rows):
    return {
        ip: metadata.get("primary_token")
        for ip, metadata in rows
        if "primary" in metadata.get("tags", "").split(",") or "primary_token" in metadata
    }


@pytest.mark.parametrize("register", [native, consul_agent, consul_catalog, eureka])
def test_only_the_holder_is_the_primary_and_own_tags_return_afterwards(register):
    orders = Orders(register, "blue,primary")
    caller = orders.caller
    orders.assert_primaries(dict.fromkeys(IPS))
    first, second = (caller.campaign("orders", orders.ids[ip]) for ip in IPS)
    orders.assert_primaries({ONE: first["token"]})
    register(orders.api, ONE, "green")
    register(orders.api, TWO, "primary")
    orders.assert_primaries({ONE: first["token"]})

    caller.post("primaries/move", service_id="orders")
    orders.assert_primaries({})
    caller.post("sessions/close", id=first["session"])
    (primary,) = caller.get("primaries")["primaries"]
    assert primary["token"] > first["token"]
    orders.assert_primaries({TWO: primary["token"]})
    caller.post("sessions/close", id=second["session"])
    orders.assert_primaries({TWO: None})


def test_a_change_through_eureka_keeps_a_hidden_own_tag():
    orders = Orders(eureka, "primary")
    orders.caller.post("primaries/enable", service_id="orders")
    for ip in IPS:
        assert orders.api.send("PUT", f"/eureka/apps/orders/{ip}/metadata?color=red").is_success
    orders.caller.post("primaries/disable", service_id="orders")
    orders.assert_primaries(dict.fromkeys(IPS))


def test_resolvers_may_cache_everything_but_an_elected_primary():
    orders = Orders(tags="blue,primary")
    assert orders.ask("primary.orders")[0].ttl == 30
    orders.caller.post("primaries/enable", service_id="orders")
    for name, rdtype in (
        ("primary.orders", "A"),
        ("PRIMARY.orders", "SRV"),
        ("_orders._primary", "SRV"),
        ("orders", "TXT"),
    ):
        assert orders.ask(name, rdtype)[0].ttl == 0, name
    assert [orders.ask(name)[0].ttl for name in ("orders", "blue.orders")] == [30, 30]


@pytest.mark.slow
def test_a_drain_revokes_the_primary_and_its_successor_waits_for_the_release():
    orders = Orders()
    first, second = (orders.caller.campaign("orders", ip) for ip in IPS)
    pull_out(orders.api, "orders", ONE, "lab")
    assert orders.caller.claims("primary/orders") == {first["session"]: "revoked", second["session"]: "waiting"}
    orders.assert_primaries({})
    assert 'artemis_primaries_vacant{kind="lock"} 1.0' in orders.api.get("/metrics").text
    orders.caller.post("locks/release", name="primary/orders", session=first["session"])
    orders.assert_primaries({TWO: orders.caller.get("primaries")["primaries"][0]["token"]})
    metrics = orders.api.get("/metrics").text
    for sample in 'primaries{kind="lock"} 1', "sessions 2", "lock_holders 1", 'lock_events_total{type="granted"} 2':
        assert f"\nartemis_{sample}.0\n" in metrics


@pytest.mark.slow
def test_a_detached_primary_loses_the_tag_and_keeps_the_lock_without_its_instance():
    orders = Orders()
    first, second = (orders.caller.campaign("orders", ip) for ip in IPS)

    def detach(claim):
        return orders.caller.post("locks/detach", name="primary/orders", session=claim["session"])

    assert not detach(second)["detached"]
    orders.assert_primaries({ONE: first["token"]})

    response = detach(first)
    assert response["detached"]
    assert detach(first) == response
    orders.assert_primaries({})
    pull_out(orders.api, "orders", ONE, "lab")
    assert orders.caller.claims("primary/orders") == {first["session"]: "held", second["session"]: "waiting"}

    # An operator can still end the tenure, and detaching does not undo that.
    orders.caller.post("primaries/move", service_id="orders")
    assert not detach(first)["detached"]
    assert orders.caller.claims("primary/orders") == {first["session"]: "revoked", second["session"]: "waiting"}
    orders.caller.post("locks/release", name="primary/orders", session=first["session"])
    orders.assert_primaries({TWO: orders.caller.get("primaries")["primaries"][0]["token"]})


def test_the_cluster_moves_the_tag_in_the_entry_that_hides_the_primary_and_does_not_move_it_back():
    orders = Orders()
    first = orders.caller.post("primaries/enable", service_id="Orders")["primary"]
    orders.assert_primaries({ONE: first["token"]})
    entries = len(orders.cluster.log)
    pull_out(orders.api, "orders", ONE, "lab")
    (second,) = orders.caller.get("primaries")["primaries"]
    assert (second["instance_id"], len(orders.cluster.log) - entries) == (TWO, 1)
    target = {"region_id": "lab", "service_id": "orders", "instance_id": ONE}
    orders.caller.post("bring-back", instance=target, by="ann", reason="a test")
    orders.assert_primaries({TWO: second["token"]})
    session, instance = orders.caller.session(), {"service_id": "orders", "instance_id": ONE}
    refused = orders.caller.send("POST", "locks/acquire", name="primary/orders", session=session, instance=instance)
    assert (refused.status_code, refused.json()["code"]) == (409, "conflict")


@pytest.mark.slow
@pytest.mark.parametrize("register", [native, consul_agent, eureka])
def test_a_move_wakes_watches_and_blocking_queries_and_is_in_the_history(register):
    orders = Orders(register)
    caller, feed = orders.caller, orders.api.app.state.deps.layer.feed
    since = caller.post("primaries/enable", service_id="orders")["revision"]
    index = orders.api.get("/v1/health/service/orders?tag=primary").headers["x-consul-index"]

    async def move():
        watch = asyncio.create_task(caller.sending("GET", "watch", since=since, services="orders"))
        query = asyncio.create_task(caller.sending("GET", "../v1/health/service/orders", tag="primary", index=index))
        await until_async(lambda: feed.subscriptions == 2)
        await caller.sending("POST", "primaries/move", service_id="orders")
        async with asyncio.timeout(10):
            return (await watch).json()["changes"], (await query).json()

    changes, rows = asyncio.run(move())
    assert [(each["instance"]["ip"], each["because"]) for each in changes] == [(ONE, "deposed"), (TWO, "elected")]
    assert [row["Service"]["Address"] for row in rows] == [TWO]
    events = caller.get("history", service="orders")["events"]
    assert [event["event"] for event in events[:2]] == ["elected", "deposed"]
