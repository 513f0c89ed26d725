"""Blocking queries for the catalog, as thousands of Spring Cloud applications send them. Time is virtual."""

from __future__ import annotations

import asyncio
import random
from functools import wraps
from hashlib import sha256
from typing import NamedTuple

import orjson
import pytest

from artemis.access.tokens import ExtendedToken, PutExtendedToken
from artemis.api.config.settings import AccessSettings, HttpSettings
from artemis.api.http import response_cache
from artemis.api.protocols.consul import queries, service_names
from artemis.api.protocols.consul.rows import Rows
from artemis.api.service.discovery import rounds
from tests.support.http import Api, snake_instance
from tests.support.linked_node import at, three_regions
from tests.support.linked_regions import WarpingLoop
from tests.support.loopback import LoopbackCluster

SERVICES = "catalog/services"
SETTINGS = HttpSettings(consul=True, rate_limiting=False)


def in_virtual_time(test):
    @wraps(test)
    def run(*arguments, **named):
        with asyncio.Runner(loop_factory=WarpingLoop) as runner:
            runner.run(test(*arguments, **named))

    return run


class Read(NamedTuple):
    status: int
    index: int
    body: bytes
    seconds: float


class Member:
    def __init__(self, node, settings=SETTINGS, api=None):
        self.node, self.api = node, api or Api(node, settings)

    async def read(self, path, **headers):
        clock = asyncio.get_running_loop().time
        began = clock()
        response = await self.api.sending("GET", f"/v1/{path}", content=None, headers=headers)
        index = int(response.headers.get("x-consul-index", 0))
        return Read(response.status_code, index, response.content, clock() - began)

    async def watch(self, path, wait="1m", index=None, **headers):
        """Start a blocking query, by default with the current index, and return its task once it waits."""
        index = index or (await self.read(path, **headers)).index
        target = f"{path}{'&' if '?' in path else '?'}index={index}&wait={wait}"
        task = asyncio.ensure_future(self.read(target, **headers))
        await asyncio.sleep(0.001)
        return task

    async def write(self, method, path, body=None, *, checked=True):
        content, headers = orjson.dumps(body), {"content-type": "application/json"}
        response = await self.api.sending(method, path, content=content, headers=headers)
        assert response.is_success or not checked, response.text

    async def register(self, service, number=1, *tags):
        fields = {"ID": f"{service.lower()}-{number}", "Service": service, "Port": 80, "Tags": tags}
        await self.write("PUT", "/v1/catalog/register", {"Node": "host", "Address": "10.0.0.1", "Service": fields})

    async def deregister(self, service, number=1):
        await self.write("PUT", "/v1/catalog/deregister", {"Node": "host", "ServiceID": f"{service.lower()}-{number}"})


async def two_members():
    cluster = LoopbackCluster("n1", "n2")
    leader, follower = Member(cluster["n1"]), Member(cluster["n2"])
    await leader.register("orders")
    return leader, follower


# The list of services


async def change_at_random(rng, member):
    service, number = rng.choice(("a", "A", "b", "c", "consul")), rng.randrange(3)
    author = {"by": "ann", "reason": "a test"}
    native = snake_instance(service, f"n{number}", group_id=rng.choice("gh"), metadata={"tags": rng.choice("xxy")})
    match rng.randrange(8):
        case 0 | 1:
            await member.register(service, number, *rng.sample("xy", rng.choice((0, 0, 1))))
        case 2:
            await member.deregister(service, number)
        case 3:
            await member.write("POST", "/api/registry/register", {"instances": [native]})
        case 4:
            key = {name: native[name] for name in ("region_id", "service_id", "instance_id")}
            await member.write("POST", "/api/registry/unregister", {"instance_keys": [key]})
        case 5:
            target = {name: native[name] for name in ("region_id", "service_id", "instance_id")}
            verb = rng.choice(("pull-out", "bring-back"))
            await member.write("POST", f"/api/{verb}", {"instance": target, **author}, checked=False)
        case 6:
            groups = [{"group_id": group, "weight": rng.randrange(1, 3)} for group in "gh"]
            rule = {"service_id": service, "rule": "canary", "groups": groups, **author}
            await member.write("POST", "/api/rules/set", rule, checked=False)
        case 7:
            node = {"Node": "host", "Address": "10.0.0.1", "NodeMeta": {"rack": str(number)}}
            await member.write("PUT", "/v1/catalog/register", node)


