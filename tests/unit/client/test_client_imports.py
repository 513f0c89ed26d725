"""The Python client with imports and failover, against the application of a node."""

import asyncio

import httpx
import pytest

from artemis.client import ArtemisClient, AsyncArtemisClient, AsyncServiceTransport, ImportStatus, Refused, RetryPolicy
from artemis.client.connection.actions import HttpResponse
from artemis.client.connection.responses import decode_imports
from artemis.client.discovery.disk_cache import DiskCache
from artemis.client.discovery.service_cache import CachedService
from artemis.regions.imports import STALE_AFTER_MS
from jepsen_lite.waiting import until_async
from tests.support.linked_node import EXPORTER_REVISION, at, in_failover, put, three_regions
from tests.support.sockets import played

URL = "http://node.test"
CURRENT = ImportStatus("current", 500, EXPORTER_REVISION)


def client_of(linked, **options):
    return AsyncArtemisClient([URL], transport=httpx.ASGITransport(linked.api.app), **options)


def ids(instances):
    return sorted(each.instance_id for each in instances)


def is_on_disk(directory, service_id, instance_id):
    cached = CachedService(service_id)
    DiskCache(directory).load(cached, 0)
    return instance_id in ids(cached.balancer.by_key.values())


@played
async def test_a_service_has_the_imports_that_it_depends_on():
    linked = in_failover()
    linked.add(at("lab", "web"))
    async with client_of(linked) as client:
        assert (await client.lookup("orders")).imports == {"eu": CURRENT}
        assert (await client.lookup("missing@AP")).imports == {"ap": CURRENT}
        linked.policy("orders", "eu", "ap", min_up=None)
        services = {each.service_id: each.imports for each in await client.services()}
        assert services == {"orders": {"ap": CURRENT, "eu": CURRENT}, "web": {}}

        linked.wait(STALE_AFTER_MS)
        stale = await client.lookup("orders@eu")
        assert (stale.imports["eu"].state, stale.is_held(stale.instances[0])) == ("stale", True)
        with pytest.raises(Refused, match="is reserved"):
            await client.register(at("lab", "orders@eu"))


def test_the_header_may_have_an_unknown_age_and_parameters_of_later_versions():
    value = "eu;state=syncing;age-ms=9007199254740;revision=0, ap; later=1; state=current; age-ms=7; revision=x"
    response = HttpResponse(status=200, headers={"x-artemis-import": value}, body=b"")
    assert decode_imports(response) == {"eu": ImportStatus("syncing", None, 0), "ap": ImportStatus("current", 7, None)}


@played
async def test_follow_and_the_transport_move_with_the_failover_and_the_disk_cache_keeps_it(tmp_path):
    linked = three_regions()
    linked.policy("orders", "eu")
    instances = httpx.MockTransport(lambda request: httpx.Response(200, text=request.url.host))
    async with (
        client_of(linked, cache_dir=tmp_path) as client,
        httpx.AsyncClient(transport=AsyncServiceTransport(client, transport=instances)) as http,
    ):
        orders, remote = await client.follow("orders"), await client.follow("orders@ap")
        assert (await http.get("http://orders/")).text == "10.1.0.1"
        assert (await http.get("http://orders%40ap/")).text == "10.3.0.1"
        linked.remove(at("lab", "orders"))
        linked.add(at("ap", "orders", 2))
        await until_async(lambda: (ids(orders.instances), len(remote.instances)) == (["db-1@eu"], 2))
        assert (await http.get("http://orders/")).text == "10.2.0.1"
        await until_async(
            lambda: is_on_disk(tmp_path, "orders", "db-1@eu") and is_on_disk(tmp_path, "orders@ap", "db-2@ap")
        )

    def restart_during_an_outage():
        outage = httpx.MockTransport(lambda _: httpx.Response(503))
        with ArtemisClient([URL], transport=outage, cache_dir=tmp_path, policy=RetryPolicy(attempts_max=1)) as client:
            return ids(client.follow("orders").instances), ids(client.follow("orders@ap").instances)

    assert await asyncio.to_thread(restart_during_an_outage) == (["db-1@eu"], ["db-1@ap", "db-2@ap"])


@played
async def test_a_zone_of_the_same_name_in_another_region_is_not_preferred():
    linked = in_failover()
    linked.add(at("eu", "orders", 2, zone_id="z2"))
    async with client_of(linked) as client:

        async def picked(service_id, zone_id):
            view = await client.follow(service_id)
            return ids({view.pick(prefer_zone=zone_id) for _ in range(6)})

        assert await picked("orders", "z1") == ["db-1"]
        assert await picked("orders", "z2") == ["db-1", "db-1@eu", "db-2@eu"]
        assert await picked("orders@eu", "z2") == ["db-2@eu"]


@played
async def test_failover_instances_are_known_by_their_origin_and_not_by_their_ids(tmp_path):
    linked = three_regions()
    local = at("lab", "orders", 2, zone_id="z2").replace(instance_id="123@lab")
    linked.add(local)
    linked.batch("eu", put(at("eu", "orders", 2, zone_id="z2").replace(region_id="eu-west-1")))

    def picked(view):
        return ids({view.pick(prefer_zone="z2") for _ in range(6)})

    async with client_of(linked, cache_dir=tmp_path) as watching, client_of(linked) as reading:
        watched = await watching.follow("orders")
        linked.policy("orders", "eu", min_up=3)
        await until_async(lambda: is_on_disk(tmp_path, "orders", "db-2@eu"))
        assert picked(watched) == picked(await reading.follow("orders")) == ["123@lab"]
    restored = CachedService("orders")
    DiskCache(tmp_path).load(restored, 0)
    assert restored.failover_regions == {"eu"}
