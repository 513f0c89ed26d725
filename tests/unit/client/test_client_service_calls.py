"""Calls by name with httpx, httpx2, requests and aiohttp: one suite for all, against servers on loopback."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import gc
import io
import pickle
import shutil
import socket
import ssl
import subprocess
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from operator import attrgetter

import aiohttp
import httpx
import httpx2
import pytest
import requests
import trustme
import urllib3
from aiohttp import web

from artemis.client import (
    ArtemisClient,
    AsyncArtemisClient,
    AsyncServiceTransport,
    Instance,
    InvalidInput,
    RetryPolicy,
    ServiceTransport,
)
from artemis.client.adapters.targets import MISDIRECTED_HEADER, TARGET_HEADER, TARGET_KEY
from artemis.client.aiohttp import service_session
from artemis.client.requests import ServiceAdapter
from artemis.client.testing import registry
from jepsen_lite.waiting import until
from tests.support.callers import CALLERS, HTTPX2_CALLERS, Server, Tls, disconnect, unresponsive_port
from tests.support.client_tls import server_side
from tests.support.fake_cluster import NODES, FakeCluster
from tests.support.forks import holds_in_child

POLICY = RetryPolicy(attempts_max=2, backoff_max_s=0.01)


def only(*libraries):
    return pytest.mark.parametrize("library", libraries)


@pytest.fixture(autouse=True)
def no_name_is_resolved(monkeypatch):
    """A service name must never reach DNS. Retries would hide an error, so the names are checked afterwards."""
    resolve = socket.getaddrinfo
    names = []

    def resolve_loopback(host, *arguments, **options):
        if host in ("127.0.0.1", "::1", b"127.0.0.1", b"::1"):
            return resolve(host, *arguments, **options)
        if host in ("loopback.test", b"loopback.test"):
            return resolve("127.0.0.1", *arguments, **options)
        names.append(host)
        raise socket.gaierror(socket.EAI_NONAME, "not resolved in tests")

    monkeypatch.setattr(socket, "getaddrinfo", resolve_loopback)
    for name in ("http_proxy", "https_proxy", "all_proxy", "no_proxy"):
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.upper(), raising=False)
    yield
    assert names == []


@pytest.fixture
def stack():
    with contextlib.ExitStack() as found:
        yield found


@pytest.fixture
def cluster():
    return FakeCluster()


@pytest.fixture(params=[*CALLERS, *(pytest.param(name, marks=pytest.mark.slow) for name in HTTPX2_CALLERS)])
def library(request):
    return request.param


@pytest.fixture
def new_caller(library, cluster, stack):
    """Opens a session of the library. Its client uses ``memory`` if that is given, and otherwise ``cluster``."""
    caller_type = (CALLERS | HTTPX2_CALLERS)[library]

    def new(memory=None, **options):
        if memory is not None:
            new_client = memory.async_client if caller_type.is_async else memory.client
        elif caller_type.is_async:
            transport = httpx.MockTransport(cluster.handle_async)
            new_client = partial(AsyncArtemisClient, NODES, policy=POLICY, transport=transport)
        else:
            new_client = partial(ArtemisClient, NODES, policy=POLICY, transport=httpx.MockTransport(cluster.handle))
        return caller_type(stack, new_client, **options)

    return new


@pytest.fixture
def caller(new_caller):
    return new_caller()


@pytest.fixture
def server(stack):
    """Starts a server that is not registered."""

    def start(name="a", **options):
        started = Server(name, **options)
        stack.callback(started.stop)
        return started

    return start


@pytest.fixture
def instance(server, cluster):
    """Starts a server, and registers it as an instance of ``orders``."""

    def start(name="a", *, path="/", zone=None, **options):
        started = server(name, **options)
        register(cluster, started.url + path, zoneId=zone)
        return started

    return start


def register(cluster, *urls, **fields):
    for number, url in enumerate(urls, len(cluster.instances)):
        cluster._register({"serviceId": "orders", "instanceId": f"i{number}", "url": url, **fields})


def echo(request):
    return 200, {}, request.body


# Which URL goes where


@pytest.mark.sample(2)
def test_a_name_leads_to_each_instance_in_turn(caller, cluster, instance):
    a, b = instance("a"), instance("b", path="")
    responses = [caller.get("http://orders/api/7?x=%261") for _ in range(4)]
    assert Counter(response.text for response in responses) == {"a": 2, "b": 2}
    for each in (a, b):
        assert {(request.path, request.headers["host"]) for request in each.received} == {
            ("/api/7?x=%261", each.authority)
        }
    assert responses[0].url == "http://orders/api/7?x=%261"
    assert len(cluster.sent("lookup.json")) == 1


@pytest.mark.sample(5)
@pytest.mark.parametrize(
    ("base", "asked", "sent"),
    [
        ("http://{}/shop/", "http://orders/api/7", "/shop/api/7"),
        ("http://{}/shop?old=1#top", "http://orders/#part", "/shop/"),
        ("http://{}", "http://orders?x=1", "/?x=1"),
        ("http://user:secret@{}/my shop", "http://orders:80/a%20b", "/my%20shop/a%20b"),
        ("HTTP://{}/shop", "http://ORDERS/../a%2Fb//c", "/shop/a%2Fb//c"),
    ],
)
def test_the_url_of_the_instance_comes_first(caller, cluster, server, base, asked, sent):
    a = server()
    register(cluster, base.format(a.authority))
    caller.get(asked)
    assert [(request.path, request.headers["authorization"]) for request in a.received] == [(sent, None)]


@pytest.mark.sample(2)
def test_a_service_id_need_not_be_a_host_name(shop, new_caller, server):
    memory, operator, _, _ = shop
    hosts = {"orders@eu": "orders%40eu", "My_Orders": "my_ORDERS", "shop.orders": "shop.orders", "größe": "größe"}
    for service_id, host in hosts.items():
        operator.register(Instance(service_id=service_id, instance_id="i", url=server(host).url))
    caller = new_caller(memory)
    assert [caller.get(f"http://{host}/").text for host in hosts.values()] == list(hosts.values())


def test_an_instance_may_have_an_ipv6_address(caller, instance):
    a = instance(host="::1")
    a.respond = lambda request: (307, {"Location": f"{a.url}/new"}, b"")
    assert caller.get().headers["location"] == "http://orders/new"
    assert a.received[0].headers["host"] == f"[::1]:{a.port}"


@pytest.mark.sample(2)
def test_an_address_is_called_directly(caller, cluster, server):
    a, b = server("a"), server("b", host="::1")
    assert [caller.get(url).text for url in (a.url, b.url, f"http://loopback.test:{a.port}")] == ["a", "b", "a"]
    assert cluster.requests == []


@pytest.mark.sample(2)
def test_an_instance_without_a_usable_url_is_passed_over(caller, cluster, instance):
    register(cluster, "", "u", "127.0.0.1:8080", "ftp://a/", "http://", "http://a:99999/", "http://a:0/")
    instance("b")
    assert {caller.get().text for _ in range(8)} == {"b"}


def test_the_callers_host_header_stays(caller, instance):
    a = instance()
    caller.get(headers={"Host": "shop.example"})
    assert a.received[0].headers["host"] == "shop.example"


def test_a_zone_is_preferred(new_caller, instance):
    instance("a", zone="z1")
    instance("b", zone="z2")
    caller = new_caller(prefer_zone="z2")
    assert {caller.get().text for _ in range(4)} == {"b"}


@pytest.mark.sample(1)
def test_a_service_without_instances_is_an_error_that_names_it(caller, cluster):
    with pytest.raises(caller.connect_error, match="service 'orders' has no instances"):
        caller.get()
    cluster.down()
    with pytest.raises(caller.connect_error, match=r"nothing is known of service 'stock': .* failed"):
        caller.get("http://stock/")


def test_a_session_works_again_when_its_client_is_reopened(caller, instance):
    instance()
    assert caller.get().text == "a"
    caller.run(caller.client.close())
    with pytest.raises(caller.connect_error, match="the client is closed"):
        caller.get()
    caller.run(caller.client.__aenter__() if caller.is_async else caller.client.__enter__())
    assert caller.get().text == "a"


# Traffic rules


@pytest.fixture
def shop(stack, server):
    """A registry with the real rules, an operator's client, and instances of the groups ``stable`` and ``next``."""
    memory = stack.enter_context(registry())
    operator = stack.enter_context(memory.client())
    servers = {name: server(name) for name in ("s1", "s2", "n1")}
    instances = {
        name: Instance(service_id="orders", instance_id=name, url=servers[name].url, group_id=group)
        for name, group in (("s1", "stable"), ("s2", "stable"), ("n1", "next"))
    }
    operator.register_all(list(instances.values()))
    return memory, operator, servers, instances


