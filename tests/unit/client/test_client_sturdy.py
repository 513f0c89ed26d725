"""The client outlives what applications do to it: signals, cancellation, faulty callbacks, hanging DNS, ended loops."""

from __future__ import annotations

import asyncio
import copy
import json
import logging
import os
import pickle
import re
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from types import FrameType

import httpx
import pytest

from artemis.client import (
    ArtemisClient,
    AsyncArtemisClient,
    ClientClosed,
    ClusterUnavailable,
    ConditionFailed,
    Instance,
    InvalidInput,
    Refused,
    RetryPolicy,
    Unavailable,
)
from artemis.client.connection.resolver import Resolver
from artemis.client.errors import Attempt
from jepsen_lite.waiting import until
from tests.support.fake_cluster import NODES, FakeCluster
from tests.support.socket_cluster import serving

ORDERS = Instance(service_id="orders", instance_id="orders-1", url="http://10.0.0.7:8080/")
DEADLINE_S = 10.0


def open_sockets() -> int:
    """Sockets of this process."""
    count = 0
    for entry in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            count += os.readlink(f"/proc/self/fd/{entry}").startswith("socket:")
    return count


# --- exceptions from signal handlers


class Interrupted(Exception):
    """As the soft time limits of Celery and RQ."""


@contextmanager
def alarm_after(seconds: float) -> Iterator[None]:
    def interrupt(number: int, frame: FrameType | None) -> None:
        raise Interrupted

    before = signal.signal(signal.SIGALRM, interrupt)
    signal.setitimer(signal.ITIMER_REAL, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)


@pytest.mark.slow
@pytest.mark.timeout(method="thread")  # the test uses SIGALRM itself
@pytest.mark.filterwarnings(
    "ignore:unclosed <socket",
    "ignore:coroutine .* was never awaited",
    "ignore::pytest.PytestUnraisableExceptionWarning",  # of objects that were interrupted while they were made
)
def test_calls_interrupted_anywhere_cost_later_calls_nothing() -> None:
    cluster = FakeCluster()
    with serving(cluster) as address, ArtemisClient([address]) as client:
        registration = client.register(ORDERS, ttl_ms=3_000)
        interrupted = 0
        for number in range(400):
            try:
                with alarm_after(0.00005 + number % 100 * 0.00003):
                    client.lookup("orders")
            except Interrupted:
                interrupted += 1
        # With a single attempt, a connection that was left in the middle of a request fails the call.
        client._parts.factory.policy = RetryPolicy(attempts_max=1, budget_s=2 * DEADLINE_S, read_timeout_s=DEADLINE_S)
        assert client.lookup("orders").instances == (ORDERS,)
        assert interrupted > 50
        renewed = registration.last_renewed
        until(lambda: registration.last_renewed > renewed)
        assert registration.state == "active"


@pytest.mark.timeout(method="thread")  # the test uses SIGALRM itself
@pytest.mark.parametrize("use", [lambda client: client.lookup("orders"), lambda client: client.follow("orders")])
def test_a_time_limit_by_alarm_is_for_the_caller(use: Callable[[ArtemisClient], object]) -> None:
    """It raises ``TimeoutError``, which sockets raise too."""

    def give_up(number: int, frame: FrameType | None) -> None:
        raise TimeoutError("too slow")

    before = signal.signal(signal.SIGALRM, give_up)
    release = threading.Event()
    try:
        with serving(FakeCluster(), before=lambda: release.wait(DEADLINE_S)) as address:
            with ArtemisClient([address]) as client:
                signal.setitimer(signal.ITIMER_REAL, 0.05)
                with pytest.raises(TimeoutError, match="too slow"):
                    use(client)
                release.set()
                use(client)
    finally:
        signal.signal(signal.SIGALRM, before)


# --- cancelled look-ups


@pytest.mark.slow
def test_cancelled_look_ups_leave_no_socket() -> None:
    async def give_up(client: AsyncArtemisClient) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(0.005):
                await client.lookup("orders")

    async def run(address: str) -> None:
        before = open_sockets()
        async with AsyncArtemisClient([address]) as client:
            for _ in range(6):
                await asyncio.gather(*(give_up(client) for _ in range(50)))
            await client.lookup("orders")
            await asyncio.to_thread(until, lambda: open_sockets() <= before + 2 * 21)

    with serving(FakeCluster(), before=lambda: time.sleep(0.004)) as address:
        asyncio.run(run(address))


