"""Small requests cannot make a node hold much memory, at once or in later reads."""

from __future__ import annotations

import asyncio
import gc
import gzip

import httpx
import orjson
import pytest

from artemis.api.config.settings import HttpSettings
from artemis.api.http import response_cache
from artemis.api.protocols.dns import responder
from artemis.api.service.bounded_cache import BoundedCache
from artemis.api.service.slicing import LIGHT_BATCH_SIZE, SlowlyFreedList
from jepsen_lite.waiting import until_async
from tests.support.http import Api, snake_instance
from tests.support.loopback import LoopbackCluster
from tests.support.sockets import played, serving

MB = 1024 * 1024


@pytest.mark.slow
def test_canary_groups_with_the_same_members_do_not_multiply_a_lookup():
    api, members = Api(LoopbackCluster("n1")["n1"]), [f"i{number}" for number in range(20)]
    instances = [snake_instance("web", member, metadata={"pad": "x" * 60_000}) for member in members]
    api.post("/api/registry/register", {"instances": instances})
    author = {"operatorId": "me", "token": "t", "operation": "o"}
    for number in range(30):
        group = {"serviceId": "web", "appId": f"a{number}", "canaryIps": members}
        api.post("/api/management/canary/update-canary-ips.json", group | author)
    response = api.get("/api/discovery/service.json?serviceId=web&rule=none")
    groups = response.json()["service"]["routeRules"][0]["groups"]
    assert [each["instanceIds"] for each in groups] == [members] * 30
    assert len(groups[0]["instances"]) == 20
    assert len(response.content) < 5 * MB


@played
async def test_the_bodies_of_waiting_writes_count_towards_held_bytes_max(monkeypatch):
    node, waiting, may_continue = LoopbackCluster("n1")["n1"], [], asyncio.Event()
    propose = node.propose

    async def slow_propose(*args, **kwargs):
        waiting.append(args)
        await may_continue.wait()
        return await propose(*args, **kwargs)

    monkeypatch.setattr(node, "propose", slow_propose)
    instances = [snake_instance("web", f"i{number}", metadata={"pad": "x" * 50_000}) for number in range(10)]
    body = gzip.compress(orjson.dumps({"instances": instances}))
    headers = {"content-type": "application/json", "content-encoding": "gzip"}
    async with serving(node, HttpSettings(held_bytes_max=10 * MB)) as site, httpx.AsyncClient(verify=False) as client:
        url = f"http://127.0.0.1:{site.port}/api/registry/register"
        writes = [asyncio.ensure_future(client.post(url, content=body, headers=headers)) for _ in range(6)]
        await until_async(lambda: len(waiting) + sum(each.done() for each in writes) == 6)
        may_continue.set()
        responses = await asyncio.gather(*writes)
    outcomes = sorted((each.status_code, each.headers.get("x-artemis-outcome", "")) for each in responses)
    assert outcomes == [(200, "")] * 2 + [(503, "not-applied")] * 4


def test_the_caches_without_a_setting_stay_within_the_bound_in_the_manual():
    def caches():
        return {id(each): each for each in gc.get_objects() if type(each) is BoundedCache}

    before = caches()
    settings = HttpSettings(consul=True, cache_bytes_max=1, change_cache_bytes_max=1)
    api = Api(LoopbackCluster("n1")["n1"], settings)
    assert api.get("/v1/catalog/services").is_success
    sizes = [cache._bytes_max for key, cache in caches().items() if key not in before]
    total = sum(sizes) - response_cache.LISTS_BYTES_MAX  # the lists are a part of the response cache
    assert 100 * MB < total + responder.CACHE_BYTES_MAX <= (64 + 200) * MB


def large_service(instances):
    node = LoopbackCluster("n1")["n1"]
    found = [snake_instance("web", f"i{number}", group_id="g") for number in range(instances)]
    assert Api(node).post("/api/registry/register", {"instances": found}).is_success
    return node


@pytest.mark.slow
def test_eureka_does_not_find_an_instance_of_a_large_service_that_it_cannot_show():
    api = Api(large_service(LIGHT_BATCH_SIZE))
    api.post("/api/registry/register", {"instances": [snake_instance("web", "portless", port=0, url="")]})
    for path in ("/eureka/apps/web/", "/eureka/instances/"):
        assert [api.get(path + name).status_code for name in ("i0", "portless", "none")] == [200, 404, 404]


@pytest.mark.slow
def test_the_rows_behind_a_rules_shares_count_towards_held_bytes_max():
    node = large_service(1_000)
    rule = {"service_id": "web", "rule": "r", "groups": [{"group_id": "g", "weight": 1}], "reason": "r", "by": "me"}
    assert Api(node).post("/api/rules/set", rule).is_success

    @played
    async def story():
        settings = HttpSettings(held_bytes_max=2 * MB)
        async with serving(node, settings) as site, httpx.AsyncClient(verify=False) as client:
            url = f"http://127.0.0.1:{site.port}/api/traffic"
            responses = await asyncio.gather(*[client.get(url) for _ in range(8)])
            assert 503 in [each.status_code for each in responses]
            assert (await client.get(url)).status_code == 200
            url = f"http://127.0.0.1:{site.port}/api/rules/set"
            responses = await asyncio.gather(*[client.post(url, json=rule | {"dry_run": True}) for _ in range(8)])
            assert (503, "not-applied") in [
                (each.status_code, each.headers.get("x-artemis-outcome")) for each in responses
            ]

    story()


@played
async def test_a_long_list_is_freed_in_slices():
    class Row:
        def __del__(self):
            freed.append(None)

    freed, counts = [], set()
    rows = SlowlyFreedList(Row() for _ in range(3 * LIGHT_BATCH_SIZE))
    del rows
    for _ in range(5):
        counts.add(len(freed))
        await asyncio.sleep(0)
    assert counts == {number * LIGHT_BATCH_SIZE for number in range(4)}
