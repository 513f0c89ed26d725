"""``/v1/…``: what clients of Consul read."""

from __future__ import annotations

import asyncio
from typing import Any
from urllib.parse import quote

import orjson
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from artemis.api.config.settings import HttpSettings
from artemis.api.http import response_cache
from jepsen_lite.waiting import until_async
from tests.support.examples import examples
from tests.support.hostile import HOSTILE
from tests.support.http import Api, pull_out, snake_instance
from tests.support.loopback import LoopbackCluster

INSTANCES = (
    snake_instance("orders", "o1", ip="10.0.0.1", machine_name="m1", metadata={"tags": "blue,new", "v": "2"}),
    snake_instance("orders", "o2", ip="10.0.0.2", machine_name="m2", status="down", metadata={"weight": "3"}),
    snake_instance("stock", "s1", ip="10.0.0.1", machine_name="m1"),
)


@pytest.fixture
def cluster() -> LoopbackCluster:
    return LoopbackCluster()


@pytest.fixture
def api(cluster: LoopbackCluster) -> Api:
    api = Api(cluster["n1"], HttpSettings(consul=True))
    api.post("/api/registry/register", {"instances": list(INSTANCES)})
    return api


def test_a_service_has_instances_with_checks(api: Api) -> None:
    answer = api.get("/v1/health/service/Orders")
    first, second = answer.json()
    service = {
        "ID": "o1",
        "Service": "orders",
        "Tags": ["blue", "new", "v=2"],
        "Address": "10.0.0.1",
        "Port": 8080,
        "Meta": {"tags": "blue,new", "v": "2"},
        "Weights": {"Passing": 1, "Warning": 1},
        "EnableTagOverride": False,
        "Proxy": {"MeshGateway": {}, "Expose": {}},
        "Connect": {},
        "CreateIndex": 1,
        "ModifyIndex": 1,
    }
    assert first["Service"] == service
    assert (first["Node"]["Node"], first["Node"]["Address"], first["Node"]["Datacenter"]) == ("m1", "10.0.0.1", "dc1")
    assert [each["Checks"][0]["Status"] for each in (first, second)] == ["passing", "critical"]
    headers = {name: value for name, value in answer.headers.items() if name.startswith("x-consul")}
    assert headers == {
        "x-consul-index": "3",
        "x-consul-knownleader": "true",
        "x-consul-lastcontact": "0",
        "x-consul-effective-consistency": "consistent",
    }


@pytest.mark.parametrize(
    ("path", "ids"),
    [
        ("health/service/orders?passing", ["o1"]),
        ("health/service/orders?passing=false&tag=BLUE&tag=v%3D2", ["o1"]),
        ("health/service/orders?tag=red", []),
        ("health/service/none", []),
        ("catalog/service/orders", ["o1", "o2"]),
        ("health/checks/orders", ["o1", "o2"]),
        ("health/state/any", ["", "o1", "o2", "s1"]),
        ("health/state/passing", ["", "o1", "s1"]),
        ("health/service/orders?filter=Service.Weights.Passing==3", ["o2"]),
        ("health/node/M1", ["o1", "s1"]),
        ("health/service/consul", ["consul"]),
        ("health/state/critical", ["o2"]),
        ("health/state/warning", []),
    ],
)
def test_instances_are_chosen(api: Api, path: str, ids: list[str]) -> None:
    found: list[Any] = api.get(f"/v1/{path}").json()
    assert [each["Service"]["ID"] if "Service" in each else each["ServiceID"] for each in found] == ids


def test_an_instance_out_of_traffic_is_in_maintenance(api: Api) -> None:
    pull_out(api, "stock", "s1")
    (shown,) = api.get("/v1/health/service/stock").json()
    checks = [(each["CheckID"], each["Status"]) for each in shown["Checks"]]
    assert checks == [("service:s1", "passing"), ("_service_maintenance:s1", "critical")]
    assert api.get("/v1/health/service/stock?passing").json() == []
    assert [each["ServiceID"] for each in api.get("/v1/health/state/critical").json()] == ["o2", "s1"]


def test_it_is_off_until_it_is_asked_for(cluster: LoopbackCluster) -> None:
    answer = Api(cluster["n1"]).get("/v1/catalog/services")
    assert answer.status_code == 404
    assert "set consul = true" in answer.json()["message"]


