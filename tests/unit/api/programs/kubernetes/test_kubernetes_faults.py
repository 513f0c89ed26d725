"""The sync on bad days: dead replicas, outages, slow webhooks, and users who edit its objects."""

import asyncio
import json
import time

import httpx2
import pytest

from artemis.api.programs.kubernetes import exporter, informer, sync, writer
from artemis.api.programs.kubernetes.settings import Settings
from artemis.api.programs.mirror import leadership
from jepsen_lite.waiting import until_async
from tests.support.fake_kubernetes import failure
from tests.support.sync_world import IMPORT, NAMESPACE, hurry, new_world

pytestmark = pytest.mark.anyio

A, B, SIX = "192.0.2.1", "192.0.2.2", "2001:db8::1"
SHOP = (NAMESPACE,)


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    hurry(monkeypatch)


def has_web(world):
    world.create_service("web")
    world.put_slice("web-a", {A: True, B: True})


@pytest.mark.slow
async def test_a_standby_takes_over_unnoticed_and_the_replaced_sync_writes_no_more():
    async with new_world() as world:
        has_web(world)
        first = await world.start_ready("db=:80", imports=SHOP)
        second = await world.start_ready("db=:80", imports=SHOP)
        assert (first.status.role, second.status.role) == ("leader", "standby")
        before = await world.client.lookup("web", versions=True)
        lock = "artemis-kubernetes/prod/export/shop"

        async def waiters():
            return (await world.client.request("/api/locks", {"name": lock})).content["locks"][0]["waiter_count"]

        await until_async(waiters, equals=1)
        world.memory.lose_lock(lock)
        await until_async(lambda: (first.status.role, second.writes("renew") > 0), equals=("standby", True))
        assert (await world.client.lookup("web", versions=True)).versions == before.versions
        first.connection.requests.clear()
        world.put_slice("web-a", {A: True})
        await world.register("db", B)
        await until_async(lambda: world.instances("web"), equals={(A, 8080): "up"})
        await until_async(lambda: world.endpoints("db"), equals={(B, 8080): True})
        assert first.writes("unregister") == 0
        assert {each.method for each in first.connection.requests} <= {"GET"}


@pytest.mark.slow
async def test_a_leader_that_is_cut_off_gives_way_to_a_standby(monkeypatch):
    monkeypatch.setattr(leadership, "STEP_DOWN_S", 0.1)
    monkeypatch.setattr(leadership, "TICK_S", 0.05)
    async with new_world() as world:
        has_web(world)
        first = await world.start_ready(imports=SHOP)
        await world.start_ready(imports=SHOP)
        first.connection.set_state("down")
        world.put_slice("web-a", {A: True})
        await until_async(lambda: world.instances("web"), equals={(A, 8080): "up"})
        await until_async(lambda: (first.status.role, first.status.is_ready), equals=("standby", False))


def test_syncs_of_different_namespaces_do_not_wait_for_each_other():
    scopes = [("a",), ("b",), ("a", "b"), ("a", "c"), ("b", "a")]
    names = [sync.lock_name(Settings(cluster="prod", import_namespaces=each)) for each in scopes]
    assert (len(set(names)), names[2]) == (4, names[4])


@pytest.mark.slow
@pytest.mark.parametrize("state", ["down", "silent"])
async def test_during_an_outage_a_removed_instance_is_not_registered_again(state):
    async with new_world() as world:
        has_web(world)
        replica = await world.start_ready(imports=SHOP, ttl_s=1)
        await until_async(
            lambda: len([each for each in replica.connection.requests if "watch" in each.url.params]) >= 2
        )
        replica.connection.set_state(state)
        world.put_slice("web-a", {A: True})
        key = {"region_id": "", "service_id": "web", "instance_id": f"prod:shop:pod-{B}:http"}
        await world.client.request("/api/registry/unregister", body={"instance_keys": [key]})
        renewals = replica.writes("renew")
        await until_async(lambda: replica.writes("renew") > renewals + 3)
        assert await world.instances("web") == {(A, 8080): "up"}
        assert replica.writes("register") == 2


