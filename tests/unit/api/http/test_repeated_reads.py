"""A read that its connection has sent before is served from a plan, with all checks of its handler. Time is virtual."""

import asyncio
import itertools
import tracemalloc
from functools import partial
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from artemis.access.tokens import DeleteToken, PutToken, Token
from artemis.api.config.settings import AccessSettings
from artemis.api.http import repeated_reads
from artemis.api.load.queue import ITERATION_S, WorkQueue
from artemis.api.server import http_protocol, plans
from artemis.api.service.access.authenticator import digest_of
from artemis.errors import Unavailable
from tests.support.cycles import cyclic_garbage
from tests.support.open_connections import IDLE_S, LOOKUP, Server, get, heartbeat, virtual
from tests.support.plan_comparison import Connection
from tests.support.replica import instance, register

BEARER = b"authorization: Bearer secret\r\n"
TOKEN = Token("app", digest_of(b"secret"), "admin")
POLL = get("/eureka/apps/delta", b"accept: application/json\r\n")


def shows(response, name):
    return b'"%b"' % name in response


@virtual
async def test_a_connection_cycles_through_its_requests_without_parser_and_handler():
    server = Server(consul=True)
    connection = await server.connect(LOOKUP, "a")
    requests = [heartbeat("a"), LOOKUP, get("/eureka/apps"), *(get(f"/v1/kv/key{number}") for number in range(30))]
    first = [await server.send(connection, request, idle_s=0.3) for request in requests]
    cycle = connection.cycle
    assert [await server.send(connection, request, idle_s=0.3) for request in requests] == first
    assert connection.cycle is cycle
    await server.close()


@virtual
async def test_reads_share_a_barrier_that_begins_after_their_arrival():
    server = Server()
    late = await server.connect(LOOKUP, "a")
    early = [await server.connect(LOOKUP) for _ in range(2)]
    cycle, barriers = late.cycle, []

    async def barrier(**_timeouts):
        barriers.append(asyncio.Event())
        await barriers[-1].wait()

    with patch.object(server.node, "barrier", barrier):
        for connection in early:
            connection.data_received(LOOKUP)
        await asyncio.sleep(0.01)
        await server.send(late, LOOKUP)
        assert len(barriers) == 2
        for count, answered in ((0, [False] * 3), (1, [True, True, False]), (2, [True] * 3)):
            for each in barriers[:count]:
                each.set()
            await asyncio.sleep(0.01)
            assert [bool(connection.transport.written) for connection in (*early, late)] == answered
    assert late.cycle is cycle
    await server.close()


@virtual
async def test_a_repeat_at_a_lagging_node_shows_what_another_node_has_acknowledged():
    server = Server()
    connection = await server.connect(LOOKUP, "a")
    server.node.follows = False
    await server.cluster["n2"].propose(register(instance("orders", "new")), timeout_ms=1_000)
    assert shows(await server.send(connection, LOOKUP), b"new")
    await server.close()


@pytest.mark.parametrize("event", ["deleted", "deleted during the barrier", "expired", "limited", "enforced"])
@virtual
async def test_a_repeat_is_refused_when_its_caller_has_lost_the_permission(event):
    server = Server(access=AccessSettings(mode="off" if event == "enforced" else "enforce"))
    await server.commit(PutToken(replace(TOKEN, ends_at_ms=server.now_ms + 1_000, used_at_ms=server.now_ms)))
    request = get("/api/discovery/service?serviceId=orders", b"" if event == "enforced" else BEARER)
    connection = await server.connect(request, "a")
    cycle = connection.cycle
    assert shows(await server.send(connection, request), b"a")
    assert connection.cycle is cycle
    match event:
        case "deleted" | "deleted during the barrier":
            server.node.follows = event == "deleted"
            await server.cluster["n2"].propose(DeleteToken(TOKEN.id), timeout_ms=1_000)
        case "expired":
            server.now_ms += 1_000
        case "limited":
            await server.commit(PutToken(replace(TOKEN, right="export")))
        case "enforced":
            server.app.use(replace(server.settings, access=AccessSettings(mode="enforce")))
    assert (await server.send(connection, request)).startswith((b"HTTP/1.1 401", b"HTTP/1.1 403"))
    await server.close()


@virtual
async def test_a_plan_serves_no_other_connection():
    server = Server(access=AccessSettings(mode="enforce"))
    await server.commit(PutToken(Token("app", b"", "read", used_at_ms=server.now_ms)))
    with patch.object(http_protocol, "names_of", return_value={"app"}):
        with_certificate = await server.connect(LOOKUP, "a")
    without = await server.connect(LOOKUP)
    cycle = with_certificate.cycle
    assert shows(await server.send(with_certificate, LOOKUP), b"a")
    assert with_certificate.cycle is cycle
    assert (await server.send(without, LOOKUP)).startswith(b"HTTP/1.1 401")
    await server.close()