@pytest.mark.sample(1)
def test_the_canary_applies_unless_another_rule_is_named(shop, new_caller):
    memory, operator, _, _ = shop
    for rule, percent in (("canary", 20), ("other", 50)):
        body = {"service_id": "orders", "rule": rule, "canary": {"group_id": "next", "percent": percent}}
        operator.request("/api/rules/set", body={**body, "by": "ann", "reason": "version 2"})
    for options, expected in (
        ({}, {"s1": 4, "s2": 4, "n1": 2}),
        ({"rule": None}, {"s1": 3, "s2": 3, "n1": 3}),
        ({"rule": "Other"}, {"s1": 2, "s2": 2, "n1": 4}),
    ):
        caller = new_caller(memory, **options)
        assert Counter(caller.get().text for _ in range(sum(expected.values()))) == expected


@pytest.mark.sample(1)
@only("httpx")
@pytest.mark.parametrize(("failing", "canary_calls"), [(["s1", "s2"], 2), (["n1"], 0)])
def test_errors_move_calls_away_from_a_canary_but_not_to_it(shop, new_caller, frozen_backoff, failing, canary_calls):
    memory, operator, servers, _ = shop
    body = {"service_id": "orders", "rule": "canary", "canary": {"group_id": "next", "percent": 20}}
    operator.request("/api/rules/set", body={**body, "by": "ann", "reason": "version 2"})
    for name in failing:
        servers[name].respond = lambda request, name=name: (500, {}, name.encode())
    caller = new_caller(memory)
    assert [caller.get().text for _ in range(40)][30:].count("n1") == canary_calls


