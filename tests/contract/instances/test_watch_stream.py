"""``GET /api/watch`` with ``x-artemis-stream``: the long poll as one response that lasts, on a real server."""

from __future__ import annotations

import asyncio
import socket
from contextlib import asynccontextmanager

import httpx
import orjson
import pytest

from artemis.access.tokens import DeleteToken, PutToken, Token
from artemis.api.config.settings import AccessSettings, HttpSettings
from artemis.api.protocols.watch import http_stream
from artemis.api.service.access.authenticator import digest_of
from artemis.catalog.commands import Register, Registration
from artemis.model import Instance
from artemis.part import StateLimits
from jepsen_lite.waiting import until_async
from tests.support.http import Api, snake_instance
from tests.support.loopback import LoopbackCluster
from tests.support.sockets import played, serving

RARELY = {"x-artemis-stream": "300000"}
OFTEN = {"x-artemis-stream": "100"}


class Scene:
    def __init__(self, node, site, http):
        self.node, self.site, self.http = node, site, http

    async def register(self, service_id, *instance_ids, **fields):
        instances = [snake_instance(service_id, each, **fields) for each in instance_ids or ("i1",)]
        response = await self.http.post("/api/registry/register.json", json={"instances": instances})
        return int(response.headers["x-artemis-revision"])

    @asynccontextmanager
    async def stream(self, query, headers=RARELY):
        """The decoded lines of a stream."""
        async with self.http.stream("GET", f"/api/watch?{query}", headers=headers) as response:
            assert response.headers["content-type"] == "application/x-ndjson"
            assert "content-encoding" not in response.headers
            yield (orjson.loads(line) async for line in response.aiter_lines())

    @property
    def subscriptions(self):
        return self.site.metric("artemis_watch_subscriptions")


@asynccontextmanager
async def scene(limits=None, settings=None, headers=None):
    node = LoopbackCluster("n1", limits=limits)["n1"]
    async with serving(node, settings) as site:
        url = f"http://127.0.0.1:{site.port}"
        async with httpx.AsyncClient(
            base_url=url, headers=headers, timeout=None, verify=False, trust_env=False
        ) as http:
            yield Scene(node, site, http)


def revisions(line):
    return [change["revision"] for change in line["changes"]]


def error_code(line):
    return line["response_status"]["error_code"]


@played
async def test_each_line_is_what_a_long_poll_would_return_and_the_first_comes_at_once():
    async with scene() as s:
        await s.register("a", *[f"i{number}" for number in range(30)])
        async with s.stream("since=0&services=a") as lines:
            assert await anext(lines) == (await s.http.get("/api/watch?since=0&services=a")).json()
            for instance_ids in (["small"], [f"large{number}" for number in range(30)]):
                since = await s.register("other")
                await s.register("a", *instance_ids)
                assert await anext(lines) == (await s.http.get(f"/api/watch?since={since}&services=a")).json()
            assert s.site.metric("artemis_watch_changes_total", kind="stream") == 61
        await until_async(lambda: s.subscriptions == 0)  # long before the next bookmark


@played
async def test_bookmarks_continue_until_the_node_loses_its_leader():
    async with scene() as s, s.stream("since=0&services=a", OFTEN) as lines:
        revision = await s.register("other")
        while (line := await anext(lines))["revision"] < revision:
            pass
        assert line["changes"] == []
        s.node.cut_off = True
        assert error_code([line async for line in lines][-1]) == "service-unavailable"


@played
async def test_a_node_that_is_not_ready_ends_the_stream_instead_of_sending_changes():
    async with scene() as s, s.stream("since=0") as lines:
        await anext(lines)
        s.node.ready = False
        await s.node.propose(
            Register((Registration(Instance(service_id="a", instance_id="i"), 20_000),)), timeout_ms=1_000
        )
        assert [error_code(line) async for line in lines] == ["service-unavailable"]


