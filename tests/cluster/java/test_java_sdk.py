"""The Java SDK 2.0.1 as published, unmodified, on real nodes (``java-client-and-push.md`` 5, 7, 12.1)."""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from typing import Any

import httpx
import pytest

from jepsen_lite.cluster import Cluster
from jepsen_lite.http1 import Lost, NotSent
from jepsen_lite.registry import REGION, ZONE, instances_in
from jepsen_lite.registry import instance as wire_instance
from jepsen_lite.waiting import eventually_async, until_async
from tests.cluster.calls import SETTLE_S, Calls, checked, everybody_lists_everybody, succeeded
from tests.support.java_sdk import HURRIED, Sdk

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.anyio]

TTL_S = 6.0


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory, class_path: str) -> Iterator[Cluster]:
    """Depends on ``class_path``, so that no cluster is started if that fixture skips the test."""
    arguments = ["--default-ttl-ms", str(int(TTL_S * 1_000))]
    with checked(Cluster(tmp_path_factory.mktemp("java-sdk"), arguments=arguments)) as cluster:
        yield cluster


@contextlib.asynccontextmanager
async def sdk(cluster: Cluster, class_path: str, name: str) -> AsyncIterator[Sdk]:
    """A JVM with one client, ``name``, that was given the address of the first node."""
    one = Sdk(cluster.directory / f"{name}.log")
    async with one.running(class_path, REGION, ZONE):
        await one.open(name, cluster.addresses["n1"].url, HURRIED)
        yield one


def instance(service: str, name: str) -> dict[str, Any]:
    return wire_instance(service, name, {"appid": "100001", "build": "2020-12-20", "team": "framework"})


async def on_every_node(calls: Calls, cluster: Cluster, service: str, ids: set[str]) -> None:
    async def attempt() -> None:
        for node in cluster.running():
            assert await calls.ids(node, service) == ids

    await eventually_async(attempt, f"{service} has {len(ids)} instances on every node")


async def cached(watcher: Sdk, service: str, ids: set[str]) -> None:
    async def attempt() -> None:
        assert await watcher.service("watcher", service) == ids

    await eventually_async(attempt, f"the cache of the SDK holds {sorted(ids)}")


async def always_there(calls: Calls, cluster: Cluster, service: str, ids: set[str], seconds: float) -> None:
    """Read on every node that runs and answers: none of the instances is ever missing."""
    end = asyncio.get_running_loop().time() + seconds
    seen = 0
    while asyncio.get_running_loop().time() < end:
        for node in cluster.running():
            with contextlib.suppress(NotSent, Lost):
                found = instances_in(await calls.lookup(node, service))
                if found is not None:
                    assert ids <= {str(one["instanceId"]) for one in found}, f"{node} lost instances"
                    seen += 1
        await asyncio.sleep(0.1)
    assert seen > seconds


def gone_ids(watcher: Sdk) -> Counter[str]:
    """Count how often each instance was removed by a ``delete`` push."""
    left: Counter[str] = Counter()
    before: frozenset[str] = frozenset()
    for event in watcher.events:
        if event.type == "delete":
            left.update(before - event.ids)
        before = event.ids
    return left


async def kill_holder(cluster: Cluster, one: Sdk, plane: str) -> str:
    """Kill the node that has the client's current WebSocket, and return its id."""
    port = one.ports(plane)[-1]
    node = next(name for name, address in cluster.addresses.items() if address.http_port == port)
    await asyncio.to_thread(cluster.kill, node)
    return node


async def registers(calls: Calls, node: str, service: str, name: str) -> None:
    succeeded(await calls.register(node, service, [name]))


