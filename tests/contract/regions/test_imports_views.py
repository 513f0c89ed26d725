"""Imports and failover as Consul, Eureka, Prometheus, Envoy and Traefik see them (``docs/regions.md``)."""

import asyncio
from collections import Counter

import pytest

from artemis.api.common.foreign.eureka import EurekaFields, PortInfo, data_center
from artemis.api.http import response_cache
from artemis.part import StateLimits
from artemis.regions.commands import DeleteImport, RemotePut
from artemis.regions.imports import STALE_AFTER_MS
from jepsen_lite.waiting import until_async
from tests.support.http import pull_out
from tests.support.linked_node import at, header, imports_in, in_failover, three_regions
from tests.support.sockets import played

# Consul


def health(linked, query):
    rows = linked.api.get(f"/v1/health/service/{query}").json()
    return [(row["Service"]["Service"], row["Service"]["ID"], row["Node"]["Datacenter"]) for row in rows]


def test_consul_names_a_region_as_a_datacenter():
    linked = three_regions()
    assert linked.api.get("/v1/catalog/datacenters").json() == ["lab", "ap", "eu"]
    assert health(linked, "orders") == health(linked, "orders?dc=lab") == [("orders", "db-1", "lab")]
    assert health(linked, "orders?dc=EU&passing") == [("orders", "db-1", "eu")]
    assert health(linked, "orders?dc=ap") == [("orders", "db-1", "ap")]
    assert health(linked, "orders@eu") == [("orders@eu", "db-1@eu", "eu")]
    assert health(linked, "consul?dc=eu") == []

    def read(path):
        response = linked.api.get(f"/v1/{path}?dc=eu")
        assert imports_in(response) == [header("eu")]
        assert "@eu" not in response.text
        return response.json()

    assert read("catalog/services") == {"orders": [], "stock": []}
    assert [(row["ServiceID"], row["Datacenter"]) for row in read("catalog/service/stock")] == [("db-2", "eu")]
    assert [node["Node"] for node in read("catalog/nodes")] == ["10.2.0.1", "10.2.0.2"]
    assert list(read("catalog/node/10.2.0.2")["Services"]) == ["db-2"]
    assert [each["Service"] for each in read("catalog/node-services/10.2.0.2")["Services"]] == ["stock"]
    pull_out(linked.api, "stock@eu", "db-2@eu", "eu")
    for path in ("health/checks/stock", "health/state/critical", "health/node/10.2.0.2"):
        assert [check["CheckID"] for check in read(path)][-1:] == ["_service_maintenance:db-2"]
    assert list(linked.api.get("/v1/catalog/services?dc=ap").json()) == ["orders"]


def test_consul_refuses_what_a_copy_cannot_give():
    linked = three_regions()
    for query, message in {
        "orders?dc=us": "No path to datacenter",
        "orders?dc=eu&consistent": "read from a local copy",
        "orders@eu?consistent": "read from a local copy",
    }.items():
        response = linked.api.get(f"/v1/health/service/{query}")
        assert (response.status_code, message in response.text) == (500, True)
    assert linked.api.get("/v1/health/service/orders?dc=eu", x_artemis_max_stale_ms="499").status_code == 503
    linked.wait(STALE_AFTER_MS)
    assert linked.api.get("/v1/catalog/datacenters").json() == ["lab", "ap", "eu"]
    assert health(linked, "orders?dc=eu&passing") == [("orders", "db-1", "eu")]