def test_lists_and_the_cluster(api: Api) -> None:
    assert api.get("/v1/catalog/services").json() == {
        "consul": [],
        "orders": ["blue", "new", "v=2", "weight=3"],
        "stock": [],
    }
    assert [each["Node"] for each in api.get("/v1/catalog/nodes").json()] == ["n1", "m1", "m2"]
    assert api.get("/v1/catalog/datacenters").json() == ["dc1"]
    assert api.get("/v1/agent/self").json()["Config"].items() >= {"Datacenter": "dc1", "NodeName": "n1"}.items()
    assert api.get("/v1/status/leader").json() == "n1.test:8080"
    assert api.get("/v1/status/peers").json() == ["n1.test:8080"]
    for key in ("?recurse", "a", "fabio/config", "a/b/c/?recurse"):
        answer = api.get(f"/v1/kv/{key}")
        assert (answer.status_code, answer.content, answer.headers["x-consul-index"]) == (404, b"", "1")


@pytest.mark.parametrize(
    ("query", "status"),
    [("filter=x", 400), ("wait=soon", 400), ("dc=other", 500), ("dc=DC1&near=_agent&pretty&cached", 200)],
)
def test_what_cannot_be_answered_is_an_error(api: Api, query: str, status: int) -> None:
    assert api.get(f"/v1/catalog/services?{query}").status_code == status


@pytest.mark.parametrize(
    ("expression", "message"),
    [
        ("Node ==", "syntax error at the end"),
        ("Nod == a", "there is no field 'Nod'; the fields are ID, Node"),
        ("Meta == a", "does not support the operator 'equals'"),
        ("Node matches `(`", "not a valid regular expression"),
        ("Node matches `(\\pL{900}){1}`", "too large"),
        ("not " * 40 + "Node == a", "nested more than 32"),
        (" or ".join(["Node == a"] * 65), "at most 64 comparisons"),
        ("(" * 5_000, "at most 4096 characters"),
    ],
    ids=lambda text: text[:20],
)
def test_a_bad_filter_is_explained(api: Api, expression: str, message: str) -> None:
    answer = api.get(f"/v1/catalog/nodes?filter={quote(expression)}")
    assert answer.status_code == 400
    assert message in answer.json()["message"]


def test_a_pattern_that_would_backtrack_for_ever_is_answered(api: Api) -> None:
    api.post("/api/registry/register", {"instances": [snake_instance("long", metadata={"text": "a" * 200})]})
    expression = quote("Service.Meta.text not matches `^(a+)+b$`")
    assert len(api.get(f"/v1/health/service/long?filter={expression}").json()) == 1


@pytest.mark.parametrize(
    ("method", "path", "reason"),
    [
        ("PUT", "acl/token", "no ACL management"),
        ("PUT", "event/fire/a", "no events"),
        ("GET", "query", "no prepared queries"),
        ("GET", "health/connect/a", "no Connect"),
        ("GET", "coordinate/nodes", "kv, session and txn"),
    ],
)
def test_other_apis_say_that_they_are_not_supported(api: Api, method: str, path: str, reason: str) -> None:
    answer = api.send(method, f"/v1/{path}")
    assert answer.status_code == 501
    assert "is not supported" in answer.json()["message"]
    assert reason in answer.json()["message"]


def test_without_a_majority_only_consistent_reads_fail(api: Api, cluster: LoopbackCluster) -> None:
    cluster.leader_id = None
    answer = api.get("/v1/health/service/orders")
    assert (len(answer.json()), answer.headers["x-consul-knownleader"]) == (2, "false")
    assert api.get("/v1/health/service/orders?consistent").status_code == 503
    cluster["n1"].ready = False
    assert api.get("/v1/health/service/orders?stale").status_code == 503


