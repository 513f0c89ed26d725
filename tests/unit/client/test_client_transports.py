"""Calls by name, through the blocking and the asyncio transport: one suite for both."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

import httpx
import httpx2
import pytest

from artemis.client import (
    ArtemisClient,
    AsyncArtemisClient,
    AsyncServiceTransport,
    InvalidInput,
    RetryPolicy,
    ServiceTransport,
)
from tests.support.fake_cluster import NODES, FakeCluster
from tests.support.forks import holds_in_child

POLICY = RetryPolicy(attempts_max=2, backoff_max_s=0.01)

Handler = Callable[[httpx.Request], httpx.Response]
Call = Callable[..., httpx.Response]


class Network:
    """The hosts of the instances. ``errors``: what happens to requests for a host."""

    def __init__(self) -> None:
        self.errors: dict[str, type[httpx.TransportError]] = {}
        self.requests: list[httpx.Request] = []
        self.answer: Handler = lambda request: httpx.Response(200, text=request.url.host)

    def handle(self, request: httpx.Request) -> httpx.Response:
        self.requests.append(request)
        error = self.errors.get(request.url.host)
        if error is not None:
            raise error("no luck")
        return self.answer(request)

    async def handle_async(self, request: httpx.Request) -> httpx.Response:
        await request.aread()
        return self.handle(request)

    @property
    def hosts(self) -> list[str]:
        return [request.url.host for request in self.requests]


@pytest.fixture
def network() -> Network:
    return Network()


@pytest.fixture
def cluster() -> FakeCluster:
    return FakeCluster()


@pytest.fixture(params=["sync", "async"])
def call(request: pytest.FixtureRequest, cluster: FakeCluster, network: Network) -> Iterator[Call]:
    """``call(method, url, …)`` as ``httpx.Client.request``, with the options of the transport in ``by``."""
    with contextlib.ExitStack() as stack:
        if request.param == "sync":
            client = stack.enter_context(
                ArtemisClient(NODES, policy=POLICY, transport=httpx.MockTransport(cluster.handle))
            )

            def blocking(*arguments: Any, by: dict[str, Any] | None = None, **options: Any) -> httpx.Response:
                transport = ServiceTransport(client, transport=httpx.MockTransport(network.handle), **(by or {}))
                with httpx.Client(transport=transport) as http:
                    return http.request(*arguments, **options)

            yield blocking
            return
        runner = stack.enter_context(asyncio.Runner())
        awaiting = AsyncArtemisClient(NODES, policy=POLICY, transport=httpx.MockTransport(cluster.handle_async))
        stack.callback(lambda: runner.run(awaiting.close()))

        async def send(*arguments: Any, by: dict[str, Any] | None = None, **options: Any) -> httpx.Response:
            transport = AsyncServiceTransport(
                awaiting, transport=httpx.MockTransport(network.handle_async), **(by or {})
            )
            async with httpx.AsyncClient(transport=transport) as http:
                return await http.request(*arguments, **options)

        yield lambda *arguments, **options: runner.run(send(*arguments, **options))


def register(cluster: FakeCluster, *urls: str, **fields: Any) -> None:
    for number, url in enumerate(urls, len(cluster.instances)):
        cluster._register({"serviceId": "orders", "instanceId": f"i{number}", "url": url, **fields})


def test_a_name_leads_to_each_instance_in_turn(call: Call, cluster: FakeCluster, network: Network) -> None:
    register(cluster, "http://a:8080/", "http://b:8080")
    answers = [call("GET", "http://orders/api/7?x=%2F1") for _ in range(4)]
    assert Counter(answer.text for answer in answers) == {"a": 2, "b": 2}
    assert str(network.requests[0].url).endswith(":8080/api/7?x=%2F1")
    assert network.requests[0].headers["host"] in ("a:8080", "b:8080")
    assert str(answers[0].url) == "http://orders/api/7?x=%2F1"
    assert len(cluster.sent("lookup.json")) == 1


@pytest.mark.parametrize(
    ("base", "asked", "sent"),
    [
        ("http://a:8080/shop/", "http://orders/api/7", "http://a:8080/shop/api/7"),
        ("http://a/shop?old=1#top", "http://orders/", "http://a/shop/"),
        ("http://a:80", "http://orders?x=1", "http://a/?x=1"),
        ("https://a", "http://orders/", "https://a/"),
        ("https://a:443/x", "https://orders/y", "https://a/x/y"),
        ("http://user:secret@a/", "http://orders/", "http://a/"),
        ("http://[::1]:8080/", "http://orders/", "http://[::1]:8080/"),
        ("http://a/", "http://ORDERS/%7Eme/a%20b", "http://a/%7Eme/a%20b"),
    ],
)
def test_the_url_of_the_instance_comes_first(
    call: Call, cluster: FakeCluster, network: Network, base: str, asked: str, sent: str
) -> None:
    register(cluster, base)
    call("GET", asked)
    assert [str(request.url) for request in network.requests] == [sent]


def test_https_is_never_weakened(call: Call, cluster: FakeCluster, network: Network) -> None:
    register(cluster, "http://a/")
    with pytest.raises(httpx.UnsupportedProtocol, match=r"'orders'.*'i0'.*no https URL"):
        call("GET", "https://orders/")
    register(cluster, "https://b/")
    cluster.revision += 1
    assert network.requests == []


@pytest.mark.parametrize("url", ["http://b:8080/x", "http://10.0.0.9/x", "https://[::1]/x"])
def test_an_address_is_called_directly(call: Call, cluster: FakeCluster, network: Network, url: str) -> None:
    call("GET", url)
    assert [str(request.url) for request in network.requests] == [url]
    assert cluster.requests == []


@pytest.mark.parametrize("url", ["", "u", "10.0.0.7:8080", "ftp://a/", "http://", "http://a:99999/"])
def test_an_instance_without_a_usable_url_is_passed_over(
    call: Call, cluster: FakeCluster, network: Network, url: str
) -> None:
    register(cluster, url, "http://b/")
    assert {call("GET", "http://orders/").text for _ in range(4)} == {"b"}


def test_the_callers_host_header_stays(call: Call, cluster: FakeCluster, network: Network) -> None:
    register(cluster, "http://a:8080/")
    call("GET", "http://orders/", headers={"Host": "shop.example"})
    assert network.requests[0].headers["host"] == "shop.example"


def test_a_refused_connection_is_tried_at_another_instance_with_the_same_body(
    call: Call, cluster: FakeCluster, network: Network
) -> None:
    register(cluster, "http://a/", "http://b/", "http://c/")
    network.errors = {"a": httpx.ConnectError, "b": httpx.ConnectTimeout}
    network.answer = lambda request: httpx.Response(200, content=request.read())
    for number in range(6):
        assert call("POST", "http://orders/", content=f"body {number}").text == f"body {number}"
    assert network.hosts.count("a") == network.hosts.count("b") == 1, "who failed is avoided"


def test_if_all_refuse_the_error_says_so(call: Call, cluster: FakeCluster, network: Network) -> None:
    register(cluster, "http://a/", "http://b/")
    network.errors = {"a": httpx.ConnectError, "b": httpx.ConnectError}
    with pytest.raises(httpx.ConnectError, match=r"service 'orders', instance 'i\d', attempt 2: no luck"):
        call("POST", "http://orders/")
    assert sorted(network.hosts) == ["a", "b"]


@pytest.mark.parametrize("error", [httpx.ReadError, httpx.WriteError, httpx.RemoteProtocolError])
def test_only_a_harmless_request_is_sent_twice(
    call: Call, cluster: FakeCluster, network: Network, error: type[httpx.TransportError]
) -> None:
    register(cluster, "http://a/", "http://b/")
    network.errors = {"a": error, "b": error}
    with pytest.raises(error):
        call("GET", "http://orders/")
    assert len(network.requests) == 2
    with pytest.raises(error):
        call("POST", "http://orders/")
    assert len(network.requests) == 3


def test_a_slow_answer_is_remembered_and_not_repeated(call: Call, cluster: FakeCluster, network: Network) -> None:
    register(cluster, "http://a/", "http://b/")
    network.errors = {"a": httpx.ReadTimeout}
    failed = 0
    for _ in range(6):
        try:
            call("GET", "http://orders/")
        except httpx.ReadTimeout:
            failed += 1
    assert failed == 1


def test_a_full_pool_is_no_fault_of_the_instance(call: Call, cluster: FakeCluster, network: Network) -> None:
    register(cluster, "http://a/", "http://b/")
    network.errors = {"a": httpx.PoolTimeout, "b": httpx.PoolTimeout}
    for _ in range(4):
        with pytest.raises(httpx.PoolTimeout):
            call("GET", "http://orders/")
    assert Counter(network.hosts) == {"a": 2, "b": 2}


def test_each_attempt_has_half_of_the_time_that_is_left(call: Call, cluster: FakeCluster, network: Network) -> None:
    register(cluster, "http://a/", "http://b/")
    network.errors = {"a": httpx.ConnectTimeout, "b": httpx.ConnectTimeout}
    with pytest.raises(httpx.ConnectTimeout):
        call("GET", "http://orders/", timeout=httpx.Timeout(8.0, connect=4.0))
    timeouts = [request.extensions["timeout"] for request in network.requests]
    assert all(1.5 < timeout["connect"] <= 2.0 for timeout in timeouts)
    assert all(timeout["read"] == 8.0 for timeout in timeouts)
    call("GET", "http://10.0.0.9/", timeout=None)
    network.errors = {}
    call("GET", "http://orders/", timeout=None)
    assert network.requests[-1].extensions["timeout"]["connect"] is None


def test_a_service_without_instances_is_an_error_that_names_it(call: Call, cluster: FakeCluster) -> None:
    with pytest.raises(httpx.ConnectError, match="service 'orders' has no instances"):
        call("GET", "http://orders/")
    cluster.down()
    with pytest.raises(httpx.ConnectError, match=r"nothing is known of service 'stock': .* failed"):
        call("GET", "http://stock/")


@pytest.mark.parametrize(
    ("location", "shown"),
    [
        ("/shop/new", "http://orders/new"),
        ("http://a:8080/shop/new?x=1#top", "http://orders/new?x=1#top"),
        ("new", "http://orders/new"),
        ("/elsewhere", "http://a:8080/elsewhere"),
        ("https://login.example/?next=1", "https://login.example/?next=1"),
    ],
)
def test_a_redirect_to_the_same_instance_goes_by_name(
    call: Call, cluster: FakeCluster, network: Network, location: str, shown: str
) -> None:
    register(cluster, "http://a:8080/shop/")
    network.answer = lambda request: httpx.Response(307, headers={"Location": location})
    assert call("GET", "http://orders/old").headers["location"] == shown


def test_a_followed_redirect_keeps_the_credentials(call: Call, cluster: FakeCluster, network: Network) -> None:
    register(cluster, "http://a:8080/")
    network.answer = lambda request: (
        httpx.Response(307, headers={"Location": "http://a:8080/api/"})
        if request.url.path == "/api"
        else httpx.Response(200, text=request.headers["authorization"])
    )
    answer = call("POST", "http://orders/api", headers={"Authorization": "Bearer t"}, follow_redirects=True)
    assert answer.text == "Bearer t"


def test_a_zone_is_preferred(call: Call, cluster: FakeCluster, network: Network) -> None:
    register(cluster, "http://a/", zoneId="z1")
    register(cluster, "http://b/", zoneId="z2")
    assert {call("GET", "http://orders/", by={"prefer_zone": "z2"}).text for _ in range(4)} == {"b"}


def test_a_forked_child_has_its_own_connections(cluster: FakeCluster) -> None:
    """Both processes would read answers from one connection otherwise."""
    listener = socket.create_server(("127.0.0.1", 0))
    register(cluster, f"http://127.0.0.1:{listener.getsockname()[1]}/")

    def serve(number: int) -> None:
        """Answer each request of one connection with its number, until the client closes it."""
        connection, _ = listener.accept()
        if number == 1:
            threads.append(threading.Thread(target=serve, args=(2,)))
            threads[-1].start()
        with connection:
            while connection.recv(65_536):
                connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n%d" % number)

    threads = [threading.Thread(target=serve, args=(1,))]
    threads[0].start()
    with (
        ArtemisClient(NODES, transport=httpx.MockTransport(cluster.handle)) as client,
        httpx.Client(transport=ServiceTransport(client)) as http,
    ):
        assert [http.get("http://orders/").text for _ in range(2)] == ["1", "1"]

        def has_its_own_connection() -> bool:
            cluster._lock = threading.RLock()
            return http.get("http://orders/").text == "2"

        with cluster._lock:  # so that no thread holds it during the fork
            assert holds_in_child(has_its_own_connection)
        assert http.get("http://orders/").text == "1"
    for thread in threads:
        thread.join(10.0)
        assert not thread.is_alive()
    listener.close()


def test_an_unreachable_host_is_tried_once_for_all_its_workers(call: Call, cluster: FakeCluster, network: Network):
    register(cluster, *["http://a:8080/", "http://b:8080/"] * 8)
    network.errors["a"] = httpx.ConnectTimeout
    for _ in range(16):
        before = len(network.requests)
        assert call("POST", "http://orders/").text == "b"
        assert network.hosts[before:] in (["b"], ["a", "b"])
    network.errors["b"] = httpx.ConnectTimeout
    with pytest.raises(httpx.ConnectTimeout, match="attempt 2"):
        call("GET", "http://orders/")


def test_httpx2_is_refused_by_name(cluster: FakeCluster) -> None:
    async def call_with_asyncio() -> None:
        async with httpx2.AsyncClient(transport=AsyncServiceTransport(AsyncArtemisClient(NODES))) as http:
            await http.get("http://orders/")

    with ArtemisClient(NODES) as client, httpx2.Client(transport=ServiceTransport(client)) as http:
        with pytest.raises(TypeError, match="not with httpx2"):
            http.get("http://orders/")
    with pytest.raises(TypeError, match="not with httpx2"):
        asyncio.run(call_with_asyncio())
    with pytest.raises(InvalidInput, match=r"transport: .* not of httpx2"):
        ArtemisClient(NODES, transport=httpx2.MockTransport(cluster.handle))