def test_consul_lists_failover_instances_with_their_datacenter_and_not_as_local_nodes():
    linked = in_failover()
    namesake = {"Node": "10.2.0.1", "Address": "10.1.9.9", "Check": {"Name": "disk", "Status": "critical"}}
    assert linked.api.send("PUT", "/v1/catalog/register", body=namesake).is_success
    response = linked.api.get("/v1/health/service/orders?passing&consistent")
    assert health(linked, "orders?passing") == [("orders", "db-1", "lab"), ("orders", "db-1@eu", "eu")]
    assert (response.json()[1]["Node"]["Address"], imports_in(response)) == ("10.2.0.1", [header("eu")])
    assert linked.api.get("/v1/catalog/node/10.2.0.1").json()["Services"] == {}
    assert linked.api.send("PUT", "/v1/catalog/deregister", body={"Node": "10.2.0.1"}).is_success
    assert {node["Datacenter"] for node in linked.api.get("/v1/catalog/nodes").json()} == {"lab"}
    assert len(health(linked, "orders")) == 2


@pytest.mark.parametrize(
    ("path", "others", "region"),
    [
        ("health/service/orders?dc=eu", ("lab", "ap"), "eu"),
        ("catalog/nodes?dc=eu", ("lab", "ap"), "eu"),
        ("catalog/nodes?dc=lab", ("eu", "ap"), "lab"),
    ],
)
@played
async def test_a_blocking_query_waits_for_its_own_datacenter(path, others, region):
    linked = three_regions()

    def get(query=""):
        return linked.api.sending("GET", f"/v1/{path}{query}", content=None, headers={})

    before = await get()
    waiting = asyncio.ensure_future(get(f"&index={before.headers['x-consul-index']}"))
    await until_async(lambda: linked.api.app.state.deps.layer.feed.subscriptions == 1)
    linked.add(*(at(other, "orders", 7) for other in others))
    await get()
    assert not waiting.done()
    linked.add(at(region, "orders", 8))
    after = await waiting
    assert len(after.json()) == len(before.json()) + 1
    assert int(after.headers["x-consul-index"]) == linked.revision + 1


@played
async def test_a_blocking_query_fails_when_its_datacenter_is_removed():
    linked = three_regions()
    path = f"/v1/health/service/orders?dc=eu&index={linked.revision}"
    waiting = asyncio.ensure_future(linked.api.sending("GET", path, content=None, headers={}))
    await until_async(lambda: linked.api.app.state.deps.layer.feed.subscriptions == 1)
    linked.commit(DeleteImport("eu"))
    assert (await waiting).status_code == 500


# Eureka


def applications(linked, path):
    """The hash, and the instances by application and id."""
    response = linked.api.get(f"/eureka/{path}", accept="application/json", x_artemis_consistency="linearizable")
    content = response.json()["applications"]
    rows = [(app["name"], each) for app in content["application"] for each in app["instance"]]
    assert all(name == each["app"] for name, each in rows)
    by_id = {(name, each["instanceId"]): each for name, each in rows}
    assert len(by_id) == len(rows), "an instance is repeated"
    assert len({name for name, _ in rows}) == len(content["application"]), "an application is repeated"
    return content["apps__hashcode"], by_id


def statuses(instances):
    return {key: each["status"] for key, each in instances.items()}


def hash_of(instances):
    counts = Counter(statuses(instances).values())
    return "".join(f"{status}_{count}_" for status, count in sorted(counts.items()))


@pytest.mark.parametrize("make", [three_regions, in_failover])
def test_eureka_merges_the_named_regions_under_the_plain_name(make):
    linked = make()
    linked.add(at("eu", "Orders", 3, status="down"), at("lab", "web"))
    hashed, instances = applications(linked, "apps?regions=lab,EU,unknown")
    orders = {("ORDERS", "db-1"), ("ORDERS", "db-1@eu"), ("ORDERS", "db-3@eu")}
    assert (hashed, set(instances)) == ("DOWN_1_UP_4_", {*orders, ("STOCK", "db-2@eu"), ("WEB", "db-1")})
    assert instances["STOCK", "db-2@eu"]["vipAddress"] == "stock"
    assert applications(linked, "apps/delta?regions=eu") == (hashed, instances)
    xml = linked.api.get("/eureka/apps?regions=eu")
    assert (xml.text.count("<name>ORDERS</name>"), imports_in(xml)) == (1, [header("eu")])
    assert linked.api.get("/eureka/apps?regions=eu", x_artemis_max_stale_ms="499").status_code == 503