async def test_the_sdk_registers_stays_is_told_of_changes_and_leaves(
    cluster: Cluster, calls: Calls, service: str, class_path: str
) -> None:
    async with sdk(cluster, class_path, "owner") as owner, sdk(cluster, class_path, "watcher") as watcher:
        spelled = service.capitalize()
        await watcher.listen("watcher", spelled)
        # More than fit into one answer of 8 KiB to its heartbeat.
        ids = {f"i{number}" for number in range(30)}
        mine = [instance(spelled, one) for one in sorted(ids)]
        await owner.register("owner", mine)
        await on_every_node(calls, cluster, service, ids)
        await cached(watcher, spelled, ids)

        async def both_are_pushed() -> bool:
            """Repeated if necessary, because the lookup after a ``reload`` may find a change before its push."""
            seen = len(watcher.events)
            succeeded(await calls.register("n2", service, ["other"]))
            await until_async(lambda: any("other" in e.ids for e in watcher.events[seen:]), "it hears of it", SETTLE_S)
            succeeded(await calls.unregister("n3", service, ["other"]))
            await until_async(lambda: "other" not in watcher.events[-1].ids, "and that it left", SETTLE_S)
            return {"new", "delete"} <= {event.type for event in watcher.events[seen:]}

        await until_async(both_are_pushed, "another party's instance comes and goes by pushes")

        await always_there(calls, cluster, service, ids, 2.2 * TTL_S)
        assert set(gone_ids(watcher)) == {"other"}
        await owner.unregister("owner", mine)
        await on_every_node(calls, cluster, service, set())
        await cached(watcher, spelled, set())
        for one in (owner, watcher):
            assert one.unexpected_alarms() == []


async def test_the_sdk_is_told_what_operators_take_out_and_how_they_route(
    cluster: Cluster, calls: Calls, service: str, class_path: str
) -> None:
    group = {"serviceId": service, "regionId": REGION, "zoneId": ZONE, "name": "g1", "appId": "1"}
    rule = {"serviceId": service, "name": "my-rule", "status": "active", "strategy": "weighted-round-robin"}
    async with sdk(cluster, class_path, "watcher") as watcher:
        await watcher.listen("watcher", service)
        succeeded(await calls.register("n1", service, ["a", "b"]))
        await cached(watcher, service, {"a", "b"})
        for over, type_, ids in ((False, "delete", {"b"}), (True, "new", {"a", "b"})):
            await calls.pull_out("n3", service, "a", over=over)
            # The event list may still be empty, if the watcher got both instances from its first lookup.
            heard = (type_, frozenset(ids))
            await until_async(
                lambda heard=heard: heard in [(e.type, e.ids) for e in watcher.events[-1:]],
                f"it hears {type_}",
                SETTLE_S,
            )

        groups = [{**group, "status": "active", "weight": 70}]
        await calls.manage("n2", "group/create-route-rule", routeRule=rule, groups=groups)

        async def routed() -> None:
            members = {f"{service}/{REGION}/{ZONE}/g1".lower(): frozenset({"a", "b"})}
            assert (await watcher.routes("watcher", service)).get("my-rule") == members

        await eventually_async(routed, "the SDK has the rule")


