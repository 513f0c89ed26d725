"""Which connections share a plan, and what the tables of plans keep. Time is virtual."""

import asyncio
import tracemalloc
import weakref
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from artemis.access.tokens import DeleteToken, PutToken, Token
from artemis.api.config.settings import AccessSettings
from artemis.api.server import http_protocol, plans
from artemis.api.server.plans import IN_USE_S, OWN_BYTES_MAX, SHARED_BYTES_MAX, Plan, PlanSize, PlanTable
from artemis.api.service.access.authenticator import digest_of
from tests.support.cycles import cyclic_garbage
from tests.support.examples import examples
from tests.support.open_connections import LOOKUP, Server, get, heartbeat, virtual
from tests.support.replica import instance, register, unregister
from tests.support.transports import PEER, ToldTransport

BEARER = b"authorization: Bearer secret\r\n"
TOKEN = Token("app", digest_of(b"secret"), "admin")
OTHER = ("127.0.0.2", 40_000)
FIRST = get("/livez")
"""A request that gets no plan. The first request of a connection always reaches its handler."""
POLL = get("/eureka/apps/delta", b"accept: application/json\r\n")
HOUR_MS = 3_600_000


def key_reads(count, prefix="key"):
    return [get(f"/v1/kv/{prefix}{number}") for number in range(count)]


async def served_from_plans(server, connection, requests):
    return sum([await server.is_served_from_plan(connection, request) for request in requests])


async def share(server, request, **transport):
    """Leave a plan for ``request`` in the shared table, from a connection that has closed."""
    connection = await server.connect(FIRST, "a", ttl_ms=HOUR_MS, transport=ToldTransport(**transport))
    connection.plans.own.free_bytes = 0
    for _ in range(2):
        await server.send(connection, request)
    assert (connection.plans.origin, request) in server.config.shared_plans
    server.connections.remove(connection)
    connection.connection_lost(None)


@pytest.mark.parametrize("request_", [LOOKUP, POLL, heartbeat("a")], ids=["lookup", "poll", "heartbeat"])
@pytest.mark.parametrize(
    ("transport", "is_shared"),
    [
        ({"peer": (PEER[0], 40_001)}, True),
        ({"peer": OTHER}, False),
        ({"sockname": ("127.0.0.1", 81)}, False),
        ({"sockname": ("127.0.0.3", 80)}, False),
        ({"sslcontext": object()}, False),
    ],
    ids=["client's port", "address", "listener's port", "listener's address", "scheme"],
)
@virtual
async def test_a_plan_serves_only_the_connections_of_its_origin(request_, transport, is_shared):
    server = Server()
    await share(server, request_)
    connection = await server.connect(FIRST, transport=ToldTransport(**transport))
    assert await server.is_served_from_plan(connection, request_) == is_shared
    await server.close()


@pytest.mark.parametrize("request_", [LOOKUP, heartbeat("a")], ids=["lookup", "heartbeat"])
@pytest.mark.parametrize("names", [{"app"}, {"other"}, {"app', 'other"}, set()], ids=str)
@virtual
async def test_a_plan_serves_no_connection_with_other_certificate_names(request_, names):
    server = Server(access=AccessSettings(mode="enforce"))
    await server.commit(PutToken(Token("app", b"", "register", used_at_ms=server.now_ms)))
    with patch.object(http_protocol, "names_of", return_value={"app"}):
        await share(server, request_)
    with patch.object(http_protocol, "names_of", return_value=names):
        connection = await server.connect(FIRST)
    assert await server.is_served_from_plan(connection, request_) == (names == {"app"})
    assert connection.transport.written.startswith(b"HTTP/1.1 200") == (names == {"app"})
    await server.close()


@pytest.mark.parametrize("event", ["token deleted", "access enforced"])
@pytest.mark.parametrize("kind", ["lookup", "heartbeat"])
@virtual
async def test_a_plan_that_has_outlived_its_connection_follows_the_access_policy(kind, event):
    server = Server(access=AccessSettings(mode="off" if event == "access enforced" else "enforce"))
    await server.commit(PutToken(replace(TOKEN, used_at_ms=server.now_ms)))
    headers = BEARER if event == "token deleted" else b""
    request = heartbeat("a", headers=headers) if kind == "heartbeat" else get("/v1/kv/key", headers)
    request = request.replace(b"/v1/kv/key", b"/api/discovery/service?serviceId=orders")
    await share(server, request)
    await server.commit(DeleteToken(TOKEN.id))
    server.app.use(replace(server.settings, access=AccessSettings(mode="enforce")))
    assert (await server.send(await server.connect(FIRST), request)).startswith(b"HTTP/1.1 401")
    await server.close()


@virtual
async def test_a_refused_connection_gets_no_plan():
    server = Server()
    await share(server, LOOKUP)
    with patch.object(server.config.limiter, "add", return_value="too many connections"):
        refused = await server.connect(FIRST)  # a probe is served, and leaves the connection open
    assert (await server.send(refused, LOOKUP)).startswith(b"HTTP/1.1 503")
    await server.close()