@pytest.mark.slow
@pytest.mark.ci_sample(2)
@pytest.mark.parametrize("seed", range(6))
@in_virtual_time
async def test_the_list_is_right_and_no_client_waits_with_an_outdated_one(seed, monkeypatch):
    rng = random.Random(seed)
    if seed % 2:  # reach the bounds of what is compared incrementally, and of what is remembered
        monkeypatch.setattr(service_names, "LIGHT_BATCH_SIZE", 2)
        monkeypatch.setattr(service_names, "REMEMBERED_CHANGES_MAX", 2)
    leader, follower = await two_members()
    follower.node.follows = False
    seen, held = [], 0
    for _ in range(60):
        for _ in range(rng.choice((1, 1, 2, 4))):
            await change_at_random(rng, leader)
            seen.append(await leader.read(SERVICES))
        # With a rule in the request, the body is built from all instances.
        expected = await leader.read(f"{SERVICES}?rule=canary")
        assert seen[-1].body == expected.body
        if rng.random() < 0.1:
            follower.node.install_snapshot(leader.node)
        earlier = rng.choice(seen[-5:])
        found = await follower.read(f"{SERVICES}?index={earlier.index}&wait=2s")
        assert (found.index, found.body) == (expected.index, expected.body)
        if orjson.loads(earlier.body) != orjson.loads(expected.body):
            assert found.seconds <= rounds.DELAY_S
        held += earlier.index < found.index and found.seconds >= 2
    assert held


@pytest.mark.slow
@in_virtual_time
async def test_watchers_wait_through_a_deploy_and_return_for_a_new_name_or_tag(monkeypatch):
    monkeypatch.setattr(queries, "DIGEST_INSTANCES_MAX", 0)  # the size of the registry makes no difference
    leader, follower = await two_members()
    for change, shown in ((("stock", 1), b'"stock"'), (("orders", 9, "blue"), b'"blue"')):
        watchers = [await follower.watch(SERVICES) for _ in range(20)]
        follower.node.follows = False
        await leader.register("orders", 2)
        await leader.deregister("orders", 2)
        follower.node.catch_up()
        follower.node.follows = True
        await asyncio.sleep(5)
        assert not any(each.done() for each in watchers)
        listed = await follower.api.sending("GET", "/api/status/listeners", content=None, headers={})
        assert [each["behind"] for each in listed.json()["listeners"]] == [0] * 20
        await leader.register(*change)
        assert all(shown in each.body and each.seconds < 5.1 for each in await asyncio.gather(*watchers))


@in_virtual_time
async def test_a_client_with_an_old_index_and_the_current_body_waits_only_if_its_wait_is_short():
    leader, _ = await two_members()
    before = await leader.read(SERVICES)
    await leader.register("orders", 2)
    found = await (await leader.watch(SERVICES, "2s", before.index))
    assert (found.body, found.index > before.index) == (before.body, True)
    assert 2 <= found.seconds <= 2 + 2 / 16
    for path, wait in ((SERVICES, "3s"), ("health/service/orders", "2s")):
        assert (await (await leader.watch(path, wait, before.index))).seconds == 0


@in_virtual_time
async def test_a_client_that_saw_a_passing_state_elsewhere_gets_the_list_at_once():
    leader, follower = await two_members()
    before = await follower.read(SERVICES)
    follower.node.follows = False
    await leader.register("orders", 2, "blue")
    passing = await leader.read(SERVICES)
    await leader.deregister("orders", 2)
    follower.node.catch_up()
    found = await (await follower.watch(SERVICES, "2s", passing.index))
    assert (found.body, found.seconds) == (before.body, 0)


@pytest.mark.slow
@in_virtual_time
async def test_a_change_is_encoded_once_and_only_for_its_service(monkeypatch):
    leader, _ = await two_members()
    await leader.write("POST", "/api/registry/register", {"instances": [snake_instance(f"s{n}") for n in range(600)]})
    watchers = [await leader.watch(SERVICES) for _ in range(20)]
    encoded, builds, name_and_tags, collect = [], [], Rows.name_and_tags, response_cache.collect
    monkeypatch.setattr(Rows, "name_and_tags", lambda *given: encoded.append(given[1]) or name_and_tags(*given))
    monkeypatch.setattr(response_cache, "collect", lambda pieces: builds.append(pieces) or collect(pieces))
    await leader.register("orders", 2)
    await leader.read(SERVICES)
    assert (encoded, len(builds)) == (["orders"], 0)
    await leader.register("stock")
    assert {len(orjson.loads(each.body)) for each in await asyncio.gather(*watchers)} == {603}
    assert (encoded, len(builds)) == (["orders", "stock"], 1)


