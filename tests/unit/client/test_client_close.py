"""What a client leaves behind when it unregisters or closes. Run with both clients."""

from __future__ import annotations

import asyncio
import json
import threading
from typing import Any

import httpx
import pytest

from artemis.client import ArtemisClient, AsyncArtemisClient, ClientClosed, Instance, RetryPolicy, Unavailable
from artemis.client.connection.wire import REGISTER_PATH, UNREGISTER_PATH
from artemis.client.registration.leases import BATCH_INSTANCES_MAX
from tests.support.client_drivers import ORDERS, TTL_S, AsyncDriver, Driver, NewDriver
from tests.support.fake_cluster import NODES, FakeCluster


def test_close_unregisters_everything_in_one_request_and_ends_the_loop(driver: Driver, cluster: FakeCluster) -> None:
    for number in range(3):
        driver.register(Instance(service_id="orders", instance_id=f"orders-{number}", url="http://x/"))
    assert driver.heartbeats_run()
    driver.close()
    driver.close()
    assert cluster.instances == {}
    assert len(cluster.sent("unregister.json")) == 1
    assert not driver.heartbeats_run()


@pytest.mark.slow
def test_close_unregisters_in_requests_that_nodes_take(
    driver: Driver, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in range(BATCH_INSTANCES_MAX + 3):
        driver.register(Instance(service_id="orders", instance_id=f"orders-{number}", url="http://x/"))
    answer = cluster._answer

    def bounded(request: httpx.Request, node: str) -> httpx.Response:
        if request.url.path == UNREGISTER_PATH and len(json.loads(request.content)["instances"]) > 300:
            return httpx.Response(413, json={"message": "instances: at most 300 are allowed in one request"})
        return answer(request, node)

    monkeypatch.setattr(cluster, "_answer", bounded)
    driver.close()
    assert cluster.instances == {}
    assert [len(body["instances"]) for body in cluster.bodies("unregister.json")] == [500, 250, 250, 3]


def test_what_is_being_registered_when_the_client_closes_is_taken_out_by_threads_too(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the pending registration were applied after the unregistration, the instance would stay listed for a TTL."""
    monkeypatch.setattr("artemis.client.parts.CLOSE_STEP_S", 10.0)
    reached, closing = threading.Event(), threading.Event()

    def handle(request: httpx.Request) -> httpx.Response:
        if request.url.path == REGISTER_PATH:
            reached.set()
            assert closing.wait(10.0)
        return cluster.handle(request)

    client = ArtemisClient(NODES, transport=httpx.MockTransport(handle))
    outcome: list[object] = []

    def register() -> None:
        try:
            outcome.append(client.register(ORDERS))
        except ClientClosed as exc:
            outcome.append(exc.definite)

    thread = threading.Thread(target=register)
    thread.start()
    assert reached.wait(10.0)
    client._parts.runtime.stopping.set = closing.set
    client.close()
    thread.join(10.0)
    assert (outcome, cluster.instances) == ([False], {})


def test_what_is_being_registered_when_the_client_closes_is_taken_out_by_tasks_too(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("artemis.client.parts.CLOSE_STEP_S", 10.0)

    async def run() -> None:
        reached, closing = asyncio.Event(), asyncio.Event()

        async def handle(request: httpx.Request) -> httpx.Response:
            if request.url.path == REGISTER_PATH:
                reached.set()
                await closing.wait()
            return cluster.handle(request)

        client = AsyncArtemisClient(NODES, transport=httpx.MockTransport(handle))
        registering = asyncio.create_task(client.register(ORDERS))
        await reached.wait()
        ending = asyncio.create_task(client.close())
        assert isinstance(client._parts.runtime.stopping, asyncio.Event)
        await client._parts.runtime.stopping.wait()
        closing.set()
        await ending
        with pytest.raises(ClientClosed) as caught:
            await registering
        assert not caught.value.definite

    asyncio.run(asyncio.wait_for(run(), 10.0))
    assert cluster.instances == {}


def test_close_in_an_outage_ends_soon_and_says_what_it_left(
    driver: Driver, cluster: FakeCluster, caplog: pytest.LogCaptureFixture
) -> None:
    driver.register(ORDERS)
    cluster.down("refused")
    began = driver.time.now
    driver.close()
    assert driver.time.now - began <= 2.0
    assert "without unregistering 1 instances" in caplog.text


def test_a_closed_client_refuses_definitely(driver: Driver, cluster: FakeCluster) -> None:
    registration = driver.register(ORDERS)
    driver.close()
    sent = len(cluster.requests)
    for call in (lambda: driver.register(ORDERS), lambda: driver.lookup("orders"), driver.services, driver.members):
        with pytest.raises(ClientClosed) as caught:
            call()
        assert caught.value.definite
    driver.unregister(registration)
    assert len(cluster.requests) == sent


def test_unregister_during_an_outage_raises_and_still_ends_the_heartbeats(
    new_driver: NewDriver, cluster: FakeCluster
) -> None:
    driver = new_driver(policy=RetryPolicy(budget_s=1.0, attempts_max=3))
    registration = driver.register(ORDERS)
    cluster.down("refused")
    with pytest.raises(Unavailable):
        driver.unregister(registration)
    cluster.up()
    began = driver.time.now
    driver.until(lambda: driver.time.now > began + 2 * TTL_S)
    assert cluster.sent("heartbeat.json") == []
    assert registration.state == "closed"


def test_unregistering_from_a_callback_does_not_leave_a_ghost(driver: Driver, cluster: FakeCluster) -> None:
    """The owner gives up while the client is about to register again: nobody would renew or end that instance."""
    if isinstance(driver, AsyncDriver):
        tasks: list[asyncio.Task[None]] = []

        def give_up(registration: Any) -> None:
            tasks.append(asyncio.ensure_future(registration.unregister()))
    else:

        def give_up(registration: Any) -> None:
            registration.unregister()

    registration = driver.register(ORDERS, on_reregistered=give_up)
    cluster.wipe()
    driver.until(lambda: registration.state == "closed" and not cluster.instances)
    began = driver.time.now
    driver.until(lambda: driver.time.now > began + 2 * TTL_S)
    assert cluster.instances == {}