TAKEOVERS = {
    "selector": {"selector": {"app": "billing"}},
    "ports": {"ports": [{"name": "http", "port": 80}]},
    "type": {"type": "LoadBalancer"},
    "equal apply": {
        "metadata": {"annotations": {"kubectl.kubernetes.io/last-applied-configuration": '{"spec":{"a":1}}'}}
    },
}


@pytest.mark.slow
@pytest.mark.parametrize("how", TAKEOVERS)
async def test_a_service_that_somebody_has_taken_over_is_never_changed_or_deleted(how):
    async with new_world() as world:
        await world.register("billing", A)
        replica = await world.start_ready("billing=:8080")
        await until_async(lambda: world.endpoints("billing"), equals={(A, 8080): True})
        theirs = world.edit_service("billing", **TAKEOVERS[how])
        await until_async(lambda: replica.reports("[!]export: Service shop/billing has been taken over"))
        await world.register("billing", B)
        is_still_used = how in ("type", "equal apply")
        await until_async(lambda: len(world.endpoints("billing")), equals=2 if is_still_used else 0)
        await replica.stop()
        await world.start_ready("other")
        await until_async(lambda: world.endpoints("billing"), equals={})
        assert world.service("billing") == theirs


@pytest.mark.slow
async def test_a_takeover_just_before_the_deletion_wins_and_an_annotation_is_none():
    async with new_world() as world:
        replica = await world.start_ready("a=:80", "b=:80")
        await until_async(lambda: bool(world.service("a") and world.service("b")))
        await replica.stop()
        world.edit_service("b", {"annotations": {"cloud.example/neg": "true"}})

        async def take_over(request):
            if request.method == "DELETE" and request.url.path.endswith("/a"):
                world.edit_service("a", selector={"app": "a"})

        await world.start_ready("other", intercept=take_over)
        await until_async(lambda: world.service("b"), equals=None)
        await until_async(lambda: "selector" in world.service("a")["spec"])


async def test_a_service_that_has_moved_into_the_cluster_can_be_imported():
    async with new_world() as world:
        await world.register("billing", A)
        await world.start_ready("billing", imports=SHOP)
        await until_async(lambda: bool(world.service("billing")))
        world.edit_service(
            "billing", {"annotations": IMPORT}, selector={"a": "b"}, ports=[{"name": "http", "port": 80}]
        )
        world.put_slice("billing-pods", {B: True})
        await until_async(lambda: world.instances("billing"), equals={(A, 8080): None, (B, 8080): "up"})


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["hangs", "times out", 403, 422, 500, 504])
async def test_the_failure_of_some_objects_delays_no_other(fault, monkeypatch):
    monkeypatch.setattr(exporter, "FIRST_PASS_STALL_S", 0.1)
    monkeypatch.setattr(writer, "SLOW_S", 0.05)
    monkeypatch.setattr(writer, "CONCURRENCY", 1)

    async def webhook(request):
        if request.method == "POST" and json.loads(request.content)["metadata"].get("name", "").startswith("alpha"):
            if fault == "hangs":
                await asyncio.Event().wait()
            if fault == "times out":
                raise httpx2.ReadTimeout("")
            return failure(fault, "not this one")
        return None

    async with new_world() as world:
        await world.register("zeta", A)
        removed = await world.register("zeta", B)
        replica = await world.start_ready("alpha-1=:80", "alpha-2=:80", "zeta", intercept=webhook)
        await until_async(lambda: len(world.endpoints("zeta")), equals=2)
        await removed.unregister()
        await until_async(lambda: world.endpoints("zeta"), equals={(A, 8080): True})
        if fault != "hangs":
            await until_async(lambda: replica.reports("[!]export: Service shop/alpha-1: "))
        assert replica.status.is_ready


