"""Client tests that need a real socket, a second thread during a request, or a fork."""

from __future__ import annotations

import asyncio
import copy
import os
import socket
import threading
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Literal

import httpx
import pytest

from artemis.client import ArtemisClient, AsyncArtemisClient, ClientClosed, ClusterUnavailable, Instance, RetryPolicy
from tests.support.fake_cluster import NODES, FakeCluster
from tests.support.forks import holds_in_child

ORDERS = Instance(service_id="orders", instance_id="orders-1", url="http://10.0.0.7:8080/")
BRIEF = RetryPolicy(budget_s=10.0, attempts_max=2, connect_timeout_s=0.25, read_timeout_s=0.1, backoff_base_s=0.01)
"""The timeouts of the attempts end a call. The budget leaves room for a second attempt after a stall."""
DEADLINE_S = 10.0

Manner = Literal["refuses", "hangs up", "hangs", "trickles"]


@contextmanager
def node_that(manner: Manner) -> Iterator[str]:
    """The address of something that listens (or not) on loopback and behaves badly."""
    stop = threading.Event()
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"http://127.0.0.1:{server.getsockname()[1]}"
        if manner == "refuses":
            server.close()
            yield address
            return
        thread = threading.Thread(target=_misbehave, args=(server, manner, stop))
        thread.start()
        try:
            yield address
        finally:
            stop.set()
            server.shutdown(socket.SHUT_RDWR)
            thread.join(DEADLINE_S)


def _misbehave(server: socket.socket, manner: Manner, stop: threading.Event) -> None:
    connections = []
    while not stop.is_set():
        try:
            connection, _ = server.accept()
        except OSError:
            break
        connections.append(connection)
        connection.settimeout(DEADLINE_S)
        connection.recv(65536)
        if manner == "hangs up":
            connection.close()
        elif manner == "trickles":
            try:
                connection.sendall(b"HTTP/1.1 200 OK\r\ncontent-length: 100000\r\n\r\n")
                while not stop.wait(0.02):
                    connection.sendall(b"x")
            except OSError:
                continue
    for connection in connections:
        connection.close()


def register_blocking(address: str) -> None:
    with ArtemisClient([address], policy=BRIEF) as client:
        client.register(ORDERS)


def register_awaiting(address: str) -> None:
    async def run() -> None:
        async with AsyncArtemisClient([address], policy=BRIEF) as client:
            await client.register(ORDERS)

    asyncio.run(run())


@pytest.mark.sample(1)
@pytest.mark.parametrize("register", [register_blocking, register_awaiting])
@pytest.mark.parametrize(
    ("manner", "definite"), [("refuses", True), ("hangs up", False), ("hangs", False), ("trickles", False)]
)
def test_a_bad_node_is_given_up_within_the_budget_and_named(
    register: Callable[[str], None], manner: Manner, definite: bool
) -> None:
    with node_that(manner) as address:
        began = time.monotonic()
        with pytest.raises(ClusterUnavailable) as caught:
            register(address)
        took_s = time.monotonic() - began
    assert caught.value.definite is definite
    assert {attempt.node for attempt in caught.value.attempts} == {address}
    assert took_s < 60.0, "the trickle alone would last for half an hour"


def test_an_attempt_after_a_timeout_does_not_use_the_abandoned_connection() -> None:
    policy = RetryPolicy(budget_s=DEADLINE_S, attempts_max=2, read_timeout_s=0.05)
    with node_that("hangs") as address, ArtemisClient([address], policy=policy) as client:
        with pytest.raises(ClusterUnavailable) as raised:
            client.register(ORDERS)
    assert not any("CannotSendRequest" in attempt.reason for attempt in raised.value.attempts)


def test_waiting_ends_with_the_event_or_the_time() -> None:
    async def run() -> None:
        event = asyncio.Event()
        async with AsyncArtemisClient(NODES) as client:
            await client._parts.runtime.wait(event, 0.001)
            event.set()
            await client._parts.runtime.wait(event, None)

    asyncio.run(asyncio.wait_for(run(), DEADLINE_S))


def test_a_forked_child_gets_a_working_client_and_leaves_the_leases_to_its_parent() -> None:
    cluster = FakeCluster()
    client = ArtemisClient(NODES, transport=httpx.MockTransport(cluster.handle))
    registration = client.register(ORDERS)
    # The worst moment: another thread holds the lock, and that thread will not exist in the child.
    with client._parts.runtime.lock, warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        pid = os.fork()
        if pid == 0:
            os._exit(_exit_code_of(lambda: _use_in_child(client, registration, cluster)))
    _, status = os.waitpid(pid, 0)
    assert os.waitstatus_to_exitcode(status) == 0
    assert ("orders", "orders-1") in cluster.instances
    client.close()
    assert cluster.instances == {}


def _use_in_child(client: ArtemisClient, registration: Any, cluster: FakeCluster) -> None:
    assert client.lookup("orders").instances == (ORDERS,)
    client.register(Instance(service_id="child", instance_id="c", url="u"))
    registration.unregister()
    client.close()
    assert set(cluster.instances) == {("orders", "orders-1")}, "only its own registration ended with the child"