def test_a_query_waits_for_the_next_change_of_its_service(api: Api) -> None:
    async def get(path: str) -> Any:
        return await api.sending("GET", f"/v1/{path}", content=None, headers={})

    async def register(name: str) -> None:
        body = (
            b'{"instances":[{"region_id":"","zone_id":"z","service_id":"%b","instance_id":"x","ip":"::1","port":1}]}'
            % name.encode()
        )
        headers = {"content-type": "application/json"}
        await api.sending("POST", "/api/registry/register", content=body, headers=headers)

    async def run() -> None:
        assert (await get("health/service/orders?index=1&wait=1m")).headers["x-consul-index"] == "3", "at once"
        assert (await get("health/service/orders?index=99&wait=1m")).headers["x-consul-index"] == "3", "from elsewhere"
        assert (await get("health/service/orders?index=3&wait=10ms")).headers["x-consul-index"] == "3", "after the time"
        for path, name in (("health/service/orders?index=3", "orders"), ("health/service/new?index=6", "new")):
            waiting = asyncio.ensure_future(get(path))
            await until_async(lambda: api.app.state.deps.layer.feed.subscriptions == 1)
            await register("stock")
            assert not waiting.done()
            await register(name)
            answer = await asyncio.wait_for(waiting, 10)
            assert int(answer.headers["x-consul-index"]) > 4
            assert "x" in [each["Service"]["ID"] for each in answer.json()]

    asyncio.run(run())


@pytest.mark.parametrize("path", ["health/service/orders?passing", "catalog/services?stale"])
def test_the_queries_that_a_change_wakes_share_one_build(api, path, monkeypatch):
    builds, collect = [], response_cache.collect
    monkeypatch.setattr(response_cache, "collect", lambda pieces: builds.append(path) or collect(pieces))

    async def run():
        index = (await api.sending("GET", f"/v1/{path}", content=None, headers={})).headers["x-consul-index"]
        targets = [f"/v1/{path}&index={index}&wait={number}m" for number in range(1, 21)]
        waiting = asyncio.gather(*[api.sending("GET", target, content=None, headers={}) for target in targets])
        await until_async(lambda: api.app.state.deps.layer.feed.subscriptions == 20)
        body = orjson.dumps({"instances": [snake_instance("orders", "o3", metadata={"tags": "third"})]})
        await api.sending("POST", "/api/registry/register", content=body, headers={"content-type": "application/json"})
        assert all("third" in response.text for response in await waiting)

    asyncio.run(run())
    assert len(builds) == 2


def test_who_waits_for_a_large_list_is_not_told_of_each_change(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    async def get(path: str) -> Any:
        return await api.sending("GET", f"/v1/{path}", content=None, headers={})

    async def run() -> None:
        index = (await get("catalog/services")).headers["x-consul-index"]
        waiting = asyncio.ensure_future(get(f"catalog/services?index={index}"))
        await until_async(lambda: api.app.state.deps.layer.feed.subscriptions == 1)
        body = orjson.dumps({"instances": [snake_instance("new")]})
        await api.sending("POST", "/api/registry/register", content=body, headers={"content-type": "application/json"})
        await until_async(lambda: api.app.state.deps.layer.feed.subscriptions == 0)
        for _ in range(200):
            await asyncio.sleep(0)
        assert not waiting.done()
        waiting.cancel()

    monkeypatch.setattr(response_cache, "LARGE_REGISTRY", 0)
    monkeypatch.setattr(response_cache, "MAX_AGE_FACTOR", 1e9)
    asyncio.run(run())


@pytest.mark.slow
def test_a_wait_is_bounded() -> None:
    api = Api(LoopbackCluster()["n1"], HttpSettings(consul=True, watch_wait_ms_max=1))
    assert api.get("/v1/catalog/services?index=1&wait=10m").json() == {"consul": []}


@settings(max_examples=examples(15), suppress_health_check=[HealthCheck.too_slow])
@given(st.lists(HOSTILE, min_size=4, max_size=8))
@pytest.mark.slow
def test_no_instance_spoils_the_answers(hostile: list[dict[str, Any]]) -> None:
    api = Api(LoopbackCluster()["n1"], HttpSettings(consul=True))
    api.post("/api/registry/register", {"instances": [*hostile, snake_instance("good", "g1")]})
    assert "good" in api.get("/v1/catalog/services").json()
    checks = api.get("/v1/health/state/any").json()
    assert "g1" in [each["ServiceID"] for each in checks]
    assert api.get("/v1/catalog/nodes").json()