@pytest.mark.slow
@pytest.mark.parametrize("second", ["web-b", "admin-a"], ids=["one Service", "two Services"])
async def test_two_ports_of_one_name_are_both_imported_and_keep_their_ids(second):
    async with new_world() as world:

        async def ids():
            return {each.port: each.instance_id for each in (await world.client.lookup("web")).instances}

        world.create_service("web")
        world.create_service("admin", {**IMPORT, "artemis/service-id": "web"})
        world.put_slice("web-a", {A: True}, 8081)
        replica = await world.start_ready(imports=SHOP)
        world.put_slice(second, {A: True}, 8082)
        plain = f"prod:shop:pod-{A}:http"
        await until_async(ids, equals={8081: plain, 8082: f"{plain}:port=8082"})
        await replica.stop()
        await world.start_ready(imports=SHOP)
        world.put_slice("web-a", {}, 8081)
        await until_async(ids, equals={8082: f"{plain}:port=8082"})


async def test_names_that_would_replace_the_api_server_in_pods_are_refused():
    async with new_world() as world:
        for name in ("kubernetes", "Kubernetes.Service", "kubernetes-dashboard"):
            await world.register(name, A)
        replica = await world.start_ready("*", "db=kubernetes-port-443-tcp:1")
        await until_async(lambda: bool(world.endpoints("kubernetes-dashboard")))
        assert list(world.kubernetes.items(NAMESPACE, "services")) == ["kubernetes-dashboard"]
        assert sum("is reserved" in line for line in replica.status.describe()) == 3


@pytest.mark.slow
async def test_a_service_has_only_the_families_of_its_endpoints():
    async with new_world(["IPv4", "IPv6"]) as world:

        def addresses():
            spec = (world.service("db") or {"spec": {"ipFamilies": [], "clusterIPs": []}})["spec"]
            return dict(zip(spec["ipFamilies"], spec["clusterIPs"], strict=True))

        four = await world.register("db", A)
        await world.start_ready("db")
        await until_async(lambda: list(addresses()), equals=["IPv4"])
        only_four = addresses()
        six = await world.register("db", SIX)
        await until_async(lambda: list(addresses()), equals=["IPv4", "IPv6"])
        await six.unregister()
        await until_async(addresses, equals=only_four)
        await world.register("db", SIX)
        await until_async(lambda: len(addresses()), equals=2)
        only_six = {"IPv6": addresses()["IPv6"]}
        await four.unregister()
        await until_async(lambda: (addresses(), world.endpoints("db")), equals=(only_six, {(SIX, 8080): True}))


async def test_a_service_is_not_given_up_for_a_family_that_the_cluster_lacks():
    async with new_world() as world:
        four = await world.register("db", A)
        replica = await world.start_ready("db")
        await until_async(lambda: bool(world.service("db")))
        uid = world.service("db")["metadata"]["uid"]
        await four.unregister()
        await world.register("db", SIX)
        await until_async(lambda: replica.reports("has IPv6 endpoints, but no such IP"))
        assert world.service("db")["metadata"]["uid"] == uid


async def test_a_deleted_namespace_does_not_make_the_sync_unready(monkeypatch):
    async def without_role(request):
        return failure(403) if "/lab/" in request.url.path else None

    async with new_world() as world:
        replica = await world.start_ready(imports=("shop", "lab"), intercept=without_role, outage_limit_s=0)
        await until_async(
            lambda: replica.reports("[!]import: cannot list and watch Services in namespace lab: HTTP 403")
        )
        await until_async(lambda: replica.reports("[!]import: namespace lab"))
        assert replica.status.is_ready
        # Without any of its Roles, a sync is misconfigured.
        useless = world.start(imports=("lab",), intercept=without_role)
        await until_async(lambda: useless.reports("HTTP 403") and not useless.status.starting)
        assert not useless.status.is_ready