@pytest.mark.sample(1)
def test_no_request_fails_when_an_instance_is_drained_and_stopped(shop, new_caller):
    memory, operator, servers, instances = shop
    caller = new_caller(memory)
    assert Counter(caller.post().text for _ in range(6)) == {"s1": 2, "s2": 2, "n1": 2}
    operator.pull_out(instances["s1"], by="ann", reason="deployment")
    orders = caller.run(caller.client.follow("orders"))
    until(lambda: len(orders.instances) == 2)
    assert Counter(caller.post().text for _ in range(6)) == {"s2": 3, "n1": 3}
    servers["s1"].stop()
    assert Counter(caller.post().text for _ in range(6)) == {"s2": 3, "n1": 3}


def test_in_a_new_event_loop_the_first_call_has_the_current_instances(shop):
    memory, operator, _, instances = shop
    client = memory.async_client()
    http = httpx.AsyncClient(transport=AsyncServiceTransport(client), headers={"Connection": "close"})

    async def call(*, close=False):
        names = {(await http.get("http://orders/")).text for _ in range(3)}
        if close:
            await http.aclose()
            await client.close()
        return names

    assert asyncio.run(call()) == {"s1", "s2", "n1"}
    for name in ("s1", "s2"):
        operator.pull_out(instances[name], by="ann", reason="deployment")
    assert asyncio.run(call(close=True)) == {"n1"}


# Failures


@pytest.fixture
def frozen_backoff(monkeypatch):
    """A failed instance is avoided until the end of the test, however slow the machine is."""
    monkeypatch.setattr("artemis.client.discovery.outliers.AVOID_BASE_S", 600.0)


def test_a_post_is_not_sent_on_a_connection_that_the_instance_has_closed(new_caller, instance):
    a, b = instance("a", zone="z1"), instance("b")
    caller = new_caller(prefer_zone="z1")
    assert caller.post().text == "a"
    a.stop()
    caller.get(b.url)  # by the end of this call, an event loop has seen the other connection close
    assert caller.post(body=b"order").text == "b"


@pytest.mark.sample(3)
@pytest.mark.parametrize("body", [b"one two", [b"one ", b"two"]], ids=["bytes", "generator"])
def test_a_refused_connection_is_tried_at_another_instance_with_the_same_body(new_caller, instance, body):
    instance("a", zone="z1").stop()
    instance("b", zone="z1").stop()
    c = instance("c")
    assert new_caller(prefer_zone="z1").post(body=body).text == "c"
    assert [request.body for request in c.received] == [b"one two"]


@only("httpx", "requests", "aiohttp")
def test_a_file_is_sent_whole_after_a_refused_connection(new_caller, instance):
    instance("a", zone="z1").stop()
    instance("b").respond = echo
    assert new_caller(prefer_zone="z1").post(body=io.BytesIO(b"x" * 200_000)).text == "x" * 200_000


def test_if_all_refuse_each_address_is_tried_once_for_all_its_workers(caller, cluster, server):
    a, b = server("a"), server("b")
    register(cluster, *[a.url, b.url] * 8)
    a.stop()
    b.stop()
    with pytest.raises(caller.connect_error) as raised:
        caller.post()
    assert "service 'orders', instance 'i" in str(raised.value)
    assert "attempt 2: " in str(raised.value)


@pytest.mark.sample(1)
def test_only_a_safe_request_is_sent_again_when_its_connection_breaks(caller, instance):
    servers = [instance(name) for name in "abc"]
    for method in ("GET", "HEAD", "OPTIONS", "POST", "PUT", "PATCH", "DELETE"):
        for each in servers:
            each.respond = echo
            caller.get(each.url)  # leaves a connection to reuse, on which a library may retry by itself
            each.respond = disconnect
            each.received.clear()
        expected = [1, 1, 1] if method in ("GET", "HEAD", "OPTIONS") else [0, 0, 1]
        with pytest.raises(caller.connection_error, match=rf"service 'orders', .*, attempt {sum(expected)}: "):
            caller.request(method, "http://orders/", body=b"body")
        assert sorted(len(each.received) for each in servers) == expected, method
        assert {request.body for each in servers for request in each.received} == {b"body"}


def test_a_body_from_a_generator_is_not_sent_again(caller, instance):
    a, b = instance("a"), instance("b")
    a.respond = b.respond = disconnect
    with pytest.raises(caller.connection_error, match="attempt 1"):
        caller.get(body=[b"one ", b"two"])
    assert len(a.received + b.received) == 1


@pytest.mark.sample(2)
def test_an_instance_that_has_failed_is_avoided(caller, instance, frozen_backoff):
    a, _ = instance("a"), instance("b")
    a.respond = disconnect
    assert {caller.get().text for _ in range(6)} == {"b"}
    assert len(a.received) == 1


@pytest.mark.parametrize(
    ("status", "options", "errors"),
    [(503, {}, 5), (404, {}, 8), (503, {"error_statuses": ()}, 8), (429, {"error_statuses": [429]}, 5)],
)
@pytest.mark.sample(2)
def test_an_error_status_is_returned_and_counts_against_its_instance(
    new_caller, instance, frozen_backoff, status, options, errors
):
    instance("a").respond = lambda request: (status, {"Retry-After": "0"}, b"")
    instance("b")
    caller = new_caller(**options)
    assert Counter(caller.get().status for _ in range(16)) == {200: 16 - errors, status: errors}


