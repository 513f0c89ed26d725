"""A read that its client has sent before is served from a plan, with all checks of its handler. Time is virtual."""

import asyncio
from functools import partial
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from artemis.access.tokens import DeleteToken, PutToken, Token
from artemis.api.config.settings import AccessSettings
from artemis.api.http import repeated_reads
from artemis.api.load.queue import ITERATION_S, WorkQueue
from artemis.api.service.access.authenticator import digest_of
from artemis.errors import Unavailable
from tests.support.open_connections import IDLE_S, LOOKUP, Server, get, heartbeat, virtual
from tests.support.plan_comparison import Connection
from tests.support.replica import instance, register
from tests.support.transports import ToldTransport

BEARER = b"authorization: Bearer secret\r\n"
TOKEN = Token("app", digest_of(b"secret"), "admin")
OTHER = ("127.0.0.2", 40_000)
POLL = get("/eureka/apps/delta", b"accept: application/json\r\n")


def shows(response, name):
    return b'"%b"' % name in response


@virtual
async def test_a_connection_cycles_through_its_requests_without_parser_and_handler():
    server = Server(consul=True)
    connection = await server.connect(LOOKUP, "a")
    requests = [heartbeat("a"), LOOKUP, get("/eureka/apps"), *(get(f"/v1/kv/key{number}") for number in range(30))]
    for _ in range(2):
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
async def test_a_poll_gets_the_list_that_another_client_has_caused_to_be_built():
    server = Server()
    first, second = await server.connect(POLL, "a"), await server.connect(POLL, transport=ToldTransport(OTHER))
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
    cycle, gone = connection.cycle, await server.connect(request_)
    loop, queue = asyncio.get_running_loop(), server.config.resources.queue
    with patch.object(loop, "call_soon", partial(loop.call_later, 1)):  # the next slice of the queue is that far away
        queue.spend(ITERATION_S)
    assert await server.send(connection, request_) == b""
    await server.send(gone, request_)
    server.connections.remove(gone)
    gone.connection_lost(None)  # withdraws its step, because nothing limits those of closed connections
    await asyncio.sleep(1)
    assert connection.transport.written.startswith(b"HTTP/1.1 200")
    assert (connection.cycle, gone.transport.written) == (cycle, b"")
    await server.close()


@virtual
async def test_the_rest_of_a_refused_body_is_not_taken_for_a_repeat():
    server = Server()
    connection = await server.connect(LOOKUP, "a")
    head = b"POST /nowhere HTTP/1.1\r\nhost: a\r\ncontent-length: %d\r\n\r\n" % len(LOOKUP)
    assert (await server.send(connection, head)).startswith(b"HTTP/1.1 404")
    assert await server.send(connection, LOOKUP) == b""
    await server.close()


@pytest.mark.parametrize(
    "target",
    ["/api/discovery/service?serviceId=orders", "/api/keys/get?key=k", "/v1/kv/k", "/v1/health/service/orders"],
)
@virtual
async def test_without_a_quorum_a_repeat_gets_its_response_as_soon_as_a_new_request(target):
    server, request = Server(consul=True), get(target)
    repeating, new = await server.connect(request, "a"), await server.connect(heartbeat("a"))
    assert isinstance(repeating.plans.find(request), repeated_reads.RepeatedRead)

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
        assert connection.plans.find(request) is None
        connection.connection_lost(None)

    asyncio.run(story())
