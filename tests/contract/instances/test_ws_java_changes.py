"""Changes that are pushed to Java clients (``java-client-and-push.md`` 8 and 9)."""

from __future__ import annotations

import asyncio
import time
from contextlib import AsyncExitStack

import httpx
import orjson
import pytest
from websockets.frames import CloseCode

from artemis.api.config.settings import HttpSettings, PushSettings
from artemis.api.http import sockets
from artemis.api.protocols.artemis.push import reloads
from artemis.checks.commands import CheckedRegistration, RegisterChecked, ReportTtl, TtlResult
from artemis.part import StateLimits
from jepsen_lite.waiting import until_async
from tests.support.checks import TTL
from tests.support.cycles import freed_at_once
from tests.support.http import NOW_MS
from tests.support.java_client.websocket import WebSocket
from tests.support.java_sockets import closed_with, registered, unregistered
from tests.support.loopback import LoopbackCluster
from tests.support.replica import instance, register
from tests.support.sockets import ALL_CHANGES, CHANGES, JAVA_BUFFER_BYTES, brief, play, played, serving


@played
async def test_every_change_is_pushed_once_and_in_order_whoever_caused_it() -> None:
    cluster = LoopbackCluster("n1", "n2")
    async with serving(cluster["n1"]) as site, site.open(CHANGES) as talk:
        await registered(cluster["n2"], "before")
        reload = await talk.subscribe("svc1")
        assert brief(reload) == ("reload", "svc1", "reload")
        await registered(cluster["n2"], "i1", "i2")
        await registered(cluster["n2"], "elsewhere", service_id="svc2")
        await registered(cluster["n2"], "i1")
        await unregistered(cluster["n2"], "i1")
        cluster.advance(60_000)  # the leases of what is left end
        pushes = [await talk.hear() for _ in range(6)]
        assert [brief(push) for push in pushes] == [
            ("new", "svc1", "i1"),
            ("new", "svc1", "i2"),
            ("new", "svc1", "i1"),
            ("delete", "svc1", "i1"),
            ("delete", "svc1", "before"),
            ("delete", "svc1", "i2"),
        ]
        assert {type(push["changeTime"]) for push in pushes} == {int}
        assert {push["changeTime"] for push in pushes} == {NOW_MS, NOW_MS + 60_000}
        versions = [push["version"] for push in pushes]
        assert versions == sorted(set(versions))
        assert reload["version"] < versions[0]


@played
async def test_any_spelling_of_a_service_subscribes_and_pushes_are_lower_case() -> None:
    cluster = LoopbackCluster("n1")
    async with serving(cluster["n1"]) as site, site.open(CHANGES) as talk:
        assert brief(await talk.subscribe("ORDERS")) == ("reload", "orders", "reload")
        await registered(cluster["n1"], "I1", service_id="Orders")
        assert brief(await talk.hear()) == ("new", "orders", "I1")


@played
async def test_what_is_not_a_subscription_is_ignored() -> None:
    async with serving(LoopbackCluster("n1")["n1"]) as site, site.open(CHANGES) as talk:
        for said in ("not json", "null", '{"serviceId":" "}', "[]"):
            await talk.connection.send(said)
        assert brief(await talk.subscribe("svc1")) == ("reload", "svc1", "reload")
        assert site.metric("artemis_push_messages_total", kind="discovery") == 1


@played
async def test_without_reloads_a_subscription_is_not_answered() -> None:
    cluster = LoopbackCluster("n1")
    settings = HttpSettings(push=PushSettings(reload_on_subscribe=False))
    async with serving(cluster["n1"], settings) as site, site.open(CHANGES) as talk:
        await talk.say({"serviceId": "svc1"})
        await (await talk.connection.ping())  # the subscription has been read
        await registered(cluster["n1"], "i1")
        assert brief(await talk.hear()) == ("new", "svc1", "i1")


@pytest.mark.slow
@pytest.mark.parametrize("path", [CHANGES, ALL_CHANGES])
@played
async def test_a_canary_that_leaves_is_followed_by_a_reload(path: str) -> None:
    cluster, canaries = LoopbackCluster("n1"), ["pulled", "gone", "expired"]
    node = cluster["n1"]
    await registered(node, "plain", *canaries)
    async with serving(node) as site, httpx.AsyncClient(trust_env=False) as http:

        async def manage(name: str, **fields: object) -> None:
            body = {"operation": "x", "operatorId": "u", "token": "t", **fields}
            answer = await http.post(f"http://127.0.0.1:{site.port}/api/management/{name}.json", json=body)
            assert answer.json()["responseStatus"]["status"] == "success", answer.text

        await manage("canary/update-canary-ips", serviceId="svc1", appId="1", canaryIps=canaries)
        async with site.open(path) as talk:
            if path == CHANGES:
                await talk.subscribe("svc1")
            await unregistered(node, "plain")
            plain = (await talk.hear())["instance"]
            await manage("operate-instance", instanceKey=plain | {"instanceId": "pulled"})
            assert [brief(await talk.hear())[2] for _ in range(2)] == ["pulled", "reload"]
            await unregistered(node, "gone")
            assert [brief(await talk.hear())[2] for _ in range(2)] == ["gone", "reload"]
            cluster.advance(60_000)
            assert [brief(await talk.hear())[2] for _ in range(2)] == ["expired", "reload"]
            assert site.metric("artemis_push_reloads_total", cause="canary") == 3


