"""One watch for a whole client, whatever processes, threads and event loops its views are used in."""

from __future__ import annotations

import asyncio
import gc
import sys
import threading
import time
from types import SimpleNamespace

import httpx
import pytest

from artemis.client import ArtemisClient, AsyncArtemisClient, Instance, Put, RetryPolicy, ServiceView
from artemis.client.runtime.base import Environment
from artemis.client.testing import registry
from jepsen_lite.waiting import until
from tests.support.fake_cluster import NODES
from tests.support.forks import holds_in_child
from tests.support.polling import DEADLINE_S, FEED, POLICY, Blocking, PollingCluster, ids


def test_a_forked_child_goes_on_with_its_own_watch() -> None:
    cluster = PollingCluster()
    cluster.register("orders", "a")
    with ArtemisClient(NODES, transport=httpx.MockTransport(cluster.handle), policy=POLICY) as client:
        orders = client.follow("orders")
        assert holds_in_child(lambda: _sees_a_change(cluster, orders))
        assert ids(orders) == {"a"}
        cluster.closed = True


def _sees_a_change(cluster: PollingCluster, orders: ServiceView) -> bool:
    """In the child, whose copy of the cluster is its own."""
    cluster._lock = threading.RLock()
    cluster.register("orders", "b")
    deadline = time.monotonic() + DEADLINE_S
    while time.monotonic() < deadline:
        if ids(orders) == {"a", "b"}:
            return True
        time.sleep(0.01)
    return False


def test_in_an_outage_a_forked_child_waits_once_and_then_has_the_stale_caches() -> None:
    waited_s = []

    async def wait(event, timeout_s):
        if threading.current_thread() is threading.main_thread():
            waited_s.append(timeout_s)
        event.wait(timeout_s)

    def refuse(request):
        raise httpx.ConnectError("Connection refused")

    def reads_the_caches() -> bool:
        transport.handler = refuse
        waited_s.clear()
        found = ids(orders), [list(view) for view in key_views], orders.stale, [view.stale for view in key_views]
        return found == ({"a"}, [["x"], ["x"]], True, [True, True]) and len(waited_s) <= 1 and sum(waited_s) <= 6

    with registry() as memory:
        transport = httpx.MockTransport(lambda request: memory.answer(request, request.read()).result())
        client = ArtemisClient(NODES, transport=transport, policy=POLICY, runtime=Environment(wait=wait))
        with client:
            client.register(Instance(service_id="orders", instance_id="a", url="http://a/"))
            client.keys.transaction([Put("a/x", "1"), Put("b/x", "1")])
            orders = client.follow("orders")
            key_views = [client.keys.follow("a/"), client.keys.follow("b/")]
            assert holds_in_child(reads_the_caches)


def test_a_forked_child_starts_only_the_watches_that_it_reads() -> None:
    cluster = PollingCluster()
    app = Blocking(cluster)
    orders = app.follow("orders")

    def starts_a_thread_with_its_first_read() -> bool:
        cluster._lock = threading.RLock()
        app.client.lookup("orders")
        before = threading.active_count()
        return (before, orders.stale, threading.active_count()) == (1, False, 2)

    assert holds_in_child(starts_a_thread_with_its_first_read)
    cluster.closed = True
    app.close()


def test_in_a_second_event_loop_a_view_is_stale_until_follow_has_returned() -> None:
    cluster = PollingCluster()
    client = AsyncArtemisClient(NODES, transport=httpx.MockTransport(cluster.handle_async), policy=POLICY)
    orders = asyncio.run(client.follow("orders"))
    cluster.register("orders", "a")

    async def second() -> None:
        assert (ids(orders), orders.stale) == (set(), True)
        await client.follow("orders")
        assert (ids(orders), orders.stale) == ({"a"}, False)
        await client.close()

    asyncio.run(second())


def test_a_view_keeps_its_client_open() -> None:
    cluster = PollingCluster()
    orders = Blocking(cluster).follow("orders")
    gc.collect()
    cluster.register("orders", "a")
    until(lambda: ids(orders) == {"a"})
    cluster.closed = True
    orders._follower._runtime.owner.close()