@virtual
async def test_a_shared_read_follows_a_barrier_that_began_after_its_own_arrival():
    server = Server()
    await share(server, LOOKUP)
    early, late = await server.connect(FIRST), await server.connect(FIRST)
    server.node.follows = False
    server.node.delay_ms = 100
    await server.send(early, LOOKUP)
    await server.cluster["n2"].propose(register(instance("orders", "new")), timeout_ms=1_000)
    await server.send(late, LOOKUP)
    await asyncio.sleep(1)
    assert early.transport.written.count(b"HTTP/1.1 200") == 1
    assert b'"new"' in late.transport.written
    await server.close()


@pytest.mark.parametrize("is_registered", [True, False])
@virtual
async def test_equal_heartbeats_on_several_connections_are_each_answered_and_counted_once(is_registered):
    server = Server(rate_limits={"heartbeat": 1_000})
    await share(server, heartbeat("a"))
    connections = [await server.connect(FIRST) for _ in range(3)]
    if not is_registered:
        server.node.follows = False  # so that the repeat falls back to its handler after the commit
        await server.cluster["n2"].propose(unregister(instance("orders", "a")), timeout_ms=1_000)
    guard = server.app.state.repeater.reads._guard
    with patch.object(guard, "admits", wraps=guard.admits) as admits:
        responses = await asyncio.gather(*(server.send(each, heartbeat("a")) for each in connections))
    assert [response.count(b"HTTP/1.1 200") for response in responses] == [1] * 3
    assert [b"data-not-found" not in response for response in responses] == [is_registered] * 3
    assert admits.call_count == 3
    await server.close()


@virtual
async def test_reads_that_never_repeat_take_no_shared_room(monkeypatch):
    monkeypatch.setattr(plans, "SEEN_MAX", 10)
    server = Server(consul=True)
    scanner = await server.connect(FIRST)
    await served_from_plans(server, scanner, key_reads(30))
    assert (len(scanner.plans.own), len(server.config.shared_plans)) == (2, 0)
    assert len(server.config.seen_reads) <= 10
    await server.close()


@virtual
async def test_a_full_table_keeps_the_plans_in_use_and_gives_up_the_others():
    server = Server(consul=True)
    server.config.shared_plans = PlanTable(70_000)
    proxy = await server.connect(FIRST)
    rounds = [await served_from_plans(server, proxy, key_reads(30)) for _ in range(4)]
    assert 10 <= rounds[2] == rounds[3] < 30
    await asyncio.sleep(IN_USE_S - 10)
    await server.send(proxy, FIRST)
    await asyncio.sleep(10)
    assert [await served_from_plans(server, proxy, key_reads(10, "new")) for _ in range(3)][-1] == 10
    await server.close()


@pytest.mark.parametrize("flood_from", [PEER, OTHER])
@virtual
async def test_no_flood_evicts_the_plan_of_a_heartbeat_or_denies_an_application_its_own(flood_from):
    server, names = Server(consul=True), [f"i{number}" for number in range(40)]
    server.config.shared_plans = PlanTable(70_000)
    agent = await server.connect(FIRST, *names, ttl_ms=HOUR_MS)
    heartbeats = [heartbeat(name) for name in names]
    await served_from_plans(server, agent, heartbeats[:8])
    assert server.config.shared_plans
    flooder = await server.connect(FIRST, transport=ToldTransport(flood_from))
    for _ in range(2):
        await served_from_plans(server, flooder, [*key_reads(20), *heartbeats[10:]])
    assert await served_from_plans(server, agent, heartbeats[:8]) == 8

    # Its first lookups fill its own table, and give way to its heartbeat.
    application = await server.connect(FIRST)
    await served_from_plans(server, application, [*key_reads(2, "own"), heartbeats[9], POLL, POLL])
    assert await served_from_plans(server, application, [heartbeats[9], POLL]) == 2
    await server.close()


@virtual
async def test_applications_keep_their_heartbeats_and_polls_without_shared_room():
    """So their number does not matter."""
    server = Server()
    applications = {}
    for number in range(5):
        transport = ToldTransport((f"127.0.1.{number}", 40_000))
        request = heartbeat(f"i{number}", headers=BEARER)
        applications[request] = await server.connect(request, f"i{number}", transport=transport)
        await server.send(applications[request], POLL)
    for request, connection in applications.items():
        assert await served_from_plans(server, connection, [request]) == 1
        assert connection.plans.find(POLL) is not None
    assert not server.config.shared_plans
    await server.close()


