"""Consul's blocking queries wake when their response changes, and not before."""

import asyncio

import orjson
import pytest

from artemis.api.http import response_cache
from artemis.checks.commands import CheckedRegistration, RegisterChecked
from jepsen_lite.waiting import until_async
from tests.support.consul_agent import SETTINGS, WEB, A, Host, put
from tests.support.http import Api
from tests.support.linked_node import LinkedNode, at, in_failover
from tests.support.loopback import LoopbackCluster
from tests.support.sockets import played


async def watch(linked, path):
    """Returns the response to ``path``, and the task of a query that blocks on its index."""

    def get(query=""):
        return linked.api.sending("GET", f"/v1/{path}{query}", content=None, headers={})

    before = await get()
    waiting = asyncio.ensure_future(get(f"{'&' if '?' in path else '?'}index={before.headers['x-consul-index']}"))
    await until_async(lambda: linked.api.app.state.deps.layer.feed.subscriptions == 1)
    return before, waiting


@pytest.mark.parametrize("path", ["catalog/services", "health/state/any", "health/service/orders"])
@played
async def test_the_first_registration_of_a_cluster_raises_the_index(path):
    linked = LinkedNode()
    before, waiting = await watch(linked, path)
    linked.add(at("lab", "orders"))
    after = await waiting
    assert after.json() != before.json()
    assert int(after.headers["x-consul-index"]) > int(before.headers["x-consul-index"]) > 0


@pytest.mark.parametrize(
    ("path", "unseen", "seen"),
    [
        ("catalog/services", at("lab", "orders", 2), at("lab", "stock")),
        ("health/service/orders?passing", at("lab", "orders", 2, status="down"), at("lab", "orders", 2)),
        ("health/service/orders?tag=a", at("lab", "orders", 2), at("lab", "orders", 3, metadata={"tags": "a"})),
        ("health/state/critical", at("lab", "orders", 2), at("lab", "orders", 2, status="down")),
        ("catalog/services?dc=eu", at("ap", "stock"), at("eu", "billing")),
    ],
)
@played
async def test_a_query_sleeps_through_a_change_that_it_does_not_show(path, unseen, seen):
    linked = in_failover()
    feed = linked.api.app.state.deps.layer.feed
    before, waiting = await watch(linked, path)
    linked.add(unseen)
    for _ in range(100):
        await asyncio.sleep(0)
    assert (waiting.done(), feed.subscriptions) == (False, 1)
    linked.add(seen)
    assert (await waiting).json() != before.json()


@pytest.mark.parametrize("query", ["", "?dc=eu"])
@played
async def test_the_list_of_checks_that_traefik_watches_shows_a_replacement_in_another_region(query):
    linked = in_failover()
    before, waiting = await watch(linked, f"health/state/any{query}")
    linked.add(at("eu", "orders", 2))
    linked.remove(at("eu", "orders", 1))
    assert (await waiting).json() != before.json()


@played
async def test_the_list_of_checks_shows_a_permanent_instance_that_moves():
    linked = LinkedNode()
    linked.commit(RegisterChecked((CheckedRegistration(at("lab", "orders"), 0, ()),)))
    before, waiting = await watch(linked, "health/state/any")
    linked.commit(RegisterChecked((CheckedRegistration(at("lab", "orders", port=81), 0, ()),)))
    assert (await waiting).json() != before.json()


WATCHED = ["health/service/web", "catalog/services", "health/state/any", f"catalog/node/{A}", "kv/a", "kv/?recurse"]


def lagging_follower(path):
    """A cluster whose member n2 has missed a removal, the ``get`` of that member, and the indexes before and after."""
    cluster = LoopbackCluster("n1", "n2")
    leader, follower = (Host(Api(cluster[name], SETTINGS), A, x_artemis_timeout_ms="200") for name in ("n1", "n2"))
    path += "&" if "?" in path else "?"

    def get(query, host=follower):
        return asyncio.run(host.sending("GET", f"{path}{query}"))

    for target, body in ("agent/service/register", WEB), ("kv/a", 1), ("kv/b", 1), ("session/create", {}):
        put(leader, target, body).raise_for_status()
    before = get("", leader).headers["x-consul-index"]
    cluster["n2"].follows = False
    for target, body in ("agent/service/deregister/web-1", None), ("kv/a", 2), ("session/create", {}):
        put(leader, target, body).raise_for_status()
    return cluster, get, before, get("", leader).headers["x-consul-index"]


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["", "&stale"])
@pytest.mark.parametrize("path", [*WATCHED, "session/list"])
def test_a_member_that_lags_never_takes_a_watcher_back_in_time(path, mode):
    cluster, get, before, after = lagging_follower(path)
    cluster["n2"].cut_off = True
    assert get(f"index={after}&wait=10ms{mode}").status_code in (500, 503)
    # It still serves those who have seen no more than it has.
    assert get(f"index={before}&wait=10ms&stale").headers["x-consul-index"] == before
    cluster["n2"].cut_off = False
    assert get(f"index={after}&wait=10ms{mode}").headers["x-consul-index"] == after


