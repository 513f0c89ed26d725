"""``WS /api/watch``: the stream, to clients that read and to clients that do not."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any
from unittest.mock import patch

import pytest
from websockets.asyncio.client import connect
from websockets.exceptions import ConnectionClosed, InvalidStatus
from websockets.frames import CloseCode

from artemis.api.config.settings import HttpSettings
from artemis.api.http import sockets
from artemis.api.protocols.watch.common import BatchEncoder
from artemis.api.service.discovery.feed import BATCH_CHANGES_MAX
from artemis.part import StateLimits
from jepsen_lite.waiting import until_async
from tests.support.cycles import freed_at_once
from tests.support.http import NOW_MS
from tests.support.loopback import LoopbackCluster, LoopbackNode
from tests.support.replica import instance, register
from tests.support.sockets import Site, Talk, play, played, serving

WATCH = "/api/watch"


async def change(node: LoopbackNode, service_id: str, *instance_ids: str, **fields: Any) -> int:
    """Register the instances in one log entry, and return the new revision."""
    instances = (instance(service_id, instance_id, **fields) for instance_id in instance_ids or ("i1",))
    return (await node.propose(register(*instances), timeout_ms=1_000)).revision


def subscribe(since: int | str, *services: str) -> dict[str, Any]:
    return {"type": "subscribe", "since": since} | ({"services": list(services)} if services else {})


def revisions(message: dict[str, Any]) -> list[int]:
    assert message["type"] == "changes"
    return [one["revision"] for one in message["changes"]]


async def closed(talk: Talk) -> tuple[int, str]:
    """Reads to the end; (code, reason)."""
    with contextlib.suppress(ConnectionClosed):
        while True:
            await talk.hear()
    return talk.connection.close_code or 0, talk.connection.close_reason or ""


@played
async def test_a_stream_begins_after_the_revision_named_and_goes_on() -> None:
    node = LoopbackCluster()["n1"]
    await change(node, "a")
    await change(node, "a", "i1", "i2")
    async with serving(node) as site, site.open(WATCH) as talk:
        assert await talk.ask(subscribe(1)) == {"type": "subscribed", "revision": 1}
        message = await talk.hear()
        assert (revisions(message), message["revision"]) == ([2, 3], 3)
        await change(node, "b", "i1", "i2")
        message = await talk.hear()
        assert (revisions(message), message["revision"]) == ([4, 5], 5)


@played
async def test_a_change_is_spelled_as_the_path_or_the_address_says() -> None:
    node = LoopbackCluster()["n1"]
    await change(node, "a", port=1)
    async with serving(node) as site:
        for path, service, kind, time in (
            ("/api/watch?since=0", "service_id", "change_type", "change_time"),
            ("/artemis/api/watch?since=0", "serviceId", "changeType", "changeTime"),
            ("/api/watch?since=0&naming=camel", "serviceId", "changeType", "changeTime"),
            ("/artemis/api/watch?since=0&naming=snake", "service_id", "change_type", "change_time"),
        ):
            async with site.open(path) as talk:
                assert (await talk.hear())["type"] == "subscribed"
                (one,) = (await talk.hear())["changes"]
                assert set(one) == {kind, time, "instance", "revision"}
                assert (one[kind], one[time], one["revision"]) == ("new", NOW_MS, 1)
                assert (one["instance"][service], one["instance"]["port"]) == ("a", 1)


@played
async def test_a_filter_lets_nothing_else_through_and_bookmarks_go_on() -> None:
    node = LoopbackCluster()["n1"]
    settings = HttpSettings(watch_bookmark_ms=20)
    async with serving(node, settings) as site, site.open(WATCH) as talk:
        assert await talk.ask(subscribe("now", "A")) == {"type": "subscribed", "revision": 0}
        for _ in range(10):
            await change(node, "b")
        while (message := await talk.hear())["revision"] < 10:
            assert message["type"] == "bookmark"
        assert message == {"type": "bookmark", "revision": 10}
        await change(node, "a")
        while (message := await talk.hear())["type"] == "bookmark":
            assert message["revision"] == 10
        assert revisions(message) == [11]


@played
async def test_a_further_subscribe_takes_the_place_of_the_one_before() -> None:
    node = LoopbackCluster()["n1"]
    async with serving(node) as site, site.open(WATCH) as talk:
        await talk.ask(subscribe("now", "a"))
        await talk.ask(subscribe("now", "b"))
        await change(node, "a")
        await change(node, "b")
        assert revisions(await talk.hear()) == [2]
        assert await talk.ask(subscribe(0)) == {"type": "subscribed", "revision": 0}
        assert revisions(await talk.hear()) == [1, 2]


@played
async def test_a_revision_that_is_too_old_is_called_compacted_and_another_one_may_follow() -> None:
    node = LoopbackCluster(limits=StateLimits(changes_max=2))["n1"]
    for _ in range(5):
        await change(node, "a")
    async with serving(node) as site, site.open(WATCH) as talk:
        assert await talk.ask(subscribe(2)) == {"type": "compacted", "oldest": 3, "revision": 5}
        assert await talk.ask(subscribe(3)) == {"type": "subscribed", "revision": 3}
        assert revisions(await talk.hear()) == [4, 5]
        await until_async(lambda: site.metric("artemis_watch_compacted_total") == 1)


@played
async def test_a_revision_that_the_cluster_has_not_reached_is_compacted() -> None:
    node = LoopbackCluster()["n1"]
    async with serving(node, HttpSettings(request_timeout_ms=50)) as site, site.open(WATCH) as talk:
        assert await talk.ask(subscribe(7)) == {"type": "compacted", "oldest": 0, "revision": 0}


@played
async def test_a_node_that_loses_its_leader_sends_its_watchers_elsewhere() -> None:
    node = LoopbackCluster()["n1"]
    async with serving(node, HttpSettings(watch_bookmark_ms=20)) as site, site.open(WATCH) as talk:
        await talk.ask(subscribe("now"))
        node.cut_off = True
        assert await closed(talk) == (CloseCode.TRY_AGAIN_LATER, "this node knows no leader")


@played
async def test_a_node_that_is_not_believed_any_more_tells_no_changes() -> None:
    node = LoopbackCluster()["n1"]
    async with serving(node) as site, site.open(WATCH) as talk:
        await talk.ask(subscribe("now"))
        node.ready = False
        await change(node, "a")
        assert await closed(talk) == (CloseCode.TRY_AGAIN_LATER, "this node is not ready")
        assert site.metric("artemis_watch_changes_total", kind="socket") == 0


@pytest.mark.parametrize(
    ("message", "named"),
    [
        ("{", "message: must be a JSON object"),
        ("[]", "message: must be a JSON object"),
        ('{"type":"unsubscribe"}', 'type: must be "subscribe"'),
        ('{"type":"subscribe"}', "since: is required"),
        ('{"type":"subscribe","since":-1}', "since: must be a revision"),
        ('{"type":null,"since":1}', 'type: must be "subscribe", not null'),
        ('{"type":"subscribe","since":true}', 'or "now", not true'),
        ('{"type":"subscribe","since":1.5}', "since: must be a revision"),
        ('{"type":"subscribe","since":0,"service":["a"]}', "'service': is unknown; the fields are"),
        ('{"type":"subscribe","since":0,"services":"a"}', "services: must be an array"),
        ('{"type":"subscribe","since":0,"services":[]}', "services: must name 1 to 1000"),
        ('{"type":"subscribe","since":0,"services":[7]}', "services: must be service ids, not 7"),
    ],
)
@played
async def test_a_message_that_is_not_understood_is_refused_by_name(message: str, named: str) -> None:
    async with serving(LoopbackCluster()["n1"]) as site, site.open(WATCH) as talk:
        await talk.connection.send(message)
        heard = await talk.hear()
        assert heard["type"] == "error"
        assert named in heard["message"]
        assert (await closed(talk))[0] == CloseCode.POLICY_VIOLATION


@pytest.mark.parametrize(
    ("path", "status", "named"),
    [
        ("/api/nothing", 404, "/api/nothing: not found"),
        ("/api/watch?since=x", 400, "since: must be a revision"),
        ("/api/watch?service=a&since=0", 400, "'service': is unknown; the parameters are"),
        ("/api/watch?services=a", 400, "services: requires since"),
        ("/api/watch?since=0&since=0", 400, "since: must be given only once"),
        ("/api/watch?naming=x", 400, "naming: must be snake or camel"),
    ],
)
def test_a_handshake_that_is_not_understood_is_refused_by_name(path: str, status: int, named: str) -> None:
    async def story() -> None:
        async with serving(LoopbackCluster()["n1"]) as site:
            with pytest.raises(InvalidStatus) as caught:
                async with site.open(path):
                    raise AssertionError("accepted")
            assert caught.value.response.status_code == status
            assert named in bytes(caught.value.response.body or b"").decode()

    play(story)


@played
async def test_more_sockets_than_allowed_are_refused_and_a_place_becomes_free_again() -> None:
    async with serving(LoopbackCluster()["n1"], HttpSettings(sockets_max=1)) as site:
        async with site.open(WATCH):
            with pytest.raises(InvalidStatus) as caught:
                async with site.open(WATCH):
                    raise AssertionError("accepted")
            assert (caught.value.response.status_code, caught.value.response.headers["retry-after"]) == (503, "1")
            assert site.metric("artemis_sockets", kind="watch") == 1
        await until_async(lambda: site.metric("artemis_sockets", kind="watch") == 0)
        async with site.open(WATCH) as talk:
            await talk.ask(subscribe("now"))
        assert site.metric("artemis_sockets_refused_total") == 1


@played
async def test_a_node_that_stops_tells_its_watchers_to_connect_again() -> None:
    node = LoopbackCluster()["n1"]
    async with asyncio.timeout(20):
        stack = serving(node)
        site = await stack.__aenter__()
        async with site.open(WATCH) as talk:
            await talk.ask(subscribe("now"))
            ending = asyncio.ensure_future(stack.__aexit__(None, None, None))
            assert (await closed(talk))[0] == 1012
            await ending


class Stalled:
    """A client that shakes hands, subscribes and then reads nothing."""

    def __init__(self, site: Site) -> None:
        self._uri = f"ws://127.0.0.1:{site.port}{WATCH}?since=now"

    async def __aenter__(self) -> Stalled:
        self._connecting = connect(self._uri, max_queue=1, compression=None, ping_interval=None)
        self.connection = await self._connecting
        self.connection.transport.pause_reading()
        return self

    async def __aexit__(self, *_exc: object) -> None:
        self.connection.transport.abort()


BIG = "x" * 10_000


@pytest.mark.slow
def test_a_client_that_does_not_read_costs_a_bounded_buffer_for_a_bounded_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sockets, "SEND_S", 0.2)

    async def story() -> None:
        node = LoopbackCluster()["n1"]
        async with serving(node, HttpSettings(sockets_max=3)) as site, site.open(WATCH, bytes_max=None) as talk:
            await talk.ask(subscribe("now"))
            async with Stalled(site):
                await until_async(lambda: site.metric("artemis_watch_subscriptions") == 2)
                sent = 0
                while site.metric("artemis_sockets_stalled_total") == 0:
                    await change(node, "a", metadata={"pad": BIG})
                    sent += 1
                    # The stalled client does not delay a client that reads.
                    assert revisions(await talk.hear()) == [sent]
                await until_async(lambda: site.metric("artemis_sockets", kind="watch") == 1)

    with freed_at_once(sockets.SocketStalled):
        play(story)


@played
async def test_a_reader_that_is_too_slow_is_told_to_resync_and_never_given_a_gap() -> None:
    node = LoopbackCluster(limits=StateLimits(changes_max=5))["n1"]
    async with serving(node) as site, Stalled(site) as stalled:
        await until_async(lambda: site.metric("artemis_watch_subscriptions") == 1)
        revision = 0
        while site.metric("artemis_watch_lag_revisions") < 10:
            revision = await change(node, "a", metadata={"pad": BIG})
            await asyncio.sleep(0)
        stalled.connection.transport.resume_reading()
        talk = Talk(stalled.connection)
        assert await talk.hear() == {"type": "subscribed", "revision": 0}
        seen = 0
        while (message := await talk.hear())["type"] == "changes":
            assert revisions(message) == list(range(seen + 1, message["revision"] + 1))
            seen = message["revision"]
        assert message == {"type": "resync", "oldest": revision - 5, "revision": revision}
        assert seen < revision - 5
        assert site.metric("artemis_watch_resyncs_total") == 1
        # It has read the services as of that revision, and goes on.
        await talk.say(subscribe(revision))
        assert await talk.hear() == {"type": "subscribed", "revision": revision}
        await change(node, "b")
        assert revisions(await talk.hear()) == [revision + 1]


@played
async def test_a_long_history_comes_in_messages_of_bounded_size() -> None:
    cluster = LoopbackCluster()
    for first in range(0, 3 * BATCH_CHANGES_MAX, 50):
        cluster.advance(1)
        await change(cluster["n1"], "a", *(f"i{number}" for number in range(first, first + 50)))
    async with serving(cluster["n1"]) as site, site.open(WATCH, bytes_max=None) as talk:
        await talk.ask(subscribe(0))
        seen = 0
        while seen < 3 * BATCH_CHANGES_MAX:
            found = revisions(await talk.hear())
            assert len(found) == BATCH_CHANGES_MAX
            assert found == list(range(seen + 1, seen + 1 + len(found)))
            seen = found[-1]


@pytest.mark.slow
@played
async def test_a_client_that_pings_and_does_not_read_is_not_read_either() -> None:
    """Else its pongs would fill the node's memory."""
    node = LoopbackCluster()["n1"]
    async with serving(node) as site:
        reader, writer = await asyncio.open_connection("127.0.0.1", site.port, limit=1024)
        writer.write(
            b"GET /api/watch HTTP/1.1\r\nhost: x\r\nupgrade: websocket\r\nconnection: upgrade\r\n"
            b"sec-websocket-version: 13\r\nsec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
        )
        assert b"101" in await reader.readline()
        ping = b"\x89\xfd\0\0\0\0" + b"p" * 125
        # Both kernels' buffers can take some megabytes; then the node stops reading, and the client cannot write.
        blocked = False
        while not blocked:
            writer.write(ping * 1_000)
            drained = asyncio.ensure_future(writer.drain())
            blocked = not (await asyncio.wait((drained,), timeout=0.5))[0]
        drained.cancel()
        writer.transport.abort()
        await until_async(lambda: site.metric("artemis_sockets", kind="watch") == 0)


@pytest.mark.slow
def test_no_message_is_made_for_a_client_that_has_no_room_for_it() -> None:
    async def story() -> None:
        node = LoopbackCluster()["n1"]
        async with serving(node) as site, Stalled(site):
            await until_async(lambda: site.metric("artemis_watch_subscriptions") == 1)
            while site.metric("artemis_watch_lag_revisions") < 10:
                await change(node, "a", metadata={"pad": BIG})
                await asyncio.sleep(0)
            made = sum(len(call.args[1].changes) for call in message.call_args_list)
            assert made == site.metric("artemis_watch_changes_total", kind="socket") > 0

    with patch.object(BatchEncoder, "message", autospec=True, side_effect=BatchEncoder.message) as message:
        play(story)