@pytest.mark.ci_sample(2)
@pytest.mark.slow
def test_a_slow_response_is_reported_and_not_repeated(new_caller, instance, frozen_backoff):
    a, b = instance("a", zone="z1"), instance("b")
    caller = new_caller(prefer_zone="z1")
    assert caller.get().text == "a"
    a.respond = a.hang
    with pytest.raises(caller.timeout_error, match="service 'orders', instance 'i0', attempt 1"):
        caller.get(timeout=2.0)
    assert b.received == []
    assert caller.get().text == "b"


@pytest.mark.ci_sample(2)
@pytest.mark.slow
@pytest.mark.parametrize("stalls_in", ["connect", "handshake"])
def test_a_host_that_does_not_respond_leaves_time_for_another(new_caller, cluster, instance, stack, stalls_in):
    if stalls_in == "connect":
        register(cluster, f"http://127.0.0.1:{stack.enter_context(unresponsive_port())}", zoneId="z1")
    else:
        silent = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        register(cluster, f"https://127.0.0.1:{silent.getsockname()[1]}", zoneId="z1")
    instance("b")
    began = time.monotonic()
    assert new_caller(prefer_zone="z1").post(body=b"order", timeout=8.0).text == "b"
    assert time.monotonic() - began > 3.5


@only("requests")
@pytest.mark.parametrize("timeout", [40, (40, 50), urllib3.Timeout(connect=40, read=50), urllib3.Timeout(total=40)])
def test_requests_halves_the_timeout_for_connecting_but_not_for_sending(caller, instance, monkeypatch, timeout):
    instance().respond = echo
    connect = urllib3.util.connection.create_connection
    opened = []

    def record(address, timeout, **options):
        opened.append((timeout, connect(address, timeout, **options)))
        return opened[-1][1]

    def body():
        connect_s, connection = opened[0]
        yield f"{15 < connect_s <= 20} {connection.gettimeout():.0f}".encode()

    monkeypatch.setattr(urllib3.util.connection, "create_connection", record)
    assert caller.session.post("http://orders/", data=body(), timeout=timeout).text == "True 40"


# Bad instances

PARTIAL = {"content-length": "9"}
FAULTS = {
    "hangs": lambda server: server.hang,
    "stalls": lambda server: lambda request: (200, PARTIAL, b"part"),
    "truncates": lambda server: lambda request: (200, {**PARTIAL, "connection": "close"}, b"part"),
    "503": lambda server: lambda request: (503, {}, b""),
}
CALL_ERRORS = (OSError, httpx.TransportError, httpx2.TransportError, aiohttp.ClientError)


@pytest.mark.ci_sample(5)
@pytest.mark.slow
@only(*CALLERS)
@pytest.mark.parametrize("fault", FAULTS)
def test_with_one_bad_instance_of_four_under_2_percent_of_calls_fail(caller, instance, fault, record_property):
    def post(number):
        with contextlib.suppress(*CALL_ERRORS):
            return caller.post_within(1.5, body=b"%d" % number).status

    servers = [instance(name) for name in "abcd"]
    servers[0].respond = FAULTS[fault](servers[0])
    with ThreadPoolExecutor(4) as pool:
        failed = 1000 - list(pool.map(post, range(1000))).count(200)
    record_property("failed", failed)
    assert 0 < failed < 20
    assert max(Counter(request.body for each in servers for request in each.received).values()) == 1


@pytest.mark.sample(3)
@only("async-httpx", "aiohttp")
@pytest.mark.parametrize(("is_late", "content_type"), [(False, "a/b"), (True, "a/b"), (True, "text/event-stream")])
def test_only_a_late_cancellation_of_a_finite_response_counts(caller, instance, monkeypatch, is_late, content_type):
    async def read_and_cancel():
        send = caller.session.stream if hasattr(caller.session, "stream") else caller.session.request
        with contextlib.suppress(TimeoutError):
            async with send("GET", "http://orders/") as response, asyncio.timeout(0.001):
                await (response.aread() if hasattr(response, "aread") else response.read())

    monkeypatch.setattr("artemis.client.discovery.outliers.LATE_S_MIN", 0 if is_late else 600)
    instance().respond = lambda request: (200, {**PARTIAL, "content-type": content_type}, b"part")
    caller.run(read_and_cancel())
    orders = caller.run(caller.client.follow("orders"))
    (health,) = orders.failures.by_address.values()
    assert (health.score > 0, health.calls) == (is_late and content_type == "a/b", set())


@pytest.mark.sample(2)
def test_least_requests_avoids_an_instance_until_its_call_has_ended(new_caller, instance):
    def respond(request):
        if request.path == "/slow":
            released.wait(60)
        return 200, {}, request.headers["host"].encode()

    released = threading.Event()
    a, b = instance("a"), instance("b")
    a.respond = b.respond = respond
    caller = new_caller(strategy="least-requests")
    with ThreadPoolExecutor(1) as pool:
        slow = pool.submit(caller.get, "http://orders/slow")
        until(lambda: a.received or b.received)
        meanwhile = {caller.get().text for _ in range(4)}
        released.set()
    assert meanwhile == {a.authority, b.authority} - {slow.result().text}
    assert Counter(caller.get().text for _ in range(4)) == {a.authority: 2, b.authority: 2}


def open_stream(caller):
    """Send a GET, and return the library's own response as soon as its head has arrived."""
    session = caller.session
    if hasattr(session, "build_request"):
        return caller.run(session.send(session.build_request("GET", "http://orders/"), stream=True))
    if caller.is_async:
        return caller.run(session.get("http://orders/").__aenter__())
    return session.get("http://orders/", stream=True)


