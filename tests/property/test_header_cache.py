"""A request gets the same response, byte for byte, whether its head is parsed or found in the header cache."""

from __future__ import annotations

import asyncio
import re
from dataclasses import dataclass

import orjson
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from prometheus_client import CollectorRegistry
from uvicorn.server import ServerState

from artemis.api.config.settings import HttpSettings
from artemis.api.node.app import create_app
from artemis.api.server.header_cache import CACHED_HEAD_BYTES_MAX, ParsedHeaderCache
from artemis.api.server.http_protocol import HttpProtocol
from artemis.api.server.lifecycle import uvicorn_config
from jepsen_lite.waiting import until_async
from tests.support.examples import examples
from tests.support.http import NOW_MS, camel_instance
from tests.support.loopback import LoopbackCluster
from tests.support.transports import ToldTransport

CONNECTIONS_MAX = 10
ONE_HEAD_BYTES = 4_000
"""A cache of this size has room for one head."""
TURNS = 25
"""Enough event-loop iterations for every received request to get its response."""


def post(path: str, body: object, *lines: str, content: bytes | None = None) -> bytes:
    content = orjson.dumps(body) if content is None else content
    head = (f"POST {path} HTTP/1.1", "host: n1", "content-type: application/json", *lines)
    return "\r\n".join((*head, f"content-length: {len(content)}", "", "")).encode() + content


LOOK_UP = {"discoveryConfigs": [{"serviceId": "svc1"}]}
WRITE = {"instances": [camel_instance()]}
REGISTER, HEARTBEAT = "/artemis/api/registry/register.json", "/artemis/api/registry/heartbeat.json"
FIND = "/artemis/api/discovery/lookup.json"
OFFER = ("connection: Upgrade, HTTP2-Settings", "upgrade: h2c", "http2-settings: AAMAAABkAAQCAAAAAAIAAAAA")
REQUESTS = (
    post(REGISTER, WRITE),
    post(REGISTER, WRITE, "x-artemis-request-id: one"),
    post(HEARTBEAT, WRITE),
    post(HEARTBEAT, WRITE, *OFFER),
    post(HEARTBEAT, WRITE, "expect: 100-continue"),
    post(HEARTBEAT, WRITE, "connection: close"),
    post("/artemis/api/registry/unregister.json", WRITE),
    post(FIND, LOOK_UP),
    post(FIND, LOOK_UP, "x-artemis-consistency: stale"),
    post(FIND, LOOK_UP, "x-artemis-consistency: wrong"),
    post(FIND, LOOK_UP, "accept-encoding: gzip"),
    post(FIND, None, content=b""),
    post(FIND, None, content=b'{"discoveryConfigs":[{"serviceId":"a\r\n\r\nb"}]}'),
    post("//artemis/api//discovery/lookup.json", LOOK_UP),
    post("/nowhere", LOOK_UP),
    b"POST " + FIND.encode() + b" HTTP/1.1\r\ncontent-type: application/json\r\ntransfer-encoding: chunked\r\n\r\n"
    b'2e\r\n{"discoveryConfigs": [{"serviceId": "svc1"} ]}\r\n0\r\n\r\n',
    b"GET /artemis/api/discovery/service.json?serviceId=svc1 HTTP/1.1\r\n\r\n",
    b"GET /artemis/api/discovery/service.json?serviceId=svc1 HTTP/1.0\r\n\r\n",
    b"HEAD /artemis/api/discovery/service.json?serviceId=svc1 HTTP/1.1\r\n\r\n",
    b"OPTIONS " + FIND.encode() + b" HTTP/1.1\r\norigin: http://n1\r\n\r\n",
    b"GET /livez HTTP/1.1\r\n\r\n",
    b"\r\n\r\n",
)


@dataclass(frozen=True)
class Packet:
    data: bytes
    answered: bool
    """The client waits for its answers before it sends the next one."""


@st.composite
def streams(draw: st.DrawFn) -> list[Packet]:
    """What one client sends: mostly whole requests that it repeats, some damaged, cut or sent together."""
    chosen = draw(st.lists(st.sampled_from(REQUESTS), min_size=1, max_size=3))
    packets: list[Packet] = []
    for data in draw(st.lists(st.sampled_from(chosen), min_size=2, max_size=8)):
        kind = draw(st.sampled_from(("whole",) * 8 + ("cut", "damaged", "joined", "ahead")))
        place = draw(st.integers(0, len(data) - 1)) if kind in ("cut", "damaged") else 0
        if kind == "cut":
            packets += [Packet(data[:place], True), Packet(data[place:], True)]
        elif kind == "damaged":
            byte = draw(st.sampled_from((b"", b"\0", b"\n", b" ", b"9", b"a")))
            packets.append(Packet(data[:place] + byte + data[place + 1 :], True))
        elif kind == "joined":
            packets.append(Packet(data + draw(st.sampled_from(chosen)), True))
        else:
            packets.append(Packet(data, kind == "whole"))
    return packets