@virtual
async def test_a_poll_gets_the_list_that_another_client_has_caused_to_be_built():
    server = Server()
    first, second = await server.connect(POLL, "a"), await server.connect(POLL)
    await server.commit(register(instance("orders", "new")))
    cycle = second.cycle
    assert not shows(await server.send(second, POLL), b"new")  # the delta is cached for a second
    built = await server.send(first, POLL, idle_s=1.0)
    assert shows(built, b"new")
    assert await server.send(second, POLL) == built
    assert second.cycle is cycle
    await server.close()


@virtual
async def test_a_worker_that_is_behind_catches_up_before_a_stale_read():
    server = Server()
    request = get("/eureka/apps", b"accept: application/json\r\n")
    connection = await server.connect(request, "a")
    server.node.follows = False
    await server.cluster["n2"].propose(register(instance("orders", "new")), timeout_ms=1_000)
    server.app.before_request = lambda: server.node.applied(0, timeout_ms=1_000)
    server.app.state.repeater.is_behind = lambda: True
    assert shows(await server.send(connection, request), b"new")
    await server.close()


@virtual
async def test_after_a_slow_barrier_reads_wait_only_for_that_of_their_handler():
    server = Server()
    connection = await server.connect(LOOKUP, "a")
    server.node.delay_ms = 2 * repeated_reads.BARRIER_MS
    for barriers in (2, 1):
        before = server.node.barriers
        await server.send(connection, LOOKUP)
        await asyncio.sleep(4 * repeated_reads.BARRIER_MS / 1000)
        assert shows(connection.transport.written, b"a")
        assert server.node.barriers - before == barriers
    await server.close()


@pytest.mark.parametrize("request_", [LOOKUP, get("/eureka/apps"), heartbeat("a")], ids=["lookup", "poll", "heartbeat"])
@virtual
async def test_a_repeat_is_charged_to_its_client(request_):
    server = Server()
    connection = await server.connect(request_, "a")
    cycle = connection.cycle
    with patch.object(WorkQueue, "charge", autospec=True) as charge:
        assert await server.send(connection, request_, IDLE_S)
    assert connection.cycle is cycle
    assert [call.args[1].client for call in charge.call_args_list].count(connection.accounts.client) == 1
    await server.close()


@pytest.mark.parametrize("request_", [LOOKUP, get("/eureka/apps")], ids=["linearizable", "stale"])
@virtual
async def test_a_repeated_read_waits_its_turn_on_a_busy_process(request_):
    server = Server()
    connection = await server.connect(request_, "a")
    loop, queue = asyncio.get_running_loop(), server.config.resources.queue
    with patch.object(loop, "call_soon", partial(loop.call_later, 1)):  # the next slice of the queue is that far away
        queue.spend(ITERATION_S)
    assert await server.send(connection, request_) == b""
    await asyncio.sleep(1)
    assert connection.transport.written.startswith(b"HTTP/1.1 200")
    await server.close()


@virtual
async def test_the_rest_of_a_refused_body_is_not_taken_for_a_repeat():
    server = Server()
    connection = await server.connect(LOOKUP, "a")
    head = b"POST /nowhere HTTP/1.1\r\nhost: a\r\ncontent-length: %d\r\n\r\n" % len(LOOKUP)
    assert (await server.send(connection, head)).startswith(b"HTTP/1.1 404")
    assert await server.send(connection, LOOKUP) == b""
    await server.close()


@virtual
async def test_ever_new_requests_take_bounded_memory_and_leave_other_connections_their_own():
    server = Server(consul=True)
    with patch.object(plans, "SHARED_BYTES_MAX", 50_000):
        scanner = await server.connect(LOOKUP, "a")
        for number in range(30):
            await server.send(scanner, get(f"/v1/kv/key{number}"))
        assert 40_000 < server.config.plan_memory.used <= 50_000
        assert sum(plan.size for plan in scanner._plans.by_request.values()) <= 50_000 + plans.OWN_BYTES_MAX
        other = await server.connect(heartbeat("a"))
        await server.send(other, POLL)
        assert list(other._plans.by_request) == [heartbeat("a"), POLL]
    await server.close()
    assert server.config.plan_memory.used == 0


async def served_from_plans(server, connection, requests):
    served = 0
    for request in requests:
        cycle = connection.cycle
        await server.send(connection, request)
        served += connection.cycle is cycle
    return served


@pytest.mark.sample(1)
@pytest.mark.parametrize(("count", "keeps_plans"), [(130, True), (220, True), (600, False)])
@virtual
async def test_a_full_connection_keeps_its_plans_only_if_they_serve_enough(count, keeps_plans):
    server = Server(consul=True)
    served = partial(served_from_plans, server, await server.connect(LOOKUP, "a"))
    requests = [get(f"/v1/kv/key{number}") for number in range(count)]
    # About 110 plans fit. The first round has no hit, whatever the number of requests.
    with patch.object(plans, "CONNECTION_BYTES_MAX", 600_000), patch.object(plans, "SKIPS_AFTER_REVIEW", 1_000):
        await served(itertools.islice(itertools.cycle(requests), 800))
        assert (await served(requests) > 0) == keeps_plans
        await served([get("/v1/kv/other")] * plans.SKIPS_AFTER_REVIEW)
        assert await served([get("/v1/kv/other")]) == 1
    await server.close()