def test_a_second_event_loop_goes_on_with_the_view() -> None:
    cluster = PollingCluster()
    cluster.register("orders", "a")
    client = AsyncArtemisClient(NODES, transport=httpx.MockTransport(cluster.handle_async), policy=POLICY)
    orders = asyncio.run(client.follow("orders"))
    assert ids(orders) == {"a"}, "also outside of an event loop"
    cluster.register("orders", "b")

    async def second() -> None:
        async with asyncio.timeout(DEADLINE_S):
            while ids(orders) != {"a", "b"}:  # noqa: ASYNC110 - as an application would see it
                await asyncio.sleep(0.002)
        await client.close()

    asyncio.run(second())


def test_a_thread_that_cannot_start_is_started_later(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    cluster = PollingCluster()
    app = Blocking(cluster)

    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        orders = app.follow("orders")
    assert "can't start new thread" in caplog.text
    cluster.register("orders", "a")
    app.until(lambda: ids(orders) == {"a"})
    cluster.closed = True
    app.close()


def test_requests_that_begin_together_share_the_first_read() -> None:
    cluster = PollingCluster()
    cluster.register("orders", "a")

    async def run() -> None:
        transport = httpx.MockTransport(cluster.handle_async)
        async with AsyncArtemisClient(NODES, transport=transport, policy=POLICY) as client:
            hasty = asyncio.create_task(client.follow("orders"))
            others = [asyncio.create_task(client.follow("orders")) for _ in range(100)]
            await asyncio.sleep(0)
            hasty.cancel()
            assert {view.pick().instance_id for view in await asyncio.gather(*others)} == {"a"}

    asyncio.run(run())
    assert len(cluster.sent("lookup.json")) <= 2


def test_an_interrupted_first_read_is_done_by_the_next_one() -> None:
    cluster = PollingCluster()
    cluster.register("orders", "a")
    with ArtemisClient(
        NODES, transport=httpx.MockTransport(cluster.handle), policy=RetryPolicy(budget_s=0.1)
    ) as client:
        cached = client._parts.followed._shards.get_or_add("orders")
        cached.first_read = threading.Event()  # as a signal handler that raises may leave it
        assert ids(client.follow("orders")) == {"a"}
        cluster.closed = True


@pytest.mark.slow
def test_threads_that_follow_one_service_after_another_share_few_polls() -> None:
    cluster = PollingCluster()
    app = Blocking(cluster)
    views: list[ServiceView] = []
    threads = [
        threading.Thread(target=lambda start=start: views.extend(app.follow(f"s{start + n}") for n in range(20)))
        for start in range(0, 200, 20)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(DEADLINE_S)
    assert len(views) == 200
    assert len(cluster.polls) <= 4
    for number in range(200):
        cluster.register(f"s{number}", "a")
    app.until(lambda: all(ids(view) == {"a"} for view in views))
    assert sum(thread.name == FEED for thread in threading.enumerate()) <= 4
    cluster.closed = True
    app.close()


def test_another_event_loop_may_read_the_views_of_a_running_client() -> None:
    async def read(orders, settings):
        return ids(orders), settings["x"].value, orders.stale, settings.stale

    async def run(memory):
        async with memory.async_client() as client:
            await client.register(Instance(service_id="orders", instance_id="a", url="http://a/"))
            await client.keys.put("a/x", "1")
            views = await client.follow("orders"), await client.keys.follow("a/")
            return await asyncio.to_thread(asyncio.run, read(*views))

    with registry() as memory:
        assert asyncio.run(run(memory)) == ({"a"}, b"1", False, False)


def test_in_the_master_of_uwsgi_a_registration_returns_with_an_idle_heartbeat_thread(monkeypatch) -> None:
    monkeypatch.setitem(sys.modules, "uwsgi", SimpleNamespace(worker_id=lambda: 0))
    monkeypatch.setattr("artemis.client.registration.keepalive.IDLE_WAIT_S", DEADLINE_S)
    with ArtemisClient(NODES[:1], transport=httpx.MockTransport(PollingCluster().handle)) as client:
        client.register(Instance(service_id="orders", instance_id="a", url="http://a/"))
        assert len(client._parts.factory.nodes.nodes) == 3, "the thread's first work is to discover the members"
