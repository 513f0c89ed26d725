"""Sessions of Java's WebSockets: their paths, who may open one, how they end (``java-client-and-push.md`` 7 to 9)."""

from __future__ import annotations

from contextlib import AsyncExitStack

import pytest
from websockets.exceptions import InvalidStatus

from artemis.api.config.addresses import IpAddress
from artemis.api.config.settings import SERVICE_ID_CHARACTERS_MAX, HttpSettings, PushSettings
from artemis.api.service.discovery.consistency import LAG_MS_MAX
from tests.support.java_sockets import beat, closed_with, registered, slow_log
from tests.support.loopback import LoopbackCluster
from tests.support.sockets import CHANGES, HEARTBEAT, brief, played, serving


@pytest.mark.parametrize("prefix", ["/artemis/websocket", "/artemis/ws", "/websocket", "/ws", "/ctx/ws"])
@played
async def test_every_generation_of_clients_finds_its_paths(prefix: str) -> None:
    cluster = LoopbackCluster("n1")
    async with serving(cluster["n1"], HttpSettings(contexts=("/ctx",))) as site:
        async with site.open(f"{prefix}/registry/heartbeat") as talk:
            assert (await talk.ask(beat("i1")))["responseStatus"]["status"] == "partial_fail"
        async with site.open(f"{prefix}/discovery/instance-change") as talk:
            assert brief(await talk.subscribe("svc1")) == ("reload", "svc1", "reload")
        async with site.open(f"{prefix}/discovery/all-instance-change") as talk:
            await registered(cluster["n1"], "i1")
            assert brief(await talk.hear()) == ("new", "svc1", "i1")


@played
async def test_an_unknown_path_is_refused() -> None:
    async with serving(LoopbackCluster("n1")["n1"]) as site:
        with pytest.raises(InvalidStatus, match="404"):
            async with site.open("/artemis/websocket/registry/unknown"):
                pass


@pytest.mark.slow
@played
async def test_a_session_ends_at_its_age_and_its_client_may_come_back() -> None:
    settings = HttpSettings(push=PushSettings(session_ms=1_000))
    async with serving(LoopbackCluster("n1")["n1"], settings) as site:
        async with site.open(HEARTBEAT) as heartbeats, site.open(CHANGES) as changes, site.open("/ws") as rust:
            assert site.metric("artemis_push_sessions", kind="registry") == 1
            assert await closed_with(heartbeats) == 1001
            assert await closed_with(changes) == 1001
            assert await rust.ask({"type": "ping"}) == {"type": "pong"}
        async with site.open(HEARTBEAT) as talk:
            assert (await talk.ask(beat("i1")))["responseStatus"]["status"] == "partial_fail"


@played
async def test_more_services_than_allowed_end_the_session() -> None:
    settings = HttpSettings(push=PushSettings(subscriptions_max=2))
    async with serving(LoopbackCluster("n1")["n1"], settings) as site, site.open(CHANGES) as talk:
        for service_id in ("a", "b", "A"):
            await talk.subscribe(service_id)
        await talk.say({"serviceId": "c"})
        assert await closed_with(talk) == 1008


@played
async def test_an_id_too_long_to_be_kept_for_a_session_is_ignored() -> None:
    async with serving(LoopbackCluster("n1")["n1"]) as site, site.open(CHANGES) as talk:
        await talk.say({"serviceId": "a" * (SERVICE_ID_CHARACTERS_MAX + 1)})
        longest = "a" * SERVICE_ID_CHARACTERS_MAX
        assert brief(await talk.subscribe(longest)) == ("reload", longest, "reload")


@played
async def test_a_node_that_is_not_current_sends_its_listeners_elsewhere() -> None:
    node = LoopbackCluster("n1")["n1"]
    async with serving(node) as site, site.open(CHANGES) as talk, site.open(HEARTBEAT) as heartbeats:
        await talk.subscribe("svc1")
        node.apply_lag_ms = LAG_MS_MAX + 1
        assert await closed_with(talk) == 1013
        with pytest.raises(InvalidStatus, match="503"):
            async with site.open(CHANGES):
                pass
        # Heartbeat sockets stay open, because each response already reports whether the renewal failed.
        assert (await heartbeats.ask(beat("i1")))["responseStatus"]["status"] == "partial_fail"
        node.apply_lag_ms = 0
        async with site.open(CHANGES) as again:
            await again.subscribe("svc1")


@played
async def test_a_node_that_stops_tells_its_sessions_and_does_not_wait_for_them() -> None:
    node = slow_log()
    async with AsyncExitStack() as clients:
        async with serving(node) as site:
            talks = [await clients.enter_async_context(site.open(path)) for path in (HEARTBEAT, CHANGES, "/ws")]
            await talks[0].say(beat("i1"))  # waits for the log
            await talks[1].subscribe("svc1")
            await talks[2].ask({"type": "ping"})
        assert [await closed_with(talk) for talk in talks] == [1012, 1012, 1012]


@played
async def test_denied_addresses_are_refused_where_they_are_denied() -> None:
    settings = HttpSettings(push=PushSettings(heartbeat_denied=(IpAddress("127.0.0.1"),)))
    async with serving(LoopbackCluster("n1")["n1"], settings) as site:
        with pytest.raises(InvalidStatus, match="403"):
            async with site.open(HEARTBEAT):
                pass
        async with site.open(CHANGES) as talk:
            await talk.subscribe("svc1")
        assert site.metric("artemis_push_refused_total", kind="registry", reason="denied") == 1