@played
async def test_a_stream_that_falls_behind_the_retained_changes_ends_with_compacted():
    async with scene(StateLimits(changes_max=2)) as s:
        async with s.stream("since=0") as lines:
            await anext(lines)
            await s.register("a", "i1", "i2", "i3", "i4")
            assert [line["compacted"] async for line in lines] == [True]
        response = await s.http.get("/api/watch?since=0", headers=RARELY)
        assert (response.headers["content-type"], response.json()["compacted"]) == ("application/json", True)


@pytest.mark.slow
@played
async def test_the_changes_of_a_busy_service_share_lines_and_none_is_lost(monkeypatch):
    monkeypatch.setattr(http_stream, "BURST_LINES", 2)
    async with scene() as s, s.stream("since=0") as lines:
        await anext(lines)
        began = asyncio.get_running_loop().time()
        for _ in range(30):
            last = await s.register("a")
        seen = [await anext(lines)]
        while seen[-1]["revision"] < last:
            seen.append(await anext(lines))
        assert [revision for line in seen for revision in revisions(line)] == list(range(1, last + 1))
        assert len(seen) <= 5 + 2 * (asyncio.get_running_loop().time() - began) / http_stream.LINE_INTERVAL_S


@pytest.mark.slow
@played
async def test_a_client_that_does_not_read_gets_every_change_later():
    async with scene() as s:
        slow = socket.create_connection(("127.0.0.1", s.site.port))
        slow.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)
        reader, writer = await asyncio.open_connection(sock=slow, limit=1 << 24)
        writer.transport.pause_reading()
        writer.write(b"GET /api/watch?since=0 HTTP/1.0\r\nx-artemis-stream: 300000\r\n\r\n")
        await until_async(lambda: s.subscriptions == 1)
        for _ in range(15):
            last = await s.register("a", *[f"i{number}" for number in range(50)], metadata={"x": "y" * 4_000})
        writer.transport.resume_reading()
        assert b"chunked" not in await reader.readuntil(b"\r\n\r\n")  # nginx speaks HTTP/1.0 to its upstream
        seen = []
        while seen[-1:] != [last]:
            seen += revisions(orjson.loads(await reader.readline()))
        assert seen == list(range(1, last + 1))
        await s.register("a")
        assert revisions(orjson.loads(await reader.readline())) == [last + 1]
        writer.close()


@played
async def test_a_revoked_token_breaks_the_stream_off():
    settings = HttpSettings(access=AccessSettings(mode="enforce"))
    async with scene(settings=settings, headers={"authorization": "Bearer secret"}) as s:
        await s.node.propose(PutToken(Token("reader", digest_of(b"secret"), "read")), timeout_ms=1_000)
        async with s.stream("since=now") as lines:
            await anext(lines)
            await s.node.propose(DeleteToken("reader"), timeout_ms=1_000)
            with pytest.raises(httpx.TransportError):
                await anext(lines)
        assert (await s.http.get("/api/watch?since=now", headers=RARELY)).status_code == 401


@played
async def test_a_node_that_stops_says_so():
    async with scene() as s, s.stream("since=0") as lines:
        await anext(lines)
        s.site.app.drain()
        last = [line async for line in lines][-1]
        assert last["response_status"]["error_message"] == "this node is stopping"


@played
async def test_head_and_bad_intervals_get_complete_responses():
    async with scene() as s:
        assert (await s.http.head("/api/watch?since=0", headers=RARELY)).status_code == 200
        for value in ("true", "0", "-1"):
            response = await s.http.get("/api/watch?since=0", headers={"x-artemis-stream": value})
            assert (response.status_code, response.json()["message"][:22]) == (400, "x-artemis-stream: must")
        assert s.subscriptions == 0


def test_an_application_under_another_server_responds_as_to_a_long_poll():
    response = Api(LoopbackCluster("n1")["n1"]).send("GET", "/api/watch?since=0&wait=0", headers=RARELY)
    assert response.json()["changes"] == []