@pytest.mark.parametrize(("count", "served_min"), [(10, 10), (20, 5), (60, 5)])
@virtual
async def test_a_connection_with_more_requests_than_room_still_serves_some_and_follows_a_change(count, served_min):
    server = Server(consul=True)
    served = partial(served_from_plans, server, await server.connect(LOOKUP, "a"))
    with patch.object(plans, "CONNECTION_BYTES_MAX", 70_000):  # about 13 plans
        requests = [get(f"/v1/kv/key{number}") for number in range(count)]
        await served(requests)
        assert await served(requests) >= served_min
        await served([get("/v1/kv/other")] * (plans.SKIPS_AFTER_EVICTION + 1))
        assert await served([get("/v1/kv/other")]) == 1
    await server.close()


@pytest.mark.parametrize(
    "target",
    ["/api/discovery/service?serviceId=orders", "/api/keys/get?key=k", "/v1/kv/k", "/v1/health/service/orders"],
)
@virtual
async def test_without_a_quorum_a_repeat_gets_its_response_as_soon_as_a_new_request(target):
    server, request = Server(consul=True), get(target)
    repeating, new = await server.connect(request, "a"), await server.connect(heartbeat("a"))
    assert isinstance(repeating._plans.by_request[request], repeated_reads.RepeatedRead)

    async def barrier(*, timeout_ms, extension_ms_max=0):
        await asyncio.sleep(timeout_ms / 1000)
        raise Unavailable("no quorum", definite=True)

    with patch.object(server.node, "barrier", barrier):
        repeating.data_received(request)
        new.data_received(request)
        while not new.transport.written:  # noqa: ASYNC110 - time is virtual
            await asyncio.sleep(0.01)
        await asyncio.sleep(0.01)
        assert repeating.transport.written[:12] == new.transport.written[:12]
    await server.close()


def test_a_console_page_gets_no_plan_from_the_reads_that_it_makes():
    async def story():  # in real time, because the console also works in threads
        connection, request = Connection(Server().config), get("/ui/keys?key=k")
        for _ in range(2):
            response = await connection.send(request)
            assert (response[:12], b"<html" in response) == (b"HTTP/1.1 200", True)
        assert not connection._plans.by_request
        connection.connection_lost(None)

    asyncio.run(story())


@virtual
async def test_a_connection_keeps_no_plans_that_it_will_not_need_again():
    server = Server()
    connection = await server.connect(heartbeat("a"), "a", "b")
    await server.send(connection, heartbeat("b"), IDLE_S)
    for port in range(1, 4):
        if port == 2:
            await server.commit(register(instance("orders", "a"), ttl_ms=30_000))
        await server.send(connection, heartbeat("a", port=port), IDLE_S)
    await server.send(connection, LOOKUP)
    assert list(connection._plans.by_request) == [heartbeat("b"), heartbeat("a", port=3), LOOKUP]
    await server.send(
        connection, get(f"/api/watch?since={server.node.registry.revision}&wait=1", b"x-artemis-stream: 10000\r\n")
    )
    assert connection._connection.is_streaming
    assert not connection._plans.by_request
    await server.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    "target", ["/v1/kv/key?x=", "/v1/health/service/orders?tag=", "/eureka/apps?x=", "/api/keys/get?key="]
)
@virtual
async def test_the_estimate_covers_the_memory_of_plans(target):
    server = Server(consul=True)
    connection = await server.connect(LOOKUP, "a")
    server.config.header_cache._entries.resize(0)  # so that plans share nothing with it
    tracemalloc.start()
    try:
        for number in range(50):
            await server.send(connection, get(f"{target}{number}", b"user-agent: test\r\naccept: */*\r\n"))
        assert len(connection._plans.by_request) > 50
        estimate = sum(plan.size for plan in connection._plans.by_request.values())
        before, _ = tracemalloc.get_traced_memory()
        connection._plans.clear()
        after, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert before - after <= estimate
    await server.close()


@pytest.mark.parametrize("is_waiting", [False, True])
@virtual
async def test_plans_are_freed_with_their_connection(is_waiting):
    server = Server(consul=True)
    requests = [get("/v1/kv/key"), get("/v1/health/service/orders"), POLL, heartbeat("a"), LOOKUP]
    with cyclic_garbage() as garbage:
        connection = await server.connect(LOOKUP, "a")
        for request in requests * 2:
            await server.send(connection, request, idle_s=0.3)
        if is_waiting:
            connection.data_received(LOOKUP)
        connection.transport.close()
        await server.close()
        server.connections.clear()
        del connection
        assert not garbage()