def health_of(caller, server):
    return caller.run(caller.client.follow("orders")).failures.by_address[server.url]


def close_all(caller, responses):
    async def close(response):
        await response.aclose() if hasattr(response, "aclose") else response.close()

    for response in responses:
        caller.run(close(response)) if caller.is_async else response.close()


@pytest.mark.sample(3)
@pytest.mark.parametrize("fault", ["connection", "status"])
def test_an_ejection_ends_although_no_body_is_ever_finished(caller, instance, frozen_backoff, stack, fault):
    def calls_to_a(count):
        a.received.clear()
        responses.extend(open_stream(caller) for _ in range(count))
        return len(a.received)

    def let_time_pass():
        health_of(caller, a).avoid_until = 0.0

    a, b = instance("a"), instance("b")
    responses = []
    stack.callback(close_all, caller, responses)
    a.respond = disconnect if fault == "connection" else lambda request: (503, {}, b"")
    for _ in range(12):
        caller.get()
    a.respond = b.respond = lambda request: (200, PARTIAL, b"part")
    assert calls_to_a(2) == 0
    let_time_pass()
    if fault == "status":  # other calls wait for the body of the trial, but only once
        assert calls_to_a(4) == 1
        let_time_pass()
    assert calls_to_a(10) == 5


@only("requests")
@pytest.mark.parametrize(
    "consume",
    [lambda raw: raw.read(), lambda raw: shutil.copyfileobj(raw, io.BytesIO())],
    ids=["whole", "copy"],
)
def test_a_raw_body_of_requests_counts_like_any_other(caller, instance, consume):
    a = instance()
    a.respond = FAULTS["truncates"](a)
    with pytest.raises(urllib3.exceptions.ProtocolError):
        consume(open_stream(caller).raw)
    health = health_of(caller, a)
    assert health.score == 2
    a.respond = lambda request: (200, {}, b"whole")
    responses = [open_stream(caller) for _ in range(8)]
    for response in responses:
        consume(response.raw)
    assert (health.score, health.calls) == (0, set())


@only("httpx", "requests")
def test_a_dropped_response_is_no_longer_in_flight(caller, instance):
    a = instance()
    response = open_stream(caller)
    health = health_of(caller, a)
    assert len(health.calls) == 1
    if hasattr(response, "raw"):
        response.raw.read1()
    del response
    gc.collect()
    assert health.calls == set()


# Reused addresses


def refuse(request):
    return 421, {MISDIRECTED_HEADER: request.headers[TARGET_HEADER]}, b""


@pytest.mark.sample(2)
def test_a_post_that_another_service_refuses_goes_to_the_next_instance(new_caller, cluster, server, instance):
    billing = server("billing")
    billing.respond = refuse
    register(cluster, billing.url, zoneId="z1", metadata={TARGET_KEY: "orders a:1"})
    caller = new_caller()
    with pytest.raises(caller.connect_error, match="another service listens at"):
        caller.post(body=b"order")
    b = instance("b")
    with pytest.raises(caller.connect_error, match="has not handled the request"):
        new_caller(prefer_zone="z1").post(body=[b"a ", b"stream"])
    assert new_caller(prefer_zone="z1").post(body=b"order").text == "b"
    assert [(request.body, request.headers[TARGET_HEADER]) for request in b.received] == [(b"order", None)]


@pytest.mark.sample(2)
def test_any_other_421_reaches_the_caller(caller, cluster, server):
    a = server()
    register(cluster, a.url, metadata={TARGET_KEY: "orders a:1"})
    for headers in ({}, {MISDIRECTED_HEADER: "relayed b:2"}):
        a.respond = lambda request, headers=headers: (421, headers, b"")
        assert caller.post().status == 421


@pytest.mark.sample(2)
def test_a_target_that_is_no_header_value_is_not_sent(caller, cluster, server):
    a = server()
    for target in ("a\r\nInjected: 1", "größe", " ", "x" * 9000):
        register(cluster, a.url, metadata={TARGET_KEY: target})
    assert {caller.get().status for _ in range(4)} == {200}
    assert {request.headers[TARGET_HEADER] for request in a.received} == {None}


# Redirects, cookies and credentials


@pytest.mark.sample(2)
def test_a_redirect_to_the_same_instance_goes_by_name(caller, instance):
    a = instance(path="/shop/")
    for location, shown in {
        "/shop/new": "http://orders/new",
        f"{a.url}/shop/new?x=1#top": "http://orders/new?x=1#top",
        "new": "http://orders/new",
        "?page=2": "http://orders/old?page=2",
        "/elsewhere": f"{a.url}/elsewhere",
        "/shopping": f"{a.url}/shopping",
        "https://login.example/?next=1": "https://login.example/?next=1",
    }.items():
        a.respond = lambda request, location=location: (307, {"Location": location}, b"")
        assert caller.get("http://orders/old").headers["location"] == shown


@pytest.mark.sample(2)
def test_a_followed_redirect_keeps_the_credentials_only_within_the_service(caller, instance, server):
    a, other = instance(path="/shop"), server("other")
    locations = {"/shop/api": f"{a.url}/shop/api/", "/shop/api/": other.url}
    a.respond = lambda request: (307, {"Location": locations[request.path]}, b"")
    response = caller.post("http://orders/api", body=b"order", headers={"Authorization": "Bearer t"}, redirects=True)
    assert response.text == "other"
    assert [(request.headers["authorization"], request.body) for request in a.received + other.received] == [
        ("Bearer t", b"order"),
        ("Bearer t", b"order"),
        (None, b"order"),
    ]