@pytest.mark.parametrize("query", ["", "?regions=eu", "?regions=ap", "?regions=ap,eu"])
def test_eureka_deltas_lead_to_the_full_list_through_failover_and_failback(query):
    linked = three_regions()
    _, cached = applications(linked, f"apps{query}")
    for change in (
        lambda: linked.policy("orders", "eu", min_up=None),
        lambda: linked.add(at("eu", "orders", 2), at("ap", "orders", 2)),
        lambda: pull_out(linked.api, "orders@eu", "db-2@eu", "eu"),
        lambda: linked.remove(at("ap", "orders")),
        lambda: linked.policy("orders"),
        lambda: linked.remove(at("eu", "orders")),
    ):
        change()
        hashed, delta = applications(linked, f"apps/delta{query}")
        cached = {key: each for key, each in (cached | delta).items() if each["actionType"] != "DELETED"}
        assert statuses(cached) == statuses(applications(linked, f"apps{query}")[1])
        assert hashed == hash_of(cached)


def test_eureka_lists_failover_instances_in_their_application():
    linked = in_failover()
    assert set(applications(linked, "apps")[1]) == {("ORDERS", "db-1"), ("ORDERS", "db-1@eu")}
    for path in ("apps", "apps/delta", "apps/ORDERS", "apps/ORDERS/db-1@eu", "instances/db-1@eu", "vips/orders"):
        response = linked.api.get(f"/eureka/{path}")
        assert ("<instanceId>db-1@eu<" in response.text, imports_in(response)) == (True, [header("eu")]), path


def test_eureka_passes_on_the_data_center_as_registered():
    linked, amazon = three_regions(), data_center("Amazon", {"availability-zone": "eu-west-1a"})
    fields = EurekaFields(complete=True, vip_address="shop", port=PortInfo(80, True), data_center_info=amazon)
    linked.batch("eu", [RemotePut(at("eu", "WEB", machine_name="web.eu"), fields.to_foreign())])
    linked.policy("web", "eu")
    for path in ("apps", "apps?regions=eu", "vips/shop"):
        shown = applications(linked, path)[1]["WEB", "db-1@eu"]
        assert (shown["hostName"], shown["dataCenterInfo"]["metadata"]) == ("web.eu", amazon.metadata)


def test_remote_churn_does_not_make_eureka_clients_fetch_everything():
    linked = three_regions(limits=StateLimits(changes_max=4))
    linked.add(*(at("eu", "orders", number) for number in range(2, 9)))
    assert applications(linked, "apps/delta")[0] == "UP_1_"
    assert applications(linked, "apps/delta?regions=eu")[0] == "RESYNC_1_"


# Prometheus, Traefik and Envoy


def scraped(response):
    labels = [group["labels"] for group in response.json()]
    return [(each["__meta_artemis_service"], each.get("__meta_artemis_imported_from")) for each in labels]


def test_prometheus_labels_imported_targets():
    linked = in_failover()
    for query, expected in {
        "": [("orders", None), ("orders", "eu")],
        "services=orders": [("orders", None), ("orders", "eu")],
        "services=orders@eu": [("orders@eu", "eu")],
        "from=EU": [("orders@eu", "eu"), ("stock@eu", "eu")],
        "from=eu&zone=z2": [],
    }.items():
        response = linked.api.get(f"/api/discovery/prometheus?{query}")
        assert (scraped(response), imports_in(response)) == (expected, [header("eu")])
    assert scraped(linked.api.get("/api/discovery/prometheus?from=ap")) == [("orders@ap", "ap")]
    for query, status in {"from=us": 400, "from=eu&services=orders": 400, "from=eu&max-stale-ms=499": 503}.items():
        assert linked.api.get(f"/api/discovery/prometheus?{query}").status_code == status


