"""Both ends of the stream between a node and a reader, in one process. The test decides when the reader reads."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Awaitable
from dataclasses import dataclass

import pytest

from artemis.api.app import create_app
from artemis.api.config.settings import HttpSettings
from artemis.api.jobs.frames import read_frame
from artemis.api.metrics import HttpMetrics
from artemis.api.readers import copy, messages
from artemis.api.readers.copy import Copy, read_snapshot
from artemis.api.readers.feed import Feed
from artemis.api.readers.heads import OPERATIONS, LookupHeads
from artemis.api.readers.messages import BATCH, SETTINGS, Applied, Settings
from artemis.api.server.request_age import CLOCK
from artemis.auth.tokens import PutToken, Token, UseTokens
from artemis.errors import Unavailable
from tests.support.loopback import LoopbackCluster, LoopbackNode

pytestmark = pytest.mark.anyio

TOKEN = PutToken(Token("t", b"digest", "read"))


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@dataclass
class Pair:
    node: LoopbackNode
    feed: Feed
    running: asyncio.Task[None]
    copy: Copy
    incoming: asyncio.StreamReader

    async def follow_until(self, awaited: Awaitable[object]) -> None:
        done = asyncio.ensure_future(awaited)
        async with asyncio.timeout(10):
            await asyncio.sleep(0)
            while not done.done():
                assert self.copy.follow(await read_frame(self.incoming, BATCH)), "no copy"
                await asyncio.sleep(0)
        done.result()


@pytest.fixture
async def pair() -> AsyncIterator[Pair]:
    cluster = LoopbackCluster("n1", "n2")
    node, changes = cluster["n2"], memoryview(bytearray(8)).cast("Q")
    near, far = [await asyncio.open_unix_connection(sock=end) for end in socket.socketpair()]
    feed = Feed(node, near[1], changes, Settings(HttpSettings(), 1, "info", "text"))
    node.on_applied(lambda index: feed.change(Applied(index, cluster.log[index - 1])))
    cluster.advance(5)  # before the snapshot is sent
    running = asyncio.create_task(feed.run(near[0], HttpMetrics(), lambda loan: pytest.fail(f"not lent: {loan}")))
    await read_frame(far[0], SETTINGS)
    registry, first = await read_snapshot(far[0]), await read_frame(far[0], BATCH)
    copied = Copy(registry, first, far[1], changes)
    assert copied.follow(first)
    assert registry == node.registry
    yield Pair(node, feed, running, copied, far[0])
    far[1].close()
    await running


async def test_barriers_of_one_turn_are_one_and_bring_the_state(pair: Pair) -> None:
    pair.node.follows = False
    await pair.node.cluster["n1"].propose(TOKEN, timeout_ms=100)
    await pair.follow_until(asyncio.gather(*(pair.copy.barrier(timeout_ms=100) for _ in range(5))))
    assert pair.copy.registry == pair.node.cluster["n1"].registry
    assert pair.node.barriers == 1


async def test_a_request_waits_for_what_the_node_has_acknowledged(pair: Pair) -> None:
    await pair.node.propose(TOKEN, timeout_ms=100)
    await pair.follow_until(pair.copy.catch_up())
    assert pair.copy.registry == pair.node.registry


async def test_refusals_are_those_of_the_node(pair: Pair) -> None:
    pair.node.cut_off = True
    with pytest.raises(Unavailable, match="read within 70 ms"):
        await pair.follow_until(pair.copy.barrier(timeout_ms=70))
    with pytest.raises(Unavailable, match="revision 9 was not applied"):
        await pair.follow_until(pair.copy.applied(9, timeout_ms=70))
    assert not pair.copy.status().known_leader


async def test_the_use_of_a_token_reaches_the_log(pair: Pair) -> None:
    await pair.follow_until(pair.copy.propose(UseTokens(("t",), 5), timeout_ms=100))
    assert pair.node.proposed == [UseTokens(("t",), 5)]


async def test_the_state_ages_while_the_node_is_silent(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    assert pair.copy.status().apply_lag_ms < 60_000
    monkeypatch.setattr(copy, "CLOCK", lambda: CLOCK() + 60)
    assert pair.copy.status().apply_lag_ms > 60_000


async def test_a_copy_that_differs_passes_no_barrier(pair: Pair) -> None:
    pair.copy.registry.revision += 1
    with pytest.raises(AssertionError, match="no copy"):
        await pair.follow_until(pair.copy.barrier(timeout_ms=100))


async def test_the_node_keeps_only_so_much_for_a_reader(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(messages, "UNREAD_BYTES_MAX", 1000)
    pair.feed.change(Applied(9, bytes(8_000_000)))
    await asyncio.wait_for(pair.running, 10)
    assert pair.feed.failure == "it is 1000 bytes behind"


async def test_only_single_ordinary_lookups_are_for_readers() -> None:
    endpoints = create_app(LoopbackCluster()["n1"], HttpSettings(), now_ms=lambda: 0).api_routes
    lookups = [route for route in endpoints.values() if route.operation in OPERATIONS]
    assert {(route.permission, route.rate_limit) for route in lookups} == {("read", None)}
    heads = LookupHeads(endpoints)
    lookup = b"POST /api/discovery/service HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\n{}"
    assert heads.find(lookup)
    assert heads.find(lookup[:-2])
    for old, new in (
        (b"{}", b"{}P"),
        (b"\n{}", b""),
        (b"discovery/service", b"registry/register"),
        (b"POST", b"HEAD"),
        (b"1.1", b"1.0"),
        (b": 2", b": 9000"),
        (b"Content-Length: 2\r\n\r\n{}", b"Transfer-Encoding: chunked\r\n\r\n"),
        (b"Host: a", b"Content-Length: 0"),
        (b"Host: a", b"Connection: close"),
        (b"Host: a", b"Expect: 100-continue"),
    ):
        assert heads.find(lookup.replace(old, new)) is None, new