@in_virtual_time
async def test_a_limited_token_wakes_only_for_its_services_until_its_limit_changes():
    node = LoopbackCluster("n1")["n1"]
    admin = Member(node)
    member = Member(node, HttpSettings(consul=True, access=AccessSettings(mode="enforce")))

    async def allow(*prefixes):
        token = ExtendedToken("shop", sha256(b"secret").digest(), "read", read_services=prefixes)
        await node.propose(PutExtendedToken(token), timeout_ms=1_000)

    await allow("shop-")
    watcher = await member.watch(SERVICES, **{"x-consul-token": "secret"})
    await admin.register("bank-core")
    await asyncio.sleep(1)
    await admin.register("shop-cart")
    found = await watcher
    assert (orjson.loads(found.body), found.seconds >= 1) == ({"shop-cart": []}, True)
    watcher = await member.watch(SERVICES, **{"x-consul-token": "secret"})
    await allow("bank-")
    await asyncio.sleep(0.1)
    await admin.register("bank-core", 2)
    found = await watcher
    assert (orjson.loads(found.body), found.seconds < 1) == ({"bank-core": []}, True)


@in_virtual_time
async def test_each_datacenter_has_its_own_list_and_watchers():
    linked = three_regions()
    member = Member(linked.node, api=linked.api)
    paths = {"lab": SERVICES, "eu": f"{SERVICES}?dc=eu", "ap": f"{SERVICES}?dc=ap"}
    watchers = {region: await member.watch(path) for region, path in paths.items()}
    for region, watcher in watchers.items():
        linked.add(at(region, "orders", 2))
        await asyncio.sleep(1)
        assert not watcher.done()
        linked.add(at(region, "mail", 3, metadata={"tags": region}))
        assert orjson.loads((await watcher).body)["mail"] == [region]
    watcher = await member.watch(SERVICES)
    linked.add(at("eu", "orders", 4, metadata={"tags": "standby"}))
    linked.policy("orders", "eu", min_up=9)
    assert orjson.loads((await watcher).body)["orders"] == ["standby"]


# The deadline


@pytest.mark.slow
@pytest.mark.parametrize("path", [SERVICES, "catalog/nodes", "health/state/any", "health/service/orders?passing"])
@pytest.mark.parametrize("is_large", [False, True])
@pytest.mark.parametrize("wait_s", [2, 5])
@in_virtual_time
async def test_no_query_outlasts_its_wait_by_more_than_a_sixteenth_and_one_build(path, is_large, wait_s, monkeypatch):
    build_s, collect, name_and_tags = 0.7, response_cache.collect, Rows.name_and_tags

    def slowly(function):
        async def slow(*arguments):
            result = await function(*arguments)
            await asyncio.sleep(build_s)
            return result

        return slow

    leader, _ = await two_members()
    await leader.read(path)
    if path == SERVICES:
        monkeypatch.setattr(Rows, "name_and_tags", slowly(name_and_tags))
    else:
        monkeypatch.setattr(response_cache, "collect", slowly(collect))
    if is_large:
        monkeypatch.setattr(response_cache, "LARGE_REGISTRY", 0)
        monkeypatch.setattr(queries, "DIGEST_INSTANCES_MAX", 0)

    async def deploy():
        for number in range(2, 1_000):
            await leader.register("orders", number)
            await asyncio.sleep(0.31)

    async def watch(delay_s):
        await asyncio.sleep(delay_s)
        index = leader.node.registry.revision + 1
        found = await (await leader.watch(path, f"{wait_s}s", index))
        assert found.status == 200
        assert found.seconds <= wait_s * 17 / 16 + build_s
        return found

    deploying = asyncio.ensure_future(deploy())
    responses = await asyncio.gather(*[watch(0.1 + 0.13 * number) for number in range(40)])
    deploying.cancel()
    if path == "health/state/any":
        assert len({each.index for each in responses}) > 1


@pytest.mark.slow
@in_virtual_time
async def test_a_list_that_was_being_built_at_the_deadline_has_the_index_of_its_state(monkeypatch):
    leader, _ = await two_members()
    collect = response_cache.collect

    async def slow_collect(pieces):
        result = await collect(pieces)
        await asyncio.sleep(1)
        return result

    async def add_node(name):
        await leader.write("PUT", "/v1/catalog/register", {"Node": name, "Address": "10.0.0.2"})

    monkeypatch.setattr(response_cache, "collect", slow_collect)
    monkeypatch.setattr(response_cache, "LARGE_REGISTRY", 0)
    watcher = await leader.watch("catalog/nodes", "2s")
    await asyncio.sleep(1.5)
    await add_node("first")
    await asyncio.sleep(0.1)
    await add_node("second")
    found = await watcher
    assert (b"first" in found.body, b"second" in found.body) == (True, False)
    following = await (await leader.watch("catalog/nodes", "1m", found.index))
    assert (b"second" in following.body, following.seconds < 2) == (True, True)