@pytest.mark.sample(2)
def test_cookies_belong_to_the_service(caller, cluster, instance, server):
    a, b, stock = instance("a"), instance("b"), server("stock")
    register(cluster, stock.url, serviceId="stock")
    a.respond = b.respond = lambda request: (200, {"Set-Cookie": "cart=7"}, request.headers.get("cookie", "").encode())
    assert [caller.get().text for _ in range(3)] == ["", "cart=7", "cart=7"]
    caller.get("http://stock/")
    assert stock.received[0].headers["cookie"] is None


# Proxies


@pytest.mark.sample(2)
def test_the_environments_proxy_is_not_used_for_services(library, new_caller, instance, server, monkeypatch):
    a, proxy = instance(), server("proxy")
    a.respond = lambda request: (307, {"Location": "/new"}, b"") if request.path == "/" else (200, {}, b"a")
    monkeypatch.setenv("HTTP_PROXY", f"http://ann:secret@{proxy.authority}")
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    caller = new_caller(trust_env=True) if library == "aiohttp" else new_caller()
    assert caller.get(redirects=True).text == "a"
    assert [request.headers["proxy-authorization"] for request in a.received] == [None, None]


@only("requests", "aiohttp")
def test_a_proxy_that_the_application_sets_gets_the_instances_url(library, new_caller, instance, server):
    a, proxy = instance(), server("proxy")
    if library == "aiohttp":
        caller = new_caller(proxy=proxy.url)
    else:
        caller = new_caller()
        caller.session.proxies = {"http://orders": proxy.url}
    assert caller.get("http://orders/x").text == "proxy"
    assert proxy.received[0].path == f"{a.url}/x"


# TLS


@pytest.fixture(scope="module")
def authority():
    return trustme.CA()


@pytest.fixture
def tls(authority, tmp_path):
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    return Tls(str(tmp_path / "ca.pem"))


@pytest.mark.sample(2)
def test_https_is_never_weakened(new_caller, instance, authority, tls):
    plain = instance("plain")
    caller = new_caller(tls=tls)
    with pytest.raises(caller.connection_error, match=r"'orders'.*'i0'.*no https URL"):
        caller.get("https://orders/")
    instance("secure", tls=server_side(authority))
    caller = new_caller(tls=tls)
    assert {caller.get("https://orders/").text for _ in range(4)} == {"secure"}
    assert plain.received == []
    assert {caller.get("http://orders/").text for _ in range(4)} == {"plain", "secure"}


@pytest.mark.sample(1)
@pytest.mark.parametrize("scheme", ["http", "https"])
def test_a_certificate_is_checked_for_the_address_unless_a_name_is_given(new_caller, instance, authority, tls, scheme):
    named = instance("named", tls=server_side(authority, "orders"), zone="z1")
    caller = new_caller(tls=tls)
    with pytest.raises(caller.connect_error, match=r"(?s)(?=.*service 'orders').*127\.0\.0\.1"):
        caller.post(f"{scheme}://orders/")
    instance("addressed", tls=server_side(authority))
    assert new_caller(tls=tls, prefer_zone="z1").post(f"{scheme}://orders/").text == "addressed"
    assert named.received == []
    assert new_caller(tls=tls, server_name="orders").post(f"{scheme}://orders/").text == "named"


@pytest.mark.sample(2)
def test_a_client_certificate_is_presented(new_caller, instance, authority, tls, tmp_path):
    context = server_side(authority)
    context.verify_mode = ssl.CERT_REQUIRED
    authority.configure_trust(context)
    instance(tls=context)
    without = new_caller(tls=tls)
    with pytest.raises((without.connection_error, ssl.SSLError)):
        without.get("https://orders/")
    authority.issue_cert("caller").private_key_and_cert_chain_pem.write_to_path(tmp_path / "caller.pem")
    assert new_caller(tls=Tls(tls.authority, str(tmp_path / "caller.pem"))).get("https://orders/").text == "a"


# Connections, threads and forks


@pytest.mark.sample(2)
def test_connections_to_many_instances_are_reused(caller, instance):
    servers = [instance(str(number)) for number in range(12)]
    began = time.monotonic()
    for _ in range(24):
        caller.get()
    has_been_idle = time.monotonic() - began > 3.5
    assert has_been_idle or all(len({request.client_port for request in each.received}) == 1 for each in servers)


@pytest.mark.ci_sample(2)
@pytest.mark.slow
def test_an_idle_connection_is_dropped_before_uvicorn_would_close_it(caller, instance):
    a = instance()
    caller.get()
    time.sleep(4.5)  # the duration is the subject
    caller.get()
    assert a.received[0].client_port != a.received[1].client_port


@pytest.mark.sample(1)
def test_concurrent_calls_get_their_own_responses(caller, instance):
    instance("dead").stop()
    instance("a").respond = instance("b").respond = echo
    bodies = [str(number) for number in range(40)]
    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(lambda body: caller.post(body=body.encode()).text, bodies)) == bodies