@played
async def test_a_cached_list_states_the_age_of_its_own_content(monkeypatch):
    monkeypatch.setattr(response_cache, "LARGE_REGISTRY", 1)
    monkeypatch.setattr(response_cache, "MAX_AGE_FACTOR", 10**9)
    linked = three_regions()

    async def count_and_age(**headers):
        response = await linked.api.sending("GET", "/api/discovery/prometheus?from=eu", content=None, headers=headers)
        return len(response.json()), int(imports_in(response)[0].split(";")[2].removeprefix("age-ms="))

    assert await count_and_age() == (2, 500)
    linked.wait(9_000)
    assert await count_and_age() == (2, 9_500)
    linked.batch("eu")
    assert await count_and_age() == (2, 500), "the cached list was confirmed"
    linked.wait(9_000)
    linked.add(at("eu", "orders", 2))
    count, age_ms = await count_and_age()
    assert (count, age_ms > 500) == (2, True), "the copy is fresh, but the list is not"
    assert await count_and_age(**{"x-artemis-max-stale-ms": "500"}) == (3, 500)


def test_remote_churn_does_not_rebuild_local_lists(monkeypatch):
    linked = three_regions()
    before = linked.api.get("/eureka/apps")
    monkeypatch.delattr(response_cache.ResponseCache, "_build_list")
    linked.add(at("eu", "orders", 2))
    after = linked.api.get("/eureka/apps")
    assert (after.text, after.headers["x-artemis-revision"]) == (before.text, str(linked.revision))


def test_traefik_gets_failover_and_cannot_name_a_region():
    linked = in_failover()
    response = linked.api.get("/api/discovery/traefik")
    servers = [{"url": "http://10.1.0.1:80"}, {"url": "http://10.2.0.1:80"}]
    assert response.json() == {"http": {"services": {"orders": {"loadBalancer": {"servers": servers}}}}}
    assert imports_in(response) == [header("eu")]
    for query in ("from=eu", "services=orders@eu"):
        response = linked.api.get(f"/api/discovery/traefik?{query}")
        assert (response.status_code, "set a failover policy" in response.text) == (400, True)


def priorities(linked, name):
    (resource,) = linked.api.post("/v3/discovery:endpoints", {"resource_names": [name]}).json()["resources"]
    assert resource["cluster_name"] == name
    return [(each.get("priority", 0), each["locality"]["region"]) for each in resource["endpoints"]]


def test_envoy_gets_the_other_current_regions_of_a_policy_as_priorities_without_gaps():
    linked = three_regions()
    assert priorities(linked, "orders") == [(0, "lab")]
    linked.policy("orders", "eu", "ap")
    assert priorities(linked, "orders") == [(0, "lab"), (1, "eu"), (2, "ap")]
    assert priorities(linked, "orders@eu") == [(0, "eu")]
    response = linked.api.post("/v3/discovery:endpoints", {"resource_names": ["orders"]}, x_artemis_max_stale_ms="1")
    assert imports_in(response) == [header("ap"), header("eu")]
    linked.policy("orders", "eu", "ap", min_up=2)
    assert priorities(linked, "orders") == [(0, "lab"), (0, "eu"), (1, "ap")]

    linked.policy("orders")
    linked.policy("*", "eu", "ap")
    linked.wait(STALE_AFTER_MS, "ap")
    assert priorities(linked, "orders") == [(0, "lab"), (1, "ap")]
    linked.remove(at("eu", "orders"))
    assert priorities(linked, "orders") == [(0, "lab"), (1, "ap")]


def test_the_locality_of_an_import_is_its_region_whatever_its_label():
    linked = three_regions()
    linked.batch("eu", [RemotePut(at("eu", "web", region_id=None))])
    assert priorities(linked, "web@eu") == [(0, "eu")]
    named = {"resource_names": ["web@eu"]}
    assert linked.api.post("/v3/discovery:endpoints", named, x_artemis_max_stale_ms="499").status_code == 503