@played
async def test_a_canary_that_gains_a_zone_is_followed_by_a_reload_with_its_weight() -> None:
    node = LoopbackCluster("n1")["n1"]
    stable, canary = (instance("svc1", name, group_id=name, zone_id="a") for name in ("stable", "next"))
    await node.propose(register(stable, canary), timeout_ms=1_000)
    async with (
        serving(node) as site,
        httpx.AsyncClient(base_url=f"http://127.0.0.1:{site.port}", trust_env=False) as http,
    ):
        share = {"group_id": "next", "percent": 10}
        body = {"service_id": "svc1", "rule": "canary", "canary": share, "by": "ann", "reason": "x"}
        assert (await http.post("/api/rules/set", json=body)).is_success
        async with site.open(CHANGES) as talk:
            await talk.subscribe("svc1")
            await node.propose(register(canary.replace(instance_id="other", zone_id="b")), timeout_ms=1_000)
            assert brief(await talk.hear())[0] == "reload"
        lookup = await http.post("/api/discovery/lookup.json", json={"discoveryConfigs": [{"serviceId": "svc1"}]})
        groups = lookup.json()["services"][0]["routeRules"][0]["groups"]
        weights = {"/".join(each["groupKey"].split("/")[-2:]): each["weight"] for each in groups}
        assert weights == {"a/stable": 90, "a/next": 5, "b/next": 5}


@played
async def test_a_failing_check_is_pushed_as_a_deletion_and_a_warning_not_at_all() -> None:
    node, checked = LoopbackCluster("n1")["n1"], instance("svc1", "i1")
    async with serving(node) as site, site.open(CHANGES) as talk:
        await talk.subscribe("svc1")
        await node.propose(RegisterChecked((CheckedRegistration(checked, 0, (TTL,)),)), timeout_ms=1_000)
        for verdict in "passing", "warning", "failing", "passing":
            await node.propose(ReportTtl((TtlResult(checked.key, None, verdict),)), timeout_ms=1_000)
        pushes = [await talk.hear() for _ in range(3)]
        assert [(push["changeType"], push["version"]) for push in pushes] == [("new", 2), ("delete", 4), ("new", 5)]


@played
async def test_an_instance_too_long_for_the_client_is_told_as_a_reload() -> None:
    cluster = LoopbackCluster("n1")
    async with serving(cluster["n1"]) as site, site.open(CHANGES) as talk:
        await talk.subscribe("svc1")
        big = instance("svc1", "i1", metadata={"big": "x" * 10_000})
        await cluster["n1"].propose(register(big), timeout_ms=1_000)
        assert brief(await talk.hear()) == ("reload", "svc1", "reload")
        assert site.metric("artemis_push_reloads_total", cause="too-large") == 1


@played
async def test_a_session_that_cannot_be_told_every_change_is_told_to_look_up_again() -> None:
    """A snapshot took the place of changes that this node never saw."""
    cluster = LoopbackCluster("n1", "n2", limits=StateLimits(changes_max=2))
    node = cluster["n1"]
    async with serving(node) as site, site.open(CHANGES) as talk, site.open(ALL_CHANGES) as all_changes:
        await talk.subscribe("svc1")
        await talk.subscribe("svc2")
        node.follows = False
        for _ in range(5):
            await registered(cluster["n2"], "i1")
        node.install_snapshot(cluster["n2"])
        told = [brief(await talk.hear()) for _ in range(2)]
        assert sorted(told) == [("reload", "svc1", "reload"), ("reload", "svc2", "reload")]
        # The node does not know which services were deleted meanwhile, so it disconnects a subscriber to all services.
        assert await closed_with(all_changes) == 1013
        await registered(node, "i9")
        assert brief(await talk.hear()) == ("new", "svc1", "i9")
        assert site.metric("artemis_push_reloads_total", cause="behind") == 2