@pytest.mark.parametrize("mode", ["", "&stale"])
@pytest.mark.parametrize("path", WATCHED)
def test_a_watcher_from_another_cluster_gets_a_lower_index_that_a_quorum_confirms(path, mode):
    _, get, _, after = lagging_follower(path)
    assert get(f"index=1000&wait=10ms{mode}").headers["x-consul-index"] == after


# APISIX reads its upstreams again when one of these two queries returns.


def unchecked(node="a", **fields):
    return {"Node": node, "Address": "10.0.0.1", "Service": {"Service": "db", "ID": "db", "Port": 1}, **fields}


CHANGES_WITHOUT_A_CHECK = {
    "added": ("catalog/register", unchecked(Service={"Service": "db", "ID": "new"})),
    "added by an agent": ("agent/service/register", {"Name": "db", "ID": "new"}),
    "removed": ("catalog/deregister", {"Node": "a", "ServiceID": "db"}),
    "new port": ("catalog/register", unchecked(Service={"Service": "db", "ID": "db", "Port": 2})),
    "new address": ("catalog/register", unchecked(Service={"Service": "db", "Port": 1, "Address": "10.0.0.8"})),
    "new address of its node": ("catalog/register", {"Node": "a", "Address": "10.0.0.9"}),
}


async def write(linked, path, body):
    response = await linked.api.sending("PUT", f"/v1/{path}", content=orjson.dumps(body), headers={})
    assert response.status_code == 200, response.text


async def with_unchecked_instances(others=0):
    linked = LinkedNode()
    for node in "ab":
        await write(linked, "catalog/register", unchecked(node))
    await write(linked, "agent/service/register", {"Name": "db", "ID": "first"})
    for start in range(0, others, 500):
        linked.add(*(at("lab", f"other-{number // 50}", number % 50) for number in range(start, start + 500)))
    return linked


async def is_waiting(linked, waiting):
    for _ in range(300):
        await asyncio.sleep(0)
    return not waiting.done() and linked.api.app.state.deps.layer.feed.subscriptions == 1


@pytest.mark.parametrize("change", CHANGES_WITHOUT_A_CHECK)
@pytest.mark.parametrize(
    ("query", "others"),
    [
        ("", 0),
        ("?stale", 0),
        pytest.param("", 4_500, marks=pytest.mark.repetition),
        pytest.param("", 5_500, marks=pytest.mark.slow),
    ],
)
@played
async def test_the_list_of_checks_returns_for_an_instance_without_one(change, query, others, monkeypatch):
    # A large list is rebuilt after a multiple of its build time, which on a busy machine exceeds the deadline.
    monkeypatch.setattr(response_cache, "MAX_AGE_FACTOR", 1)
    linked = await with_unchecked_instances(others)
    before, waiting = await watch(linked, f"health/state/any{query}")
    await write(linked, *CHANGES_WITHOUT_A_CHECK[change])
    after = await waiting  # the deadline of the test is well below the query's own wait
    assert int(after.headers["x-consul-index"]) > int(before.headers["x-consul-index"])


@pytest.mark.parametrize("change", CHANGES_WITHOUT_A_CHECK)
@pytest.mark.parametrize("path", ["catalog/services", "health/state/critical", "health/state/any?node-meta=rack:1"])
@played
async def test_other_lists_sleep_through_an_instance_without_a_check(change, path):
    linked = await with_unchecked_instances()
    _, waiting = await watch(linked, path)
    await write(linked, *CHANGES_WITHOUT_A_CHECK[change])
    assert await is_waiting(linked, waiting)
    waiting.cancel()


@played
async def test_the_list_of_checks_sleeps_through_a_repeated_registration_without_a_check():
    linked = await with_unchecked_instances()
    _, waiting = await watch(linked, "health/state/any")
    await write(linked, "agent/service/register", {"Name": "db", "ID": "first"})
    assert await is_waiting(linked, waiting)
    waiting.cancel()