@virtual
async def test_the_shared_table_has_room_for_ten_thousand_heartbeats_of_a_proxy():
    server, names = Server(), [f"i{number:03}" for number in range(40)]
    proxy = await server.connect(FIRST, *names)
    heartbeats = [heartbeat(name, metadata={"padding": "x" * 150}) for name in names]
    await served_from_plans(server, proxy, heartbeats[:20])
    before = server.config.shared_plans.free_bytes
    await served_from_plans(server, proxy, heartbeats[20:])
    assert 0 < (before - server.config.shared_plans.free_bytes) / 20 < SHARED_BYTES_MAX / 10_000
    await server.close()


@settings(max_examples=examples(200))
@given(st.lists(st.tuples(st.integers(0, 9), st.integers(0, 2), st.integers(1, 60), st.floats(0, IN_USE_S))))
def test_a_table_keeps_its_limit_and_every_plan_in_use(steps):
    table, heads, now = PlanTable(200), [object() for _ in range(3)], 0.0
    for request, head, rest, pause_s in steps:
        now += pause_s
        key = "", b"%d" % request
        table.discard(key)
        in_use = {key for key, plan in table.items() if now - plan.used_at < IN_USE_S}
        plan = Plan()
        plan.header_list, plan.size, plan.used_at = heads[head], PlanSize(20 * (head + 1), rest), now
        if table.make_room(sum(plan.size), now):
            table.add(key, plan)
        assert in_use <= set(table)
        head_bytes = sum({plan.header_list: plan.size.head for plan in table.values()}.values())
        assert 0 <= table.free_bytes == 200 - head_bytes - sum(plan.size.rest for plan in table.values())


@virtual
async def test_a_watch_frees_the_plans_of_its_connection():
    server = Server()
    connection = await server.connect(LOOKUP, "a")
    assert connection.plans.own
    since = server.node.registry.revision
    await server.send(connection, get(f"/api/watch?since={since}&wait=1", b"x-artemis-stream: 10000\r\n"))
    assert connection._connection.is_streaming
    assert (len(connection.plans.own), connection.plans.own.free_bytes) == (0, OWN_BYTES_MAX)
    await server.close()


HEADERS = b"user-agent: test\r\naccept: */*\r\n" + BEARER
SIZED = {
    "key": lambda name: get(f"/v1/kv/key?x={name}", HEADERS),
    "health": lambda name: get(f"/v1/health/service/orders?tag={name}", HEADERS),
    "list": lambda name: get(f"/eureka/apps?x={name}", HEADERS),
    "native key": lambda name: get(f"/api/keys/get?key={name}", HEADERS),
    "heartbeat": lambda name: heartbeat(name, headers=HEADERS),
    "Eureka's heartbeat": lambda name: get(f"/eureka/apps/orders/{name}?status=UP", HEADERS).replace(b"GET", b"PUT"),
    "lookup with one head": lambda name: (
        heartbeat(headers=HEADERS, padding=name)
        .replace(b"registry/heartbeat", b"discovery/service")
        .replace(b"16\r\n\r\n{", b'54\r\n\r\n{"discoveryConfig":{"serviceId":"%b"},' % name.encode())
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", SIZED)
@virtual
async def test_the_estimate_covers_the_memory_of_plans(kind):
    server, names = Server(consul=True, access=AccessSettings(mode="enforce")), [f"i{n}" for n in range(10, 70)]
    await server.commit(PutToken(replace(TOKEN, used_at_ms=server.now_ms)))
    connection = await server.connect(FIRST, *names)
    shared = server.config.shared_plans
    tracemalloc.start()
    try:
        await served_from_plans(server, connection, [SIZED[kind](name) for name in names] * 2)
        assert len(shared) > 50
        estimate = SHARED_BYTES_MAX - shared.free_bytes
        server.config.header_cache._entries.resize(0)  # so that plans share nothing with it
        before, _ = tracemalloc.get_traced_memory()
        shared.clear()
        after, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert before - after <= estimate
    await server.close()


@pytest.mark.parametrize("is_waiting", [False, True])
@virtual
async def test_plans_keep_no_connection_in_memory(is_waiting):
    server = Server(consul=True)
    reads = [get("/v1/kv/key"), get("/v1/health/service/orders"), get("/v1/kv/a%20b"), POLL, LOOKUP]
    requests = [*reads, heartbeat("a"), get("/eureka/apps/orders/a").replace(b"GET", b"PUT")]
    with cyclic_garbage() as garbage:
        connection = await server.connect(FIRST, "a")
        connection.plans.own.free_bytes = 0
        for _ in range(3):
            await served_from_plans(server, connection, requests)
            # The next plans are made after a fallback to the handler.
            await server.commit(unregister(instance("orders", "a")))
            await server.commit(register(instance("orders", "a")))
        assert len(server.config.shared_plans) == len(requests)
        if is_waiting:
            connection.data_received(LOOKUP)
        connection.transport.close()
        await server.close()
        server.connections.clear()
        references = weakref.ref(connection), weakref.ref(connection.transport)
        del connection
        assert [reference() for reference in references] == [None, None]
        assert not garbage()
