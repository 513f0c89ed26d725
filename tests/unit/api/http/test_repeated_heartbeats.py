"""A heartbeat that repeats the previous request of its connection skips the handler, unnoticed. Time is virtual."""

import asyncio
import re
from functools import partial, wraps
from unittest.mock import patch

import orjson
import pytest
from msgspec.structs import replace
from prometheus_client import CollectorRegistry
from uvicorn.server import ServerState

from artemis.api.app import create_app
from artemis.api.config.settings import AccessSettings, HttpSettings
from artemis.api.http.repeats import ANSWERED_PER_ITERATION
from artemis.api.server.backlog import ITERATION_SECONDS
from artemis.api.server.http_protocol import HttpProtocol
from artemis.api.server.lifecycle import uvicorn_config
from artemis.api.server.request_age import RequestAgeTracker
from artemis.api.service.access.auth import digest_of
from artemis.api.service.pacing import PATIENCE_S_MAX
from artemis.auth.tokens import PutToken, Token
from artemis.model import key_of
from tests.support.http import NOW_MS
from tests.support.loopback import LoopbackCluster
from tests.support.replica import instance, register, unregister
from tests.support.transports import ToldTransport
from tests.support.virtual_time import run

IDLE_S = 7.0
LOOKUP = b"GET /api/discovery/service?serviceId=orders HTTP/1.1\r\nhost: a\r\n\r\n"


def heartbeat(*names, headers=b"", **fields):
    common = {"regionId": "lab", "zoneId": "zone1", "serviceId": "orders", "url": "http://a", **fields}
    body = orjson.dumps({"instances": [{"instanceId": name, **common} for name in names]})
    head = b"POST /artemis/api/registry/heartbeat.json HTTP/1.1\r\nhost: a\r\ncontent-type: application/json\r\n"
    return b"%b%bcontent-length: %d\r\n\r\n%b" % (head, headers, len(body), body)


class Server:
    def __init__(self, **settings):
        self.cluster, self.metrics, self.settings = LoopbackCluster(), CollectorRegistry(), HttpSettings(**settings)
        self.node = self.cluster["n1"]
        self.app = create_app(self.node, self.settings, now_ms=lambda: NOW_MS, metrics=self.metrics)
        tracker = RequestAgeTracker(asyncio.get_running_loop().time)  # error messages name the time that was left
        self.config = uvicorn_config(
            self.app,
            connections_max=1_000,
            keep_alive_s=60,
            shutdown_timeout_s=1,
            age_tracker=tracker,
            clock=tracker.now,
        )
        self.connections = []

    async def commit(self, command):
        await self.node.propose(command, timeout_ms=1_000)

    async def connect(self, request, *names, ttl_ms=20_000):
        """Register instances, and return a connection on which ``request`` is a repeat."""
        await self.commit(register(*(instance("orders", name) for name in names), ttl_ms=ttl_ms))
        connection = HttpProtocol(config=self.config, server_state=ServerState(), app_state={})
        connection.connection_made(ToldTransport())
        self.connections.append(connection)
        await self.send(connection, request)
        connection.transport.written = b""
        return connection

    async def send(self, connection, request, idle_s=0.0):
        await asyncio.sleep(idle_s)
        connection.transport.written = b""
        connection.data_received(request)
        await asyncio.sleep(0.05)
        return connection.transport.written

    async def begin_period(self):
        """Let the connections idle, and then commit a heartbeat of another client."""
        await asyncio.sleep(IDLE_S)
        await self.connect(heartbeat("first"), "first")
        self.node.proposed.clear()

    async def close(self):
        for connection in self.connections:
            connection.connection_lost(None)
        await asyncio.sleep(1)


def virtual(story):
    return wraps(story)(lambda *args, **kwargs: run(story(*args, **kwargs)))


def responses(connection):
    return connection.transport.written.count(b"HTTP/1.1 200")


@virtual
async def test_repeats_share_one_command_and_need_no_handler():
    server, names = Server(), [f"i{number}" for number in range(2 * ANSWERED_PER_ITERATION + 5)]
    connections = await asyncio.gather(*(server.connect(heartbeat(name), name) for name in names))
    await server.begin_period()
    cycles = [connection.cycle for connection in connections]
    for name, connection in zip(names, connections, strict=True):
        connection.data_received(heartbeat(name))
        await asyncio.sleep(PATIENCE_S_MAX / 2 / len(names))
    assert not any(map(responses, connections))
    await asyncio.sleep(PATIENCE_S_MAX / 2)
    assert [responses(connection) for connection in connections] == [1] * len(names)
    assert [len(command.lease_ids) for command in server.node.proposed] == [len(names)]
    assert [connection.cycle for connection in connections] == cycles
    await server.close()


async def transcript(event, headers, fast_path):
    """What a client sees of four heartbeats, and the registry makes of them, with ``event`` after the first."""
    server = Server(fast_path=fast_path, rate_limits={"heartbeat": 3 if event.endswith("rate limit") else 1_000})
    token, instances = Token("app", digest_of(b"secret"), "register"), [instance("orders", name) for name in "ab"]
    await server.commit(PutToken(token))
    enforcing = replace(server.settings, access=AccessSettings(mode="enforce"))
    if event in ("token replaced", "token limited"):
        server.app.use(enforcing)
    request = heartbeat("a", "b", headers=headers, **({"colour": "red"} if event == "unknown field" else {}))
    connection, seen = await server.connect(request, "a", "b"), []
    for number in range(4):
        server.cluster.advance(500)
        response = await server.send(connection, request, idle_s=0.5)
        records = [server.node.registry.find(key_of(each)) for each in instances]
        seen.append((response, [record and record.deadline_ms for record in records]))
        if number:
            continue
        match event:
            case "one unregistered":
                await server.commit(unregister(instances[1]))
            case "registered again" | "registered again, rate limit":
                await server.commit(register(instances[0], ttl_ms=30_000))
            case "cut off":
                server.node.cut_off = True
            case "outcome lost":
                server.node.loses_answers = 1
            case "access enforced":
                server.app.use(enforcing)
            case "token replaced":
                await server.commit(PutToken(replace(token, digest=digest_of(b"other"))))
            case "token limited":
                await server.commit(PutToken(replace(token, services=("billing",))))
    counted = server.metrics.get_sample_value(
        "artemis_http_requests_total", {"operation": "heartbeat", "outcome": "success"}
    )
    await server.close()
    return seen, counted


