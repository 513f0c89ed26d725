"""Heartbeats of Java clients over WebSocket (``java-client-and-push.md`` 7, ``java-http.md`` 7)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import orjson
import pytest

from artemis.api.config.settings import HttpSettings, PushSettings
from artemis.api.protocols.artemis.push import java_heartbeat
from jepsen_lite.waiting import until_async
from tests.support.http import camel_instance
from tests.support.java_client.websocket import WebSocket
from tests.support.java_sockets import SUCCESS, beat, closed_with, registered, slow_log
from tests.support.loopback import LoopbackCluster
from tests.support.sockets import HEARTBEAT, JAVA_BUFFER_BYTES, play, played, serving


def code_of(answer: dict[str, Any]) -> str:
    code: str = answer["responseStatus"]["errorCode"]
    return code


@played
async def test_the_registration_dance() -> None:
    """A heartbeat's response echoes an unknown instance.

    The client registers that echo at another node, after which heartbeats at the first node succeed.
    """
    cluster = LoopbackCluster("n1", "n2")
    async with serving(cluster["n1"]) as site, site.open(HEARTBEAT) as talk:
        cluster["n1"].follows = False
        answer = await talk.ask(beat("i1"))
        assert answer["responseStatus"] == {"errorCode": "partial_fail", "message": "", "status": "partial_fail"}
        [failed] = answer["failedInstances"]
        assert (failed["errorCode"], failed["instance"]) == ("data-not-found", camel_instance("svc1", "i1"))
        await registered(cluster["n2"], "i1")
        assert await talk.ask(beat("i1")) == SUCCESS


@pytest.mark.slow
@played
async def test_a_slow_cluster_extends_the_timeout_of_a_heartbeat() -> None:
    node = LoopbackCluster("n1")["n1"]
    await registered(node, "i1")
    node.delay_ms = 200
    settings = HttpSettings(push=PushSettings(heartbeat_timeout_ms=50))
    async with serving(node, settings) as site, site.open(HEARTBEAT) as talk:
        assert code_of(await talk.ask(beat("i1"))) == "service-unavailable"
        node.allowance_ms = 20_000
        assert await talk.ask(beat("i1")) == SUCCESS


@played
async def test_a_heartbeat_renews_the_lease() -> None:
    cluster = LoopbackCluster("n1")
    node = cluster["n1"]
    async with serving(node) as site, site.open(HEARTBEAT) as talk:
        await registered(node, "i1", "i2")
        for _ in range(5):
            cluster.advance(15_000)
            await talk.ask(beat("i1"))
        found = node.registry.service("svc1")
        assert found is not None
        assert [record.instance.instance_id for record in found.records] == ["i1"]


@pytest.mark.slow
@played
async def test_a_large_answer_comes_in_messages_a_java_client_can_take() -> None:
    async with serving(LoopbackCluster("n1")["n1"]) as site, site.open(HEARTBEAT) as talk:
        ids = [f"i{number}" for number in range(200)]
        await talk.say(beat(*ids))
        heard: list[str] = []
        while len(heard) < len(ids):
            answer = await talk.hear()
            assert answer["responseStatus"]["status"] == "partial_fail"
            heard += [failed["instance"]["instanceId"] for failed in answer["failedInstances"]]
        assert heard == ids


@pytest.mark.parametrize(
    ("said", "message"),
    [
        ("not json", "body: not valid JSON"),
        ('{"instances":"i1"}', "instances: must be an array, not 'i1'"),
        ("{}", "request.instances is null or empty."),
        ('{"instances":[]}', "request.instances is null or empty."),
        ("null", "request is null"),
        ("[" * 2_000, "body: not valid JSON"),
    ],
)
@played
async def test_bad_input_is_answered_and_the_session_goes_on(said: str, message: str) -> None:
    async with serving(LoopbackCluster("n1")["n1"]) as site, site.open(HEARTBEAT) as talk:
        await talk.connection.send(said)
        answer = await talk.hear()
        assert answer["failedInstances"] is None
        assert answer["responseStatus"]["status"] == "fail"
        assert answer["responseStatus"]["errorCode"] == "bad-request"
        assert answer["responseStatus"]["message"].startswith(message)
        assert (await talk.ask(beat("i1")))["responseStatus"]["status"] == "partial_fail"
        assert site.metric("artemis_push_heartbeats_total", outcome="bad-request") == 1


@played
async def test_a_heartbeat_that_names_too_many_is_answered_and_renews_nobody() -> None:
    """As over HTTP: what one message names is looked up, applied and answered in one turn."""
    cluster = LoopbackCluster("n1")
    settings = HttpSettings(items_max=3)
    async with serving(cluster["n1"], settings) as site, site.open(HEARTBEAT) as talk:
        before = cluster["n1"].registry.applied_index
        answer = await talk.ask(beat("i1", "i2", "i3", "i4"))
        assert answer == {
            "failedInstances": None,
            "responseStatus": {
                "errorCode": "bad-request",
                "message": "instances: must have at most 3 elements, not 4",
                "status": "fail",
            },
        }
        assert cluster["n1"].registry.applied_index == before
        assert len((await talk.ask(beat("i1", "i2", "i3")))["failedInstances"]) == 3


@pytest.mark.parametrize("fold", [str.upper, str.lower])
@played
async def test_names_in_any_case_are_understood(fold: Callable[[str], str]) -> None:
    cluster = LoopbackCluster("n1")
    async with serving(cluster["n1"]) as site, site.open(HEARTBEAT) as talk:
        await registered(cluster["n1"], "i1")
        item = {fold(name): value for name, value in camel_instance("svc1", "i1").items()}
        assert await talk.ask({fold("instances"): [item], "unknown": 1}) == SUCCESS


@played
async def test_another_region_is_not_permitted_and_the_others_are_renewed() -> None:
    cluster = LoopbackCluster("n1")
    settings = HttpSettings(region_id="lab", any_region=False)
    async with serving(cluster["n1"], settings) as site, site.open(HEARTBEAT) as talk:
        await registered(cluster["n1"], "i1")
        sent = beat("i1")
        sent["instances"].append(camel_instance("svc1", "i2", regionId="elsewhere"))
        answer = await talk.ask(sent)
        assert [failed["errorCode"] for failed in answer["failedInstances"]] == ["no-permission"]
        assert answer["responseStatus"]["errorCode"] == "partial_fail"


@played
async def test_without_a_majority_nobody_is_called_unknown() -> None:
    cluster = LoopbackCluster("n1")
    async with serving(cluster["n1"]) as site, site.open(HEARTBEAT) as talk:
        await registered(cluster["n1"], "i1")
        cluster["n1"].cut_off = True
        answer = await talk.ask(beat("i1", "i2"))
        assert answer["responseStatus"]["errorCode"] == "service-unavailable"
        assert answer["failedInstances"] is None
        cluster["n1"].cut_off = False
        assert await talk.ask(beat("i1")) == SUCCESS


@played
async def test_a_binary_message_ends_the_session() -> None:
    async with serving(LoopbackCluster("n1")["n1"]) as site, site.open(HEARTBEAT) as talk:
        await talk.connection.send(b"{}")
        assert await closed_with(talk) == 1003
        await until_async(lambda: site.metric("artemis_push_closes_total", kind="registry", reason="binary") == 1)


@played
async def test_pings_are_answered_while_heartbeats_wait_and_too_many_are_told_so() -> None:
    """Heartbeats wait during an election. If pongs waited too, all clients would disconnect after one second."""
    node = slow_log()
    async with serving(node) as site, site.open(HEARTBEAT) as talk:
        for _ in range(java_heartbeat.WAITING_MAX + 2):
            await talk.say(beat("i1"))
            await (await talk.connection.ping())  # a pong that waited for a heartbeat would never come
        # One is being answered, as many as may are waiting, and one is too many.
        assert code_of(await talk.hear()) == "rate-limited"
        node.released.set()
        for _ in range(java_heartbeat.WAITING_MAX + 1):
            assert code_of(await talk.hear()) == "partial_fail"


def test_heartbeats_that_wait_take_a_bounded_part_of_memory() -> None:
    """The limit covers all sessions together, and a closed session releases its share."""
    large = beat("i1", metadata={"padding": "x" * 2_000})

    async def story() -> None:
        node = slow_log()
        settings = HttpSettings(held_bytes_max=5_000, client_percent_max=100)
        async with serving(node, settings) as site, site.open(HEARTBEAT) as talk:
            async with site.open(HEARTBEAT) as gone:
                for _ in range(2):
                    await gone.say(large)
                await (await gone.connection.ping())
                assert code_of(await talk.ask(large)) == "rate-limited"
            await until_async(lambda: site.metric("artemis_push_sessions", kind="registry") == 1)
            await talk.say(large)
            await talk.say(large)
            await talk.say(large)
            assert code_of(await talk.hear()) == "rate-limited"
            node.released.set()
            assert [code_of(await talk.hear()) for _ in range(2)] == ["partial_fail", "partial_fail"]
            assert code_of(await talk.ask(large)) == "partial_fail"

    play(story)


@played
async def test_heartbeats_count_against_the_limit_of_the_node() -> None:
    settings = HttpSettings(rate_limits={"heartbeat": 2})
    async with serving(LoopbackCluster("n1")["n1"], settings) as site, site.open(HEARTBEAT) as talk:
        codes = [code_of(await talk.ask(beat("i1"))) for _ in range(3)]
        assert codes == ["partial_fail", "partial_fail", "rate-limited"]


@played
async def test_the_parts_of_a_large_answer_come_as_the_client_is_done_with_them() -> None:
    """A Java client registers the listed instances in its receiving thread, and reads no pong until it has finished."""
    told: list[str] = []
    may_go_on = asyncio.Event()

    async def register_again(text: str) -> None:
        told.append(text)
        await may_go_on.wait()

    async with serving(LoopbackCluster("n1")["n1"]) as site, site.open(HEARTBEAT) as other:
        url = f"ws://127.0.0.1:{site.port}{HEARTBEAT}"
        busy = await WebSocket.connect(
            url, register_again, lambda: None, lambda: None, timeout_s=5, message_chars_max=JAVA_BUFFER_BYTES
        )
        busy.send_text(orjson.dumps(beat(*(f"i{number}" for number in range(100)))))
        await until_async(lambda: bool(told))
        for _ in range(20):
            await other.ask(beat("i1"))
        assert site.metric("artemis_push_messages_total", kind="registry") == 20 + 1
        may_go_on.set()
        await until_async(lambda: sum(len(orjson.loads(text)["failedInstances"]) for text in told) == 100)
        assert len(told) > 3
        busy.close()
