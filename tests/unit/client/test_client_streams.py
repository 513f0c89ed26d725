"""``follow`` over a streamed watch: both clients on real sockets, behind proxies that record and misbehave."""

from __future__ import annotations

import asyncio
import inspect
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from artemis.client import ArtemisClient, AsyncArtemisClient, RetryPolicy
from artemis.client.connection import streams
from artemis.client.discovery import service_cache, streamed_watch
from artemis.model import Instance
from jepsen_lite.waiting import until_async
from tests.support.loopback import LoopbackCluster
from tests.support.recording_proxy import proxying
from tests.support.sockets import played, serving

pytestmark = pytest.mark.parametrize("client_type", [ArtemisClient, AsyncArtemisClient])

WATCH, LOOKUP = b"GET /artemis/api/watch", b"lookup.json"


async def call(method, *arguments):
    """Call a method of either client."""
    if inspect.iscoroutinefunction(method):
        return await method(*arguments)
    return await asyncio.to_thread(method, *arguments)


class Scene:
    """Two nodes, each behind a proxy. The client starts at the first."""

    async def open(self, stack, client_type, **options):
        self.cluster = LoopbackCluster("n1", "n2")
        self.sites = [await stack.enter_async_context(serving(node)) for node in self.cluster.nodes.values()]
        self.proxies = [await stack.enter_async_context(proxying(site.port)) for site in self.sites]
        self.client = client_type([proxy.url for proxy in self.proxies], **options)
        stack.push_async_callback(call, self.client.close)
        self.writer = await stack.enter_async_context(AsyncArtemisClient([f"http://127.0.0.1:{self.sites[1].port}"]))
        for each in (self.client, self.writer):
            each._parts.factory.nodes._discover_at = float("inf")
        self.client._parts.factory.nodes._order = [proxy.url for proxy in self.proxies]

    @property
    def stream(self):
        return self.client._parts.followed._shards._shards[0].follower._watch._stream

    async def follow(self, service_id):
        view = await call(self.client.follow, service_id)
        await self.change_arrives(view)
        return view

    async def change_arrives(self, view):
        name = f"i{self.cluster['n2'].registry.revision}"
        await self.writer.register(Instance(service_id=view.service_id, instance_id=name, url="http://a/"), 600_000)
        await until_async(lambda: name in [each.instance_id for each in view.instances])

    async def is_streaming(self, *counts):
        await until_async(lambda: tuple(site.metric("artemis_watch_subscriptions") for site in self.sites) == counts)


@asynccontextmanager
async def scene(client_type, read_timeout_s=15):
    async with AsyncExitStack() as stack:
        s = Scene()
        await s.open(stack, client_type, policy=RetryPolicy(budget_s=60, read_timeout_s=read_timeout_s))
        yield s


@pytest.mark.sample(1)
@played
async def test_one_request_delivers_all_changes_and_close_ends_it(client_type):
    async with scene(client_type) as s:
        view = await s.follow("a")
        for _ in range(3):
            await s.change_arrives(view)
        lookup, watch = s.proxies[0].packets  # the lookup is one write, with its body
        assert (LOOKUP in lookup.data, lookup.data[-1:], WATCH in watch.data) == (True, b"}", True)
        assert s.client._parts.factory.session.revision == view.revision
        await call(s.client.close)
        await s.is_streaming(0, 0)


@pytest.mark.slow
@played
async def test_a_further_service_replaces_the_stream_at_the_same_node(client_type, monkeypatch):
    monkeypatch.setattr(streamed_watch, "WAIT_S", 300)
    async with scene(client_type) as s:
        first = await s.follow("a")
        await s.follow("b")
        await s.change_arrives(first)
        await s.is_streaming(1, 0)
        assert b"services=a,b " in s.proxies[0].requests(WATCH)[-1].data


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["dead", "frozen", "cut off", "stopping", "overloaded"])
@played
async def test_the_watch_continues_at_another_node_without_a_read(client_type, fault, monkeypatch):
    monkeypatch.setattr(streamed_watch, "WAIT_S", 0.1)
    async with scene(client_type) as s:
        view = await s.follow("a")
        timeouts = []
        await until_async(lambda: s.stream is not None)
        if fault == "dead":
            s.proxies[0].disconnect_all()
        elif fault == "frozen":
            # The timeout is shortened for this stream only, so that a slow machine does not fail other requests.
            read_line = s.stream.read_line
            s.stream.read_line = lambda timeout_s: timeouts.append(timeout_s) or read_line(0.3)
            await until_async(lambda: bool(timeouts))
            assert timeouts[0] == 0.1 + 15
            s.proxies[0].is_frozen = True
        elif fault == "cut off":
            s.cluster["n1"].cut_off = True
        elif fault == "stopping":
            s.sites[0].app.drain()
        else:
            for connection in s.sites[0].connections():
                connection.move_to = s.proxies[1].url
        await until_async(lambda: bool(s.proxies[1].requests(WATCH)))
        await s.change_arrives(view)
        assert not view.stale
        assert not s.proxies[1].requests(LOOKUP)


@pytest.mark.slow
@played
async def test_a_node_that_ignores_the_header_is_polled(client_type):
    async with scene(client_type) as s:
        s.proxies[0].hidden_header = b"x-artemis-stream"
        view = await s.follow("a")
        await s.change_arrives(view)
        await until_async(lambda: len(s.proxies[0].requests(WATCH)) >= 3)
        assert {packet.connection for packet in s.proxies[0].packets} == {0}
        s.proxies[0].hidden_header = None  # the node is upgraded
        await s.change_arrives(view)
        await until_async(lambda: s.stream is not None)


@pytest.mark.sample(1)
@played
async def test_behind_buffering_proxies_the_client_polls_and_tries_again_later(client_type, monkeypatch):
    monkeypatch.setattr(service_cache, "FIRST_WAIT_S", 0.05)
    monkeypatch.setattr(streams, "SUSPENSION_S_MIN", 0.3)
    async with scene(client_type, read_timeout_s=0.3) as s:
        for proxy in s.proxies:
            proxy.buffers_streams = True
        view = await s.follow("a")
        await until_async(
            lambda: any(b"x-artemis-stream" not in each.data for p in s.proxies for each in p.requests(WATCH))
        )
        await s.change_arrives(view)
        for proxy in s.proxies:
            proxy.buffers_streams = False
        await until_async(lambda: s.stream is not None)
        await s.change_arrives(view)