def test_a_look_up_that_is_cancelled_in_the_tls_handshake_closes_its_connection() -> None:
    async def run(server: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        url = f"https://127.0.0.1:{server.getsockname()[1]}"
        async with asyncio.timeout(DEADLINE_S), AsyncArtemisClient([url]) as client:
            asking = asyncio.create_task(client.lookup("orders"))
            with (await loop.sock_accept(server))[0] as connection:
                assert await loop.sock_recv(connection, 65_536)
                asking.cancel()
                assert await loop.sock_recv(connection, 65_536) == b""

    with socket.create_server(("127.0.0.1", 0)) as server:
        server.setblocking(False)
        asyncio.run(run(server))


# --- look-ups of names


class Dns:
    """Answers, hangs or fails."""

    def __init__(self) -> None:
        self.answers = threading.Event()
        self.answers.set()
        self.asked = 0
        self.has_timed_out = False

    def resolve(self, host: str) -> Sequence[str]:
        self.asked += 1
        if not self.answers.wait(DEADLINE_S):
            self.has_timed_out = True
            raise socket.gaierror("Temporary failure in name resolution")
        if host == "gone.test":
            raise socket.gaierror("Name or service not known")
        return ("127.0.0.1",)


@pytest.fixture
def dns() -> Iterator[Dns]:
    made = Dns()
    yield made
    made.answers.set()


def test_a_name_is_looked_up_within_its_time_and_the_last_answer_is_remembered(dns: Dns) -> None:
    names = Resolver(dns.resolve)
    dns.answers.clear()
    with pytest.raises(TimeoutError, match="no address of n1"):
        names.addresses("n1.test", 0.01)
    dns.answers.set()
    assert names.addresses("n1.test", DEADLINE_S) == ("127.0.0.1",)
    dns.answers.clear()
    assert names.addresses("n1.test", 0.01) == ("127.0.0.1",)
    asked = dns.asked
    assert asyncio.run(names.addresses_async("n1.test", 0.01)) == ("127.0.0.1",)
    assert dns.asked == asked, "one look-up at a time for each name"


def test_an_unknown_name_and_an_address_need_no_waiting(dns: Dns) -> None:
    names = Resolver(dns.resolve)
    with pytest.raises(OSError, match="not known"):
        names.addresses("gone.test", DEADLINE_S)
    assert names.addresses("::1", 0.0) == ("::1",)
    assert asyncio.run(names.addresses_async("10.0.0.7", 0.0)) == ("10.0.0.7",)
    assert dns.asked == 1


def test_a_thread_that_the_system_refuses_is_an_error_of_the_name(dns: Dns, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*arguments: object) -> int:
        raise RuntimeError("can't start new thread")

    names = Resolver(dns.resolve)
    assert names.addresses("n1.test", DEADLINE_S)
    monkeypatch.setattr("_thread.start_new_thread", refuse)
    assert names.addresses("n1.test", DEADLINE_S) == ("127.0.0.1",)
    with pytest.raises(OSError, match="can't start new thread"):
        names.addresses("n2.test", DEADLINE_S)


def test_dns_that_hangs_costs_no_call_more_than_its_budget(dns: Dns, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("artemis.client.connection.pool.Resolver", lambda: Resolver(dns.resolve))
    policy = RetryPolicy(budget_s=0.4, connect_timeout_s=0.1, read_timeout_s=0.2)
    with serving(FakeCluster()) as address:
        port = address.rpartition(":")[2]
        with ArtemisClient([f"http://n1.test:{port}"], policy=policy) as client:
            dns.answers.clear()
            with pytest.raises(Unavailable, match="no address of n1"):
                client.lookup("orders")
            assert not dns.has_timed_out, "the call ended while the name lookup still hung"
            client._parts.factory.policy = RetryPolicy(budget_s=DEADLINE_S, connect_timeout_s=0.1)
            dns.answers.set()
            client.lookup("orders")
            dns.answers.clear()
            client._parts.connection._pool._idle.popleft()[1].close()  # so that the next call connects again
            client.lookup("orders")
            assert not dns.has_timed_out, "the call used the last known address"


# --- nodes


def test_a_client_that_was_given_one_node_goes_on_with_the_others() -> None:
    cluster = FakeCluster()
    with ArtemisClient(NODES[:1], transport=httpx.MockTransport(cluster.handle)) as client:
        client.lookup("orders")
        cluster.down("refused", NODES[0])
        client.lookup("orders")
        assert cluster.requests[-1].url.host in ("n2.test", "n3.test")


@pytest.mark.parametrize("use", [lambda client: client.follow("orders"), lambda client: next(client.watch("orders"))])
def test_a_client_that_only_follows_or_watches_learns_the_nodes_too(use: Callable[[ArtemisClient], object]) -> None:
    cluster = FakeCluster()
    with ArtemisClient(NODES[:1], transport=httpx.MockTransport(cluster.handle)) as client:
        use(client)
        cluster.down("refused", NODES[0])
        client.register(ORDERS)


def test_a_client_with_registrations_learns_the_nodes_by_itself() -> None:
    cluster = FakeCluster()
    with ArtemisClient(NODES[:1], transport=httpx.MockTransport(cluster.handle)) as client:
        client.register(ORDERS)
        until(lambda: len(client._parts.factory.nodes.nodes) == 3, seconds=10)


# --- event loops


def test_a_client_works_in_a_second_event_loop_and_takes_its_registrations_along() -> None:
    cluster = FakeCluster()
    told: list[str] = []

    async def lost(registration: object) -> None:
        await asyncio.sleep(0)
        told.append("lost")

    client = AsyncArtemisClient(NODES, transport=httpx.MockTransport(cluster.handle_async))

    async def first() -> object:
        registration = await client.register(ORDERS, on_lease_lost=lost, on_reregistered=lambda _: told.append("back"))
        await asyncio.sleep(0)
        assert registration.state == "active"
        return registration

    registration = asyncio.run(first())
    assert (getattr(registration, "state", None), told) == ("lost", ["lost"])

    async def second() -> None:
        assert (await client.lookup("orders")).instances == (ORDERS,)
        await asyncio.to_thread(until, lambda: told == ["lost", "back"])
        await client.close()

    asyncio.run(second())
    assert cluster.instances == {}


def test_two_event_loops_at_a_time_cannot_share_a_client() -> None:
    async def run() -> None:
        async with AsyncArtemisClient(NODES, transport=httpx.MockTransport(FakeCluster().handle_async)) as client:
            await client.lookup("orders")
            errors: list[BaseException] = []

            def use() -> None:
                try:
                    asyncio.run(client.lookup("orders"))
                except ClientClosed as exc:
                    errors.append(exc)

            await asyncio.to_thread(use)
            assert "another event loop" in str(errors)

    asyncio.run(run())


# --- threads


def test_a_thread_that_cannot_start_once_costs_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = FakeCluster()
    start = threading.Thread.start
    refused: list[threading.Thread] = []

    def refuse_once(thread: threading.Thread) -> None:
        if not refused:
            refused.append(thread)
            raise RuntimeError("can't start new thread")
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", refuse_once)
    with ArtemisClient(NODES, transport=httpx.MockTransport(cluster.handle)) as client:
        registration = client.register(ORDERS, ttl_ms=100)
        renewed = registration.last_renewed
        until(lambda: registration.last_renewed > renewed)


def test_without_any_thread_nothing_stays_registered(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = FakeCluster()

    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    policy = RetryPolicy(budget_s=0.1)
    with ArtemisClient(NODES, transport=httpx.MockTransport(cluster.handle), policy=policy) as client:
        with pytest.raises(Unavailable, match="can't start new thread"):
            client.register(ORDERS)
        assert cluster.instances == {}


# --- errors


ERRORS = [
    InvalidInput("instance.url", "must be a non-blank string"),
    Refused("no-permission", "another region"),
    ConditionFailed("condition-failed", "exists", revision=3, epoch=4),
    ClientClosed("the client is closed"),
    ClusterUnavailable("look-up", "no time", (Attempt(node="n", reason="refused", definite=False, took_s=0.1),)),
]


@pytest.mark.parametrize("error", ERRORS, ids=lambda error: type(error).__name__)
def test_errors_travel_between_processes(error: Exception) -> None:
    for copied in (pickle.loads(pickle.dumps(error)), copy.copy(error)):
        assert type(copied) is type(error)
        assert (str(copied), vars(copied)) == (str(error), vars(error))


SECRETS = "http://user:sec%40ret@127.0.0.1:1"


def test_a_password_in_a_url_is_sent_and_shown_nowhere(caplog: pytest.LogCaptureFixture) -> None:
    cluster = FakeCluster()
    caplog.set_level(logging.DEBUG)
    policy = RetryPolicy(attempts_max=4, backoff_max_s=0.001)
    with ArtemisClient([SECRETS], transport=httpx.MockTransport(cluster.handle), policy=policy) as client:
        client.lookup("orders")
        assert cluster.requests[0].headers["authorization"] == httpx.BasicAuth("user", "sec@ret")._auth_header
        cluster.down("refused", "http://127.0.0.1:1", *NODES)
        with pytest.raises(Unavailable) as caught:
            client.lookup("orders")
    shown = repr(caught.value) + str(vars(caught.value)) + caplog.text
    assert "sec" not in shown.replace("seconds", "")


@pytest.mark.parametrize(
    "nodes", [["http://u:secret@h:port"], "http://u:secret@h", ["http://u:sec/ret@h"], ["u:sec@h:port"]]
)
def test_a_bad_url_is_named_without_its_password(nodes: list[str]) -> None:
    with pytest.raises(InvalidInput) as caught:
        ArtemisClient(nodes)
    assert "sec" not in str(caught.value)


def test_the_error_of_an_outage_says_what_failed_and_why() -> None:
    cluster = FakeCluster()
    cluster.down("refused")
    policy = RetryPolicy(backoff_base_s=0.001, backoff_max_s=0.001)
    with ArtemisClient(NODES, transport=httpx.MockTransport(cluster.handle), policy=policy) as client:
        with pytest.raises(Unavailable) as caught:
            client.lookup("orders")
    assert re.sub(r"\d+\.\d", "4.4", str(caught.value)) == (
        "lookup of 'orders' failed: none of 3 nodes accepts connections (refused, 10 attempts in 4.4 s); "
        "is the registry running?"
    )
    assert all(node in caught.value.__notes__[0] for node in NODES)


# --- many registrations


def test_of_many_instances_all_or_none_are_registered() -> None:
    cluster = FakeCluster()
    cluster.refusals["stock"] = {"errorCode": "no-permission", "errorMessage": "another region"}
    with ArtemisClient(NODES, transport=httpx.MockTransport(cluster.handle)) as client:
        with pytest.raises(Refused, match="another region"):
            client.register_all([ORDERS, Instance(service_id="stock", instance_id="1", url="u")])
        assert cluster.instances == {}


def test_a_service_starts_while_the_registry_is_away(caplog: pytest.LogCaptureFixture) -> None:
    cluster = FakeCluster()
    cluster.down("refused")
    policy = RetryPolicy(budget_s=0.1, backoff_max_s=0.01)
    with ArtemisClient(NODES, transport=httpx.MockTransport(cluster.handle), policy=policy) as client:
        registration = client.register(ORDERS, ttl_ms=300, wait=False)
        assert not registration.wait(0.05)
        assert str(registration) == "<Registration 'orders'/'orders-1' registering>"
        until(lambda: registration.last_error)
        cluster.up()
        assert registration.wait(DEADLINE_S)
        assert registration.state == "active"
        cluster.refusals["stock"] = {"errorCode": "no-permission", "errorMessage": "another region"}
        refused = client.register(Instance(service_id="stock", instance_id="1", url="u"), ttl_ms=300, wait=False)
        until(lambda: "the registry refuses 'stock/1': another region" in caplog.text)
        refused.unregister()
        assert not refused.wait()
        cluster.refusals.clear()
        with pytest.raises(InvalidInput, match="wait"):
            client.register(ORDERS, expected_revision=0, wait=False)


# --- the log


def test_the_log_has_one_line_when_an_outage_begins_and_one_when_it_ends(driver, cluster, caplog) -> None:
    caplog.set_level(logging.INFO)
    instances = [Instance(service_id="orders", instance_id=str(number), url="u") for number in range(5)]
    registrations = [driver.register(instance, ttl_ms=3000) for instance in instances]
    driver.lookup("orders")
    assert caplog.messages == []
    cluster.down("refused")
    driver.until(lambda: all(registration.state == "lost" for registration in registrations))
    with pytest.raises(Unavailable):
        driver.lookup("orders")
    cluster.up()
    driver.until(lambda: all(registration.state == "active" for registration in registrations))
    began, ended = caplog.messages
    assert "does not respond" in began
    assert "responds again" in ended


# --- the end


def test_a_client_that_was_forgotten_says_so() -> None:
    client = ArtemisClient(NODES, transport=httpx.MockTransport(FakeCluster().handle))
    client.lookup("orders")
    with pytest.warns(ResourceWarning, match="not closed"):
        del client


@pytest.mark.slow
def test_a_script_that_forgets_to_close_still_unregisters() -> None:
    """Also after SIGTERM, if it asks for that."""
    program = (
        "import os, signal, sys; from artemis.client import ArtemisClient, Instance, exit_on_sigterm;"
        "exit_on_sigterm();"
        "client = ArtemisClient([sys.argv[1]]);"
        "client.register(Instance(service_id='orders', instance_id='1', url='u'));"
        "os.kill(os.getpid(), signal.SIGTERM) if len(sys.argv) > 2 else None"
    )
    cluster = FakeCluster()
    with serving(cluster) as address:
        for more, status in ((), 0), (("killed",), 143):
            ended = subprocess.run([sys.executable, "-c", program, address, *more], check=False).returncode
            assert (ended, cluster.instances) == (status, {})
    assert [kind for kind, _ in cluster.applied] == ["register", "unregister"] * 2


# --- data classes


def test_instances_go_into_sets_and_json_and_have_a_key() -> None:
    typed: dict[str, str] = {"weight": "5"}  # no cast to ``dict[str, str | None]`` is needed
    one = Instance(service_id="Orders", instance_id="1", url="u", metadata=typed)
    other = one.replace(status="down")
    assert {one, other, one.replace()} == {one, other}
    assert one.key == other.key == one.replace(service_id="orders").key
    assert Instance(**json.loads(json.dumps(other.to_dict()))) == other
    assert dict(one) == one.to_dict()