@only("httpx", "requests")
def test_a_forked_child_has_its_own_connections(caller, cluster, instance):
    """Both processes would read responses from one connection otherwise."""
    instance().respond = lambda request: (200, {}, b"%d" % request.client_port)
    parents_port = caller.get().text

    def has_its_own_connection() -> bool:
        cluster._lock = threading.RLock()
        return caller.get().text != parents_port

    with cluster._lock:  # so that no thread holds it during the fork
        assert holds_in_child(has_its_own_connection)
    assert caller.get().status == 200


GEVENT_PROGRAM = """
from gevent import monkey; monkey.patch_all()
import sys, gevent, httpx, requests
from artemis.client import ArtemisClient
from artemis.client.requests import ServiceAdapter
from tests.support.fake_cluster import NODES, FakeCluster

cluster = FakeCluster()
for url in sys.argv[1:]:
    cluster._register({"serviceId": "orders", "instanceId": url, "url": url})
with ArtemisClient(NODES, transport=httpx.MockTransport(cluster.handle)) as client, requests.Session() as session:
    session.mount("http://", ServiceAdapter(client))
    calls = [gevent.spawn(session.post, "http://orders/", data=str(number), timeout=60) for number in range(8)]
    print(*[call.get().text for call in calls])
"""

if sys.version_info < (3, 15):  # gevent is not installed for later versions

    @pytest.mark.slow
    def test_greenlets_share_a_requests_session(server):
        dead, a = server("dead"), server("a")
        dead.stop()
        all_have_arrived = threading.Barrier(8, timeout=60)

        def echo_together(request):
            all_have_arrived.wait()
            return echo(request)

        a.respond = echo_together
        printed = subprocess.check_output([sys.executable, "-c", GEVENT_PROGRAM, dead.url, a.url], timeout=120)
        assert printed == b"0 1 2 3 4 5 6 7\n"


# Arguments


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    "options",
    [{"strategy": "fastest"}, {"rule": 7}, {"prefer_zone": ["a"]}, {"error_statuses": 503}, {"error_statuses": [200]}],
)
def test_a_wrong_option_is_refused_by_name(new_caller, options):
    with pytest.raises(InvalidInput) as raised:
        new_caller(**options)
    assert [raised.value.field] == list(options)


@pytest.mark.parametrize("adapter", [ServiceTransport, ServiceAdapter, AsyncServiceTransport, service_session])
def test_a_client_of_the_other_kind_is_refused(adapter):
    with ArtemisClient(NODES) as blocking:
        other = AsyncArtemisClient(NODES) if adapter in (ServiceTransport, ServiceAdapter) else blocking
        for wrong in (other, NODES, None, ArtemisClient):
            with pytest.raises(InvalidInput, match=r"client: must be an (Async)?ArtemisClient"):
                adapter(wrong)


def test_arguments_that_would_break_the_rules_are_refused():
    with ArtemisClient(NODES) as client:
        for retries in (3, urllib3.Retry(1)):
            with pytest.raises(InvalidInput, match="max_retries: must be 0"):
                ServiceAdapter(client, max_retries=retries)
        with pytest.raises(TypeError, match="cannot be pickled or copied"):
            copy.deepcopy(ServiceAdapter(client))
        with pytest.raises(InvalidInput, match="transport: must be a blocking"):
            ServiceTransport(client, transport=httpx.AsyncBaseTransport())
    with pytest.raises(InvalidInput, match="transport: must be an asynchronous"):
        AsyncServiceTransport(AsyncArtemisClient(NODES), transport=httpx.BaseTransport())
    with pytest.raises(InvalidInput, match=r"connector: .* connector_options"):
        service_session(AsyncArtemisClient(NODES), connector=object())


def test_httpx_and_httpx2_are_not_mixed(cluster):
    with ArtemisClient(NODES) as client:
        transport = ServiceTransport(client, transport=httpx.MockTransport(cluster.handle))
        with httpx2.Client(transport=transport) as http, pytest.raises(TypeError, match="needs a transport of httpx2"):
            http.get("http://orders/")
    with pytest.raises(InvalidInput, match=r"transport: .* not of httpx2"):
        ArtemisClient(NODES, transport=httpx2.MockTransport(cluster.handle))


# What only one library has


def httpx_client(caller, handle):
    return httpx.Client(transport=ServiceTransport(caller.client, transport=httpx.MockTransport(handle)))


@only("httpx")
def test_default_ports_are_left_out(caller, cluster):
    register(cluster, "http://a:80", "https://b:443/x")
    http = httpx_client(caller, lambda request: httpx.Response(200, text=f"{request.url} {request.headers['host']}"))
    assert {http.get("http://orders/y").text for _ in range(2)} == {"http://a/y a", "https://b/x/y b"}
    assert http.get("http://10.0.0.9/y").text == "http://10.0.0.9/y 10.0.0.9"


@only("httpx")
def test_a_custom_transport_gets_a_complete_url(caller, cluster):
    register(cluster, "https://[::1]:8443/shop")
    sent = []

    def record(request):
        sent.append(request)
        return httpx.Response(200)

    expected = httpx.URL("https://[::1]:8443/shop/a%20b?x=1")
    parts = ("raw_scheme", "raw_host", "port", "raw_path", "scheme", "host", "netloc", "path", "params", "fragment")
    readers = [*map(attrgetter, parts), str, hash, httpx.URL, copy.deepcopy, lambda url: url.copy_with(port=1)]
    for read in [*readers, lambda url: pickle.loads(pickle.dumps(url)), lambda url: hasattr(url, "missing")]:
        httpx_client(caller, record).get("http://orders/a%20b?x=1#top")
        assert read(sent[-1].url) == read(expected)


