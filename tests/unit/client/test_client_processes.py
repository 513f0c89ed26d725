"""One watch for a whole client, whatever processes, threads and event loops its views are used in."""

from __future__ import annotations

import asyncio
import threading
import time

import httpx
import pytest

from artemis.client import ArtemisClient, AsyncArtemisClient, RetryPolicy, ServiceView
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
        cached = client._services.get_or_add("orders")
        cached.first_read = threading.Event()  # as a signal handler that raises may leave it
        assert ids(client.follow("orders")) == {"a"}
        cluster.closed = True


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