async def test_the_sdk_follows_a_canary_and_another_rule_while_groups_change_zones(
    cluster: Cluster, calls: Calls, service: str, class_path: str
) -> None:
    async def post(path: str, **body: Any) -> None:
        async with httpx.AsyncClient(trust_env=False, timeout=SETTLE_S) as http:
            response = await http.post(f"{cluster.addresses['n2'].url}/api/{path}", json=body)
        assert response.json()["response_status"]["status"] == "success", response.text

    async def start(name: str, zone: str) -> None:
        fields = {"region_id": REGION, "service_id": service, "instance_id": name, "url": f"http://{name}.test/"}
        await post(
            "registry/register", instances=[{**fields, "zone_id": zone, "group_id": name[:2], "permanent": True}]
        )

    async def has_weights(**by_rule: dict[str, int]) -> None:
        async def attempt() -> None:
            found = await watcher.weights("watcher", service)
            del found["default-route-rule"]  # the SDK adds it
            assert {
                rule: {" ".join(sorted(ids)): each for ids, each in found[rule].items()} for rule in found
            } == by_rule

        await eventually_async(attempt, f"the SDK has the weights {by_rule}")

    change = {"service_id": service, "by": "ann", "reason": "a test"}
    async with sdk(cluster, class_path, "watcher") as watcher:
        await start("v1-x", "a")
        await start("v2-x", "a")
        await watcher.listen("watcher", service)
        await post("rules/set", **change, rule="colors", canary={"group_id": "v2", "percent": 20})
        await has_weights(colors={"v1-x": 80, "v2-x": 20})
        await start("v1-x", "b")
        await start("v2-y", "c")
        await has_weights(colors={"v1-x": 80, "v2-x": 10, "v2-y": 10})
        await post("rules/set", **change, rule="canary", canary={"group_id": "v2", "percent": 10})
        await start("v1-y", "c")
        await has_weights(
            colors={"v1-x": 40, "v1-y": 40, "v2-x": 10, "v2-y": 10},
            canary={"v1-x": 45, "v1-y": 45, "v2-x": 5, "v2-y": 5},
        )
        await post("rules/rollback", **change, rule="canary", group_id="v2")
        await start("v2-z", "d")
        await has_weights(colors={"v1-x": 40, "v1-y": 40}, canary={"v1-x": 50, "v1-y": 50})


async def test_the_sdk_keeps_its_instances_and_hears_everything_when_nodes_are_killed(
    cluster: Cluster, calls: Calls, service: str, class_path: str
) -> None:
    await everybody_lists_everybody(calls)
    async with sdk(cluster, class_path, "owner") as owner, sdk(cluster, class_path, "watcher") as watcher:
        await watcher.listen("watcher", service)
        ids = {f"i{number}" for number in range(5)}
        await owner.register("owner", [instance(service, one) for one in sorted(ids)])
        await on_every_node(calls, cluster, service, ids)
        await cached(watcher, service, ids)

        await asyncio.to_thread(cluster.kill, await asyncio.to_thread(cluster.leader))
        await always_there(calls, cluster, service, ids, 1.3 * TTL_S)
        await asyncio.to_thread(cluster.heal)

        for one, plane, other in ((watcher, "discovery", "other1"), (owner, "registry", "other2")):
            dead = await kill_holder(cluster, one, plane)
            # While the client has no connection: it has to be told to look up again.
            survivor = next(node for node in cluster.ids if node != dead)
            await eventually_async(
                functools.partial(registers, calls, survivor, service, other), "another party registers"
            )
            ids.add(other)
            await cached(watcher, service, ids)
            await always_there(calls, cluster, service, ids, 1.3 * TTL_S)
            assert one.ports(plane)[-1] != cluster.addresses[dead].http_port
            await asyncio.to_thread(cluster.heal)
        assert gone_ids(watcher) == {}


async def test_instances_of_a_jvm_that_is_killed_end_and_watchers_are_told_once(
    cluster: Cluster, calls: Calls, service: str, class_path: str
) -> None:
    async with sdk(cluster, class_path, "watcher") as watcher, sdk(cluster, class_path, "owner") as owner:
        await watcher.listen("watcher", service)
        ids = {f"i{number}" for number in range(5)}
        succeeded(await calls.register("n1", service, ["stays"]))
        await owner.register("owner", [instance(service, one) for one in sorted(ids)])
        await on_every_node(calls, cluster, service, ids | {"stays"})
        await cached(watcher, service, ids | {"stays"})
        owner.kill()
        killed_at = asyncio.get_running_loop().time()
        await until_async(
            lambda: [e.ids for e in watcher.events[-1:]] == [{"stays"}],
            "all that is left is the other",
            TTL_S + SETTLE_S,
        )
        assert asyncio.get_running_loop().time() - killed_at > TTL_S - 2.0, "a beat was at most a second old"
        await on_every_node(calls, cluster, service, {"stays"})
        assert gone_ids(watcher) == dict.fromkeys(ids, 1)