class Server:
    """The HTTP server of a node, with a header cache of ``known_bytes`` bytes."""

    def __init__(self, known_bytes: int) -> None:
        self.metrics = CollectorRegistry()
        app = create_app(LoopbackCluster("n1")["n1"], HttpSettings(), now_ms=lambda: NOW_MS, metrics=self.metrics)
        self._config = uvicorn_config(app, connections_max=CONNECTIONS_MAX, keep_alive_s=5, shutdown_timeout_s=1)
        self._config.load()
        self._config.header_cache = ParsedHeaderCache(known_bytes)

    def connect(self) -> tuple[ToldTransport, HttpProtocol]:
        transport = ToldTransport()
        protocol = HttpProtocol(config=self._config, server_state=ServerState(), app_state={})
        protocol.connection_made(transport)
        return transport, protocol

    async def answers(self, packets: list[Packet]) -> tuple[bytes, bool]:
        """All bytes that a client gets, and whether the connection was closed."""
        transport, protocol = self.connect()
        for packet in packets:
            if transport.closing:
                break
            protocol.data_received(packet.data)
            for _ in range(TURNS * packet.answered):
                await asyncio.sleep(0)
        for _ in range(TURNS):
            await asyncio.sleep(0)
        # The announced beat depends on how long the request took.
        found = re.sub(rb"offset=\d+", b"offset=", transport.written), transport.closing
        protocol.connection_lost(None)
        return found

    def counted(self) -> dict[tuple[str, ...], float]:
        return {
            tuple(sample.labels.values()): sample.value
            for metric in self.metrics.collect()
            for sample in metric.samples
            if sample.name == "artemis_http_requests_total"
        }


@pytest.mark.slow
@settings(max_examples=examples(60))
@given(streams(), st.sampled_from([1_000_000, ONE_HEAD_BYTES]))
def test_known_heads_change_no_answer(packets: list[Packet], known_bytes: int) -> None:
    async def both() -> None:
        knowing, parsing = Server(known_bytes), Server(0)
        for _ in range(2):  # the second connection meets the heads of the first
            assert await knowing.answers(packets) == await parsing.answers(packets)
        assert knowing.counted() == parsing.counted()

    asyncio.run(both())


@pytest.mark.parametrize("lines", [(), OFFER], ids=["plain", "with an offer of HTTP/2"])
def test_the_second_request_with_a_head_needs_no_parser(lines: tuple[str, ...]) -> None:
    async def story() -> None:
        transport, protocol = Server(1_000_000).connect()
        for count in (1, 2):
            protocol.data_received(post(FIND, LOOK_UP, *lines))
            await until_async(lambda count=count: transport.written.count(b"HTTP/1.1 200 OK") == count)  # type: ignore[misc]
            protocol.parser = None  # type: ignore[assignment]

    asyncio.run(story())


def test_pollers_with_heads_of_their_own_need_no_parser_although_the_cache_is_too_small():
    async def story():
        server = Server(ONE_HEAD_BYTES)
        clients = [server.connect() for _ in range(3)]
        for count in (1, 2, 3):
            for number, (transport, protocol) in enumerate(clients):
                protocol.data_received(b"GET /eureka/apps HTTP/1.1\r\ndiscoveryidentity-id: %d\r\n\r\n" % number)
                await until_async(lambda sent=transport, count=count: sent.written.count(b"HTTP/1.1 200 OK") == count)
                protocol.parser = None

    asyncio.run(story())


def test_heartbeats_that_share_a_command_are_all_answered() -> None:
    async def story() -> None:
        server = Server(1_000_000)
        await server.answers([Packet(post(REGISTER, WRITE), True)])
        clients = [server.connect() for _ in range(2)]
        for _, protocol in clients:
            protocol.data_received(post(HEARTBEAT, WRITE))
        await until_async(lambda: all(b'"status":"success"' in transport.written for transport, _ in clients))

    asyncio.run(story())


def test_the_handshake_of_a_refused_connection_is_read_again() -> None:
    async def story() -> None:
        server = Server(1_000_000)
        handshake = b"GET /artemis/api/watch HTTP/1.1\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n"
        for _ in range(CONNECTIONS_MAX):
            _, served = server.connect()
            served.data_received(REQUESTS[-2])  # a connection without a request would be evicted
        written, _ = await server.answers([Packet(handshake, True)])
        assert written.startswith(b"HTTP/1.1 503")
        assert served._header_cache.find(REQUESTS[-2]) is not None
        assert served._header_cache.find(handshake) is None

    asyncio.run(story())


def test_the_memory_for_heads_is_bounded() -> None:
    heads = ParsedHeaderCache(100_000)
    scope = dict.fromkeys(("type", "asgi", "http_version", "root_path", "method", "path", "raw_path"), "")
    scope |= {"query_string": "", "extensions": "", "headers": [(b"a", b"b")]}  # type: ignore[dict-item]
    requests = [b"GET /%d HTTP/1.1\r\na: b\r\n\r\n" % number for number in range(1_000)]
    for data in requests:
        heads.put(data, scope, 0)
    assert 40 <= sum(heads.find(data) is not None for data in requests) <= 100
    long = b"GET /%b HTTP/1.1\r\n\r\n" % (b"a" * CACHED_HEAD_BYTES_MAX)
    heads.put(long, scope, 0)
    assert heads.find(long) is None