@pytest.mark.parametrize("direction", ["import", "export"])
async def test_a_sync_that_loses_a_role_is_unready_until_it_has_it_again(direction, monkeypatch):
    monkeypatch.setattr(informer, "WATCH_LIMIT_S", 0.05)  # an open watch outlives its Role

    async def without_role(request):
        return failure(403) if "/shop/" in request.url.path else None

    async with new_world() as world:
        world.create_service("web")
        world.put_slice("web-a", {A: True})
        await world.register("billing", B)
        if direction == "import":
            replica = await world.start_ready(imports=("shop", "lab"))
        else:
            replica = await world.start_ready("billing", imports=("lab",))

        async def synced():
            return len(await world.instances("web")) + len(world.endpoints("billing"))

        await until_async(synced, equals=1)
        replica.connection.intercept = without_role
        await until_async(
            lambda: replica.reports(f"[-]{direction}: namespace shop: the sync may no longer"), seconds=20
        )
        assert (await synced(), replica.status.is_ready) == (1, False)
        replica.connection.intercept = None
        await until_async(lambda: replica.status.is_ready)


async def test_unicode_line_breaks_do_not_break_a_watch(caplog):
    async with new_world() as world:
        replica = await world.start_ready(imports=SHOP)
        await until_async(lambda: sum("watch" in each.url.params for each in replica.connection.requests) >= 2)
        world.create_service("web", {**IMPORT, "artemis/metadata.note": "a\x85b\u2028c"})
        world.put_slice("web-a", {A: True})
        await until_async(lambda: world.instances("web"), equals={(A, 8080): "up"})
    assert "cannot list and watch" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("method", ["GET", "POST"])
async def test_retry_after_is_obeyed(method):
    times = []

    async def overloaded(request):
        if request.method == method and request.url.path.endswith("/services"):
            times.append(time.monotonic())
            return failure(429, headers={"retry-after": "1"})
        return None

    async with new_world() as world:
        world.start("db=:80", intercept=overloaded)
        await until_async(lambda: len(times) >= 2)
    assert times[1] - times[0] >= 0.99


async def test_a_watch_that_ends_at_once_is_reopened_after_a_backoff(monkeypatch):
    monkeypatch.setattr(informer, "BACKOFF_S_MAX", 5)
    monkeypatch.setattr(informer, "WATCH_S_MIN", 60)
    times = []

    async def closing(request):
        if "watch" in request.url.params and request.url.path.endswith("/services"):
            times.append(time.monotonic())
            return httpx2.Response(200)
        return None

    async with new_world() as world:
        world.start(imports=SHOP, intercept=closing)
        await until_async(lambda: len(times) >= 6)
    assert times[5] - times[0] >= 0.3  # half of 20 + 40 + 80 + 160 + 320 ms, at the lowest jitter


@pytest.mark.slow
async def test_a_canary_without_a_share_is_not_ready():
    async with new_world() as world:

        async def set_share(percent):
            rule = {"service_id": "db", "rule": "canary", "canary": {"group_id": "canary", "percent": percent}}
            await world.client.request("/api/rules/set", body={**rule, "by": "ann", "reason": "test"})

        await world.register("db", A)
        canary = await world.register("db", B, group_id="canary")
        replica = await world.start_ready("db")
        for percent in (0, 10, 0):
            await set_share(percent)
            await until_async(lambda: world.endpoints("db"), equals={(A, 8080): True, (B, 8080): percent > 0})
        await canary.unregister()
        await until_async(lambda: len(world.endpoints("db")), equals=1)
        await replica.stop()
        await world.start_ready("db")
        since = len(world.kubernetes.log)
        await world.register("db", B, group_id="canary")
        await until_async(lambda: world.endpoints("db"), equals={(A, 8080): True, (B, 8080): False})
        assert len(world.kubernetes.log) == since + 1  # it was never ready


async def test_a_weight_of_0_is_ready_only_while_no_other_instance_is():
    async with new_world() as world:
        other = await world.register("db", A)
        await world.start_ready("db")
        await world.register("db", B, metadata={"weight": "0"})
        await until_async(lambda: world.endpoints("db"), equals={(A, 8080): True, (B, 8080): False})
        await other.unregister()
        await until_async(lambda: world.endpoints("db"), equals={(B, 8080): True})