# Quorum rounds


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "is_shared"),
    [
        (SERVICES, True),
        ("health/service/orders?passing", True),
        ("catalog/nodes?dc=dc1", True),
        (f"{SERVICES}?consistent", False),
        (f"{SERVICES}?stale&max_stale=1s", False),
        ("kv/config?recurse", False),
        ("session/list", False),
    ],
)
@in_virtual_time
async def test_queries_for_the_catalog_share_their_quorum_rounds(path, is_shared):
    leader, follower = await two_members()
    await leader.write("PUT", "/v1/kv/config/a", "1")
    index = (await follower.read(path)).index
    before = follower.node.barriers
    watchers = [await follower.watch(path, "2s", index) for _ in range(30)]
    assert all(2 <= round(each.seconds, 2) <= 2 + 2 / 16 for each in await asyncio.gather(*watchers))
    rounds_used = follower.node.barriers - before
    assert rounds_used == 1 if is_shared else rounds_used >= 30


@pytest.mark.parametrize("path", [SERVICES, "health/service/stock", "health/state/any"])
@pytest.mark.parametrize("wait", ["10ms", "1s", "1m"])
@in_virtual_time
async def test_a_lagging_followers_query_misses_no_earlier_write(path, wait):
    leader, follower = await two_members()
    index = (await follower.read(path)).index
    follower.node.follows, follower.node.delay_ms = False, 100
    # This query's round is running when the write is made, so it is too early for the next query.
    earlier = await follower.watch("health/service/orders", index=index)
    await asyncio.sleep(rounds.DELAY_S + 0.05)
    catch_up, follower.node.catch_up = follower.node.catch_up, dict
    await leader.write("POST", "/api/registry/register", {"instances": [snake_instance("stock")]})
    watcher = await follower.watch(path, wait, index)
    await asyncio.sleep(0.06)
    follower.node.catch_up = catch_up
    found = await watcher
    assert (b"stock" in found.body, found.seconds < 0.5) == (True, True)
    earlier.cancel()


@pytest.mark.parametrize("path", [SERVICES, "health/service/stock"])
@pytest.mark.parametrize("wait_ms", [500, 1_000, 2_000])
@in_virtual_time
async def test_a_follower_has_its_rounds_timeout_and_the_whole_wait_to_catch_up(path, wait_ms):
    leader, follower = await two_members()
    index = (await follower.read(path)).index
    follower.node.follows, follower.node.delay_ms = False, 60_000
    await leader.register("stock")
    watcher = await follower.watch(path, f"{wait_ms}ms", index)
    await asyncio.sleep((SETTINGS.request_timeout_ms / 2 + wait_ms - 100) / 1000)
    follower.node.catch_up()
    assert b"stock" in (await watcher).body


@pytest.mark.parametrize("path", [SERVICES, "health/state/any"])
@in_virtual_time
async def test_a_query_that_an_old_change_wakes_still_waits_for_its_round(path):
    leader, follower = await two_members()
    index = (await follower.read(path)).index
    follower.node.follows = False
    await leader.write("POST", "/api/registry/register", {"instances": [snake_instance("first")]})
    first_entries = len(leader.node.cluster.log)
    await leader.write("POST", "/api/registry/register", {"instances": [snake_instance("second")]})
    watcher = await follower.watch(path, index=index)
    log = follower.node.cluster.log
    later, log[first_entries:] = log[first_entries:], []
    follower.node.catch_up()
    log += later
    found = await watcher
    assert (b"second" in found.body, found.seconds < rounds.DELAY_S) == (True, True)


@pytest.mark.parametrize(("after_s", "delay_s"), [(0.01, 0.1), (0.3, 0.05), (1, 0)])
@in_virtual_time
async def test_a_change_is_delayed_by_one_round_at_most(after_s, delay_s):
    leader, follower = await two_members()
    index = (await follower.read(SERVICES)).index
    follower.node.delay_ms = 100
    watcher = await follower.watch(SERVICES, index=index)
    await asyncio.sleep(after_s)
    await leader.register("stock")
    assert (await watcher).seconds == pytest.approx(after_s + delay_s, abs=0.005)


@pytest.mark.slow
@in_virtual_time
async def test_without_a_quorum_a_query_falls_back_and_an_unready_member_refuses_at_once():
    _, follower = await two_members()
    before = await follower.read(SERVICES)
    watcher = await follower.watch(SERVICES, "2s")
    follower.node.cut_off = True
    assert (await watcher)[:3] == before[:3]
    follower.node.ready = False
    found = await (await follower.watch(SERVICES, "2s", before.index))
    assert (found.status, found.seconds) == (503, 0)