@pytest.mark.slow
@played
async def test_a_client_is_told_no_more_reloads_than_it_has_done() -> None:
    """A Java client handles each reload with a lookup in its receiving thread, so queued reloads delay its pongs."""
    ids = [f"svc{number}" for number in range(100)]
    told: list[str] = []
    may_go_on = asyncio.Event()

    async def look_up(text: str) -> None:
        told.append(orjson.loads(text)["instance"]["serviceId"])
        await may_go_on.wait()

    async with serving(LoopbackCluster("n1")["n1"]) as site:
        url = f"ws://127.0.0.1:{site.port}{CHANGES}"
        busy = await WebSocket.connect(
            url, look_up, lambda: None, lambda: None, timeout_s=5, message_chars_max=JAVA_BUFFER_BYTES
        )
        for one in ids:
            busy.send_text(orjson.dumps({"serviceId": one}))
        await until_async(lambda: bool(told))
        async with site.open(CHANGES) as other:
            # Another client gets its reloads at once. These round trips also give the node enough time to send all
            # reloads to the busy client, if it did not hold them back.
            for number in range(len(ids)):
                await other.subscribe(f"other{number}")
        sent = site.metric("artemis_push_messages_total", kind="discovery") - len(ids)
        assert 1 <= sent <= reloads.RELOAD_BATCH_SIZE
        may_go_on.set()
        await until_async(lambda: len(told) >= len(ids))
        assert sorted(told) == sorted(ids)
        busy.close()


@played
async def test_many_instances_too_long_for_the_client_are_one_reload_at_a_time() -> None:
    cluster = LoopbackCluster("n1")
    async with serving(cluster["n1"]) as site, site.open(CHANGES) as talk:
        await talk.subscribe("svc1")
        big = {"big": "x" * 10_000}
        items = [instance("svc1", f"i{number}", metadata=big) for number in range(20)]
        await cluster["n1"].propose(register(*items), timeout_ms=1_000)
        assert brief(await talk.hear()) == ("reload", "svc1", "reload")
        await registered(cluster["n1"], "small")
        last = await talk.hear()
        while brief(last) == ("reload", "svc1", "reload"):
            last = await talk.hear()
        assert brief(last) == ("new", "svc1", "small")
        assert site.metric("artemis_push_reloads_total", cause="too-large") <= 2


@pytest.mark.slow
def test_a_client_that_takes_nothing_is_cut_and_others_go_on(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sockets, "SEND_S", 0.2)

    async def story() -> None:
        cluster = LoopbackCluster("n1")
        node = cluster["n1"]
        async with serving(node) as site, site.open(ALL_CHANGES) as deaf, site.open(ALL_CHANGES) as talk:
            deaf.connection.transport.pause_reading()
            heard = 0
            while not site.metric("artemis_push_closes_total", kind="discoveries", reason="slow"):
                padding = {"padding": "x" * 5_000}
                items = [instance("svc1", f"i{number}", metadata=padding) for number in range(20)]
                await node.propose(register(*items), timeout_ms=1_000)
                for _ in items:
                    await talk.hear()
                    heard += 1
            assert heard > 20
            deaf.connection.transport.resume_reading()
            assert await closed_with(deaf) == CloseCode.TRY_AGAIN_LATER

    with freed_at_once(sockets.SocketStalled):
        play(story)


@pytest.mark.slow
@played
async def test_pongs_come_in_time_while_many_pushes_go_to_many_sessions() -> None:
    cluster = LoopbackCluster("n1")
    async with serving(cluster["n1"]) as site, AsyncExitStack() as stack:
        talks = [await stack.enter_async_context(site.open(CHANGES)) for _ in range(20)]
        for talk in talks:
            await talk.subscribe("svc1")
        ids = [f"i{number}" for number in range(500)]
        await registered(cluster["n1"], *ids)
        # The server runs in this thread, so its CPU time is the work that the pong waits for, without any stall.
        began = time.thread_time()
        await (await talks[-1].connection.ping())
        assert time.thread_time() - began < 1.0
        for talk in talks:
            assert [brief(await talk.hear())[2] for _ in ids] == ids


@played
async def test_a_service_with_a_weight_of_0_gets_reloads_instead_of_new_instances() -> None:
    node = LoopbackCluster("n1")["n1"]
    await registered(node, "plain")
    async with serving(node) as site, site.open(CHANGES) as talk:
        await talk.subscribe("svc1")
        await node.propose(register(instance("svc1", "spare", metadata={"weight": "0"})), timeout_ms=1_000)
        assert brief(await talk.hear())[0] == "reload"
        await unregistered(node, "plain")
        assert [brief(await talk.hear())[0] for _ in range(2)] == ["delete", "reload"]