@pytest.mark.sample(22)
@pytest.mark.parametrize(
    "headers", [b"", b"authorization: Bearer secret\r\n", b"x-artemis-renewals: true\r\n", b"origin: http://a\r\n"]
)
@pytest.mark.parametrize(
    "event",
    [
        *("nothing", "one unregistered", "registered again", "cut off", "outcome lost", "unknown field", "rate limit"),
        *("access enforced", "token replaced", "token limited", "registered again, rate limit"),
    ],
)
def test_a_repeat_has_the_response_and_the_effect_of_its_handler(event, headers):
    repeated, handled = (run(transcript(event, headers, fast_path)) for fast_path in (True, False))
    assert all(re.match(rb"HTTP/1.1 \d+", response) for response, _ in handled[0])
    assert repeated == handled


@pytest.mark.parametrize("case", ["other request", "short lease", "not idle", "quiet node"])
@virtual
async def test_a_request_that_cannot_wait_is_answered_at_once(case):
    server = Server()
    connection = await server.connect(heartbeat("a"), "a", ttl_ms=8_000 if case == "short lease" else 20_000)
    await server.begin_period()
    if case == "not idle":
        connection.data_received(heartbeat("a"))
        await asyncio.sleep(PATIENCE_S_MAX)
    if case == "quiet node":
        await asyncio.sleep(PATIENCE_S_MAX)
    response = await server.send(connection, LOOKUP if case == "other request" else heartbeat("a"))
    assert (responses(connection), b'"instanceId":"a"' in response or b'"instance_id":"a"' in response) == (
        1,
        case == "other request",
    )
    await server.close()


@pytest.mark.parametrize("is_registered", [True, False])
@pytest.mark.parametrize("event", ["pipelined request", "half-close", "shutdown", "another client is gone"])
@virtual
async def test_a_waiting_heartbeat_gets_its_response(event, is_registered):
    server = Server()
    gone, connection = await server.connect(heartbeat("b"), "b"), await server.connect(heartbeat("a"), "a")
    if not is_registered:
        await server.commit(unregister(instance("orders", "a")))
    await server.begin_period()
    gone.data_received(heartbeat("b"))
    connection.data_received(heartbeat("a"))
    if event == "pipelined request":
        connection.data_received(LOOKUP)
    elif event == "half-close":
        assert connection.eof_received()
    elif event == "shutdown":
        connection.shutdown()
    else:
        gone.transport.abort()
        gone.connection_lost(None)
        server.connections.remove(gone)
    await asyncio.sleep(0.01)
    assert (responses(connection), connection.transport.is_closing()) == (0, False)
    await asyncio.sleep(PATIENCE_S_MAX)
    first, *later = connection.transport.written.split(b"HTTP/1.1 200")[1:]
    assert (b"data-not-found" not in first, len(later)) == (is_registered, event == "pipelined request")
    assert connection.transport.is_closing() == (event in ("half-close", "shutdown"))
    await server.close()


@virtual
async def test_the_timeout_of_a_repeat_counts_from_its_arrival(monkeypatch):
    server, loop, request = (
        Server(),
        asyncio.get_running_loop(),
        heartbeat("a", headers=b"x-artemis-timeout-ms: 900\r\n"),
    )
    connection = await server.connect(request, "a")
    await server.begin_period()
    connection.data_received(request)
    now = loop.time
    monkeypatch.setattr(loop, "time", lambda: now() + 1)
    await asyncio.sleep(0.01)
    assert b"x-artemis-outcome: not-applied" in connection.transport.written
    assert server.node.proposed == []
    await server.close()


@pytest.mark.parametrize(("stall_s", "code"), [(0.5, b"success"), (2.0, b"service-unavailable")])
@virtual
async def test_a_stall_ages_a_repeat_but_does_not_send_it_to_the_handler(stall_s, code):
    server = Server()
    connection = await server.connect(heartbeat("a"), "a")
    cycle = connection.cycle
    await asyncio.sleep(IDLE_S)
    server.config.age_tracker.rewind(server.config.age_tracker.now() - stall_s)
    assert b'"errorCode":"%b"' % code in await server.send(connection, heartbeat("a"))
    assert connection.cycle is cycle
    assert server.app.resources.pressure.failed_heartbeats == (0 if code == b"success" else 1)
    await server.close()


@pytest.mark.parametrize(("operation", "code"), [(b"heartbeat", b"success"), (b"unregister", b"service-unavailable")])
@virtual
async def test_only_a_heartbeat_outlasts_its_timeout_in_the_backlog(operation, code):
    server = Server()
    connection = await server.connect(LOOKUP, "a")
    loop, backlog = asyncio.get_running_loop(), server.config.scheduler.backlog
    with patch.object(loop, "call_soon", partial(loop.call_later, 5)):  # the next iteration is that far away
        backlog.record_step(ITERATION_SECONDS)
    connection.data_received(heartbeat("a").replace(b"heartbeat", operation))
    await asyncio.sleep(6)
    assert b'"errorCode":"%b"' % code in connection.transport.written
    await server.close()