def _exit_code_of(function: Callable[[], None]) -> int:
    watchdog = threading.Timer(DEADLINE_S, os._exit, (3,))
    watchdog.daemon = True
    watchdog.start()
    try:
        function()
    except BaseException:  # noqa: BLE001 - nothing may leave a forked child but its exit code
        return 1
    return 0


def test_forked_children_draw_their_own_jitter() -> None:
    with ArtemisClient(NODES, transport=httpx.MockTransport(FakeCluster().handle)) as client:
        rng = client._parts.factory.rng
        next_in_parent = copy.copy(rng).random()

        def draws_another_number() -> bool:
            client.watch()
            return rng.random() != next_in_parent

        assert holds_in_child(draws_another_number)


def test_an_asyncio_client_is_refused_in_a_child() -> None:
    async def run() -> None:
        async with AsyncArtemisClient(NODES, transport=httpx.MockTransport(FakeCluster().handle_async)) as client:
            await client.lookup("orders")
            client._parts.runtime.pid -= 1
            with pytest.raises(ClientClosed, match="parent process"):
                await client.lookup("orders")
            client._parts.runtime.pid += 1

    asyncio.run(run())


def test_a_thread_that_holds_the_lock_may_use_the_client() -> None:
    """As a signal handler does, which interrupts any line."""
    client = ArtemisClient(NODES, transport=httpx.MockTransport(FakeCluster().handle))
    done = threading.Event()

    def use() -> None:
        with client._parts.runtime.lock:
            client.lookup("orders")
        done.set()

    threading.Thread(target=use, daemon=True).start()
    assert done.wait(DEADLINE_S)
    client.close()


def test_many_threads_share_a_client() -> None:
    cluster = FakeCluster()
    errors: list[BaseException] = []

    def use(client: ArtemisClient, number: int) -> None:
        try:
            instance = Instance(service_id="orders", instance_id=f"orders-{number}", url="u")
            registration = client.register(instance)
            assert instance in client.lookup("orders", consistency="session").instances
            if number % 2:
                registration.unregister()
        except BaseException as exc:  # noqa: BLE001 - reported by the test's own thread
            errors.append(exc)

    with ArtemisClient(NODES, transport=httpx.MockTransport(cluster.handle)) as client:
        threads = [threading.Thread(target=use, args=(client, number)) for number in range(16)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(DEADLINE_S)
        assert errors == []
        assert len(cluster.instances) == 8
    assert cluster.instances == {}


@pytest.mark.slow
def test_close_does_not_wait_for_a_heartbeat_that_hangs_and_the_thread_still_ends() -> None:
    cluster = FakeCluster()
    hangs, release = threading.Event(), threading.Event()
    returned = threading.Event()

    def handle(request: httpx.Request) -> httpx.Response:
        if request.url.path.endswith("heartbeat.json"):
            hangs.set()
            release.wait(DEADLINE_S)
            returned.set()
        return cluster.handle(request)

    client = ArtemisClient(NODES, transport=httpx.MockTransport(handle))
    client.register(ORDERS, ttl_ms=30)
    assert hangs.wait(DEADLINE_S)
    client.close()
    assert not returned.is_set()
    assert cluster.instances == {}
    thread = client._parts.leases._task.thread
    assert thread is not None
    release.set()
    thread.join(DEADLINE_S)
    assert not thread.is_alive()
    assert not client._parts.connection._pool._idle, "its connections are closed"


@pytest.mark.slow
def test_a_client_closed_during_a_registration_says_that_it_may_have_happened() -> None:
    cluster = FakeCluster()
    inside, closed = threading.Event(), threading.Event()

    def handle(request: httpx.Request) -> httpx.Response:
        inside.set()
        assert closed.wait(DEADLINE_S)
        return cluster.handle(request)

    client = ArtemisClient(NODES, transport=httpx.MockTransport(handle))
    caught: list[ClientClosed] = []

    def register() -> None:
        try:
            client.register(ORDERS)
        except ClientClosed as exc:
            caught.append(exc)

    thread = threading.Thread(target=register)
    thread.start()
    assert inside.wait(DEADLINE_S)
    client.close()
    closed.set()
    thread.join(DEADLINE_S)
    assert [exc.definite for exc in caught] == [False]
    assert client._parts.leases._task is None, "nobody would end its heartbeats"


def test_an_asyncio_client_closes_although_a_heartbeat_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("artemis.client.parts.CLOSE_STEP_S", 0.05)
    cluster = FakeCluster()

    async def run() -> None:
        hangs = asyncio.Event()

        async def handle(request: httpx.Request) -> httpx.Response:
            if request.url.path.endswith("heartbeat.json"):
                hangs.set()
                await asyncio.Event().wait()
            return cluster.handle(request)

        async with AsyncArtemisClient(NODES, transport=httpx.MockTransport(handle)) as client:
            await client.register(ORDERS, ttl_ms=30)
            await hangs.wait()
            task = client._parts.leases._task
        assert task is not None
        assert not task.is_running

    asyncio.run(asyncio.wait_for(run(), DEADLINE_S))
    assert cluster.instances == {}