@only("httpx", "httpx2")
def test_a_custom_transport_gets_a_complete_request_that_it_may_change(caller, instance):
    module = caller.module

    class Tracing(module.HTTPTransport):
        def handle_request(self, request):
            assert request.content == b""
            assert pickle.loads(pickle.dumps(request)).headers == request.headers
            request.headers["trace"] = request.headers["host"]
            return super().handle_request(request)

    a = instance()
    with module.Client(transport=ServiceTransport(caller.client, transport=Tracing())) as http:
        assert "trace" not in http.get("http://orders/").request.headers
    assert a.received[0].headers["trace"] == a.authority


@only("httpx")
def test_each_attempt_of_httpx_has_half_of_the_time_that_is_left(caller, cluster):
    register(cluster, "http://a/", "http://b/")
    timeouts = []

    def time_out(request):
        timeouts.append(request.extensions["timeout"])
        raise httpx.ConnectTimeout("no luck")

    for timeout in (httpx.Timeout(80.0, connect=40.0), None):
        with pytest.raises(httpx.ConnectTimeout, match="attempt 2: no luck"):
            httpx_client(caller, time_out).get("http://orders/", timeout=timeout)
    assert all(15 < timeout["connect"] <= 20 and timeout["read"] == 80 for timeout in timeouts[:2])
    assert [timeout["connect"] for timeout in timeouts[2:]] == [None, None]


@only("httpx")
def test_a_full_pool_of_httpx_is_no_fault_of_the_instance(caller, cluster, frozen_backoff):
    register(cluster, "http://a/", "http://b/")
    hosts = []

    def handle(request):
        hosts.append(request.url.host)
        if request.url.host == "a":
            raise httpx.PoolTimeout("no luck")
        return httpx.Response(200)

    for _ in range(4):
        with contextlib.suppress(httpx.PoolTimeout):
            httpx_client(caller, handle).get("http://orders/")
    assert Counter(hosts) == {"a": 2, "b": 2}


@only("aiohttp")
def test_a_full_pool_of_aiohttp_is_no_fault_of_the_instance(caller, instance, frozen_backoff):
    instance("a", zone="z1").respond = lambda request: (200, {}, b"a" * 5_000_000)
    instance("b")

    async def call():
        async with service_session(caller.client, prefer_zone="z1", connector_options={"limit": 1}) as http:
            async with http.get("http://orders/"):  # its unread body holds the only connection
                with pytest.raises(aiohttp.ConnectionTimeoutError, match="attempt 1"):
                    await http.get("http://orders/", timeout=aiohttp.ClientTimeout(connect=0.05))
            async with http.get("http://orders/") as response:
                return await response.content.read(1)

    assert caller.run(call()) == b"a"


@only("requests")
def test_a_response_of_requests_belongs_to_the_name(caller, instance):
    a = instance()
    a.respond = lambda request: (200, {"Set-Cookie": "cart=7"}, b"one\ntwo")
    with caller.session.get("http://orders/x", stream=True) as response:
        assert list(response.iter_lines()) == [b"one", b"two"]
    assert response.request.url == "http://orders/x"
    assert response.cookies.list_domains() == ["orders.local"]
    a.stop()
    with pytest.raises(requests.ConnectionError) as raised:
        caller.session.get("http://orders/x")
    assert raised.value.request.url == "http://orders/x"


@only("aiohttp")
def test_aiohttp_takes_the_applications_middlewares_and_response_class(new_caller, instance):
    a, b = instance("a"), instance("b")

    class OwnResponse(aiohttp.ClientResponse):
        pass

    async def send_twice(request, handler):
        first = await handler(request)
        assert isinstance(first, OwnResponse)
        first.release()
        return await handler(request)

    caller = new_caller(middlewares=[send_twice], response_class=OwnResponse, base_url="http://orders")
    caller.get("/x")
    assert [request.headers["host"] for request in a.received + b.received] == [a.authority, b.authority]

    async def replace_middlewares():
        await caller.session.get("/x", middlewares=())

    with pytest.raises(InvalidInput, match="middlewares"):
        caller.run(replace_middlewares())


@only("aiohttp")
def test_aiohttp_opens_a_websocket_by_name(caller, cluster, instance):
    async def greet(request):
        websocket = web.WebSocketResponse()
        await websocket.prepare(request)
        await websocket.send_str(f"hello {await websocket.receive_str()}")
        await websocket.close()
        return websocket

    async def talk():
        application = web.Application()
        application.router.add_get("/shop/events", greet)
        runner = web.AppRunner(application)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        register(cluster, f"http://127.0.0.1:{runner.addresses[0][1]}/shop")
        try:
            with pytest.raises(aiohttp.ClientConnectionError, match="no https URL"):
                await caller.session.ws_connect("wss://orders/events")
            for _ in range(2):
                async with caller.session.ws_connect("ws://orders/events") as websocket:
                    await websocket.send_str("ann")
                    assert await websocket.receive_str() == "hello ann"
        finally:
            await runner.cleanup()

    instance("dead").stop()
    caller.run(talk())
