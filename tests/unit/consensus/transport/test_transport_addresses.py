"""Members find each other at addresses that their settings and DNS do not give."""

from __future__ import annotations

import asyncio
import logging
import socket
from contextlib import closing

import pytest
import uvloop

from artemis.consensus.transport.addresses import LEARNED_MAX, LEARNED_S, PeerAddresses, parse_ip
from artemis.consensus.transport.settings import TransportSettings
from jepsen_lite.waiting import until_async
from tests.support.links import RUNNERS, Nodes, hint, run_clean

STALE = "127.0.0.9"
PATIENT = TransportSettings(connect_s=600, attempt_s=600, handshake_s=600)
"""With these timeouts, a test hangs if an attempt at a stale address has to end before the next one starts."""


def with_host(nodes, peer, host):
    return {**nodes.members, peer: (host, nodes.members[peer][1])}


async def silent(reader, writer):
    await reader.read()
    writer.close()


async def talkative(reader, writer):
    writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
    await silent(reader, writer)


@pytest.mark.parametrize("runner", RUNNERS)
@pytest.mark.parametrize("occupant", [None, silent, talkative])
def test_a_peer_is_dialed_where_its_handshake_came_from(runner, occupant):
    async def scenario():
        async with Nodes("n1", "n2", started=(), settings=PATIENT) as nodes:
            served = []

            def serve(reader, writer):
                served.append(asyncio.ensure_future(occupant(reader, writer)))

            server = occupant and await asyncio.start_server(serve, STALE, nodes.members["n2"][1])
            await nodes.start("n1", members=with_host(nodes, "n2", STALE))
            await until_async(lambda: served or nodes.links["n1"].counters.lost)
            await nodes.start("n2")
            await nodes.all_up()
            nodes.links["n1"].send("n2", hint(7))
            await until_async(lambda: nodes.told["n2"].terms_from("n1") == [7])
            assert nodes.links["n1"].connected_addresses() == {"n2": "127.0.0.1"}
            assert nodes.told["n1"].events == [("up", "n2")]
        if server:
            server.close()
            await asyncio.gather(*served, return_exceptions=True)

    run_clean(runner, scenario)


def test_a_failed_handshake_reveals_no_address():
    async def scenario():
        async with Nodes("n1", "n2", started=()) as nodes:
            await nodes.start("n1", members=with_host(nodes, "n2", STALE))
            await nodes.start("n2", secret=b"another secret of 16 bytes")
            await until_async(lambda: nodes.links["n1"].counters.refused["proof"] >= 3)
            assert not nodes.links["n2"].counters.refused

    run_clean(RUNNERS[1], scenario)


def test_a_suggested_address_is_dialed_and_must_be_an_ip_address():
    async def scenario():
        async with Nodes("n1", "n2", started=()) as nodes:
            await nodes.start("n1", members=with_host(nodes, "n2", STALE))
            await nodes.start("n2", members=with_host(nodes, "n1", STALE))
            links = nodes.links["n1"]
            links.suggest_address("n2", "localhost")
            links.suggest_address("n7", "127.0.0.1")
            await until_async(lambda: links.counters.lost["connect"] >= 3)
            assert not links.connected("n2")
            links.suggest_address("n2", "127.0.0.1")
            await nodes.all_up()

    run_clean(RUNNERS[1], scenario)


def test_two_addresses_of_one_peer_give_one_connection():
    async def forward(reader, writer):
        with closing(writer):
            while data := await reader.read(1024):
                writer.write(data)

    async def scenario():
        async with Nodes("n1", "n2", started=("n2",), settings=TransportSettings(stagger_s=0)) as nodes:
            pumps = []

            async def relay(reader, writer):
                far_reader, far = await asyncio.open_connection(*nodes.members["n2"])
                await asyncio.gather(forward(reader, far), forward(far_reader, writer), return_exceptions=True)

            server = await asyncio.start_server(
                lambda *streams: pumps.append(asyncio.ensure_future(relay(*streams))), STALE, nodes.members["n2"][1]
            )
            await nodes.start("n1", members=with_host(nodes, "n2", STALE))
            nodes.links["n1"].suggest_address("n2", "127.0.0.1")
            await nodes.all_up()
            nodes.links["n1"].send("n2", hint(7))
            await until_async(lambda: nodes.told["n2"].messages)
            assert nodes.links["n2"].counters.accepted == 1
        server.close()
        await asyncio.gather(*pumps, return_exceptions=True)
        await asyncio.sleep(0)  # the relay's transports close in the next iteration

    run_clean(RUNNERS[1], scenario)


class LoopWithoutDns(uvloop.Loop):
    lookups = 0

    async def getaddrinfo(self, host, port, **_):
        self.lookups += 1
        if host == "unknown.test":
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        await asyncio.Event().wait()


@pytest.mark.parametrize(
    ("host", "problem"), [("slow.test", "no response from DNS within 0.2 s"), ("unknown.test", "Name or service not")]
)
def test_the_log_blames_dns_and_the_peer_is_reached_without_it(host, problem, caplog):
    async def scenario():
        async with Nodes("n1", "n2", started=(), settings=TransportSettings(connect_s=0.2)) as nodes:
            await nodes.start("n1", members=with_host(nodes, "n2", host))
            await until_async(lambda: nodes.links["n1"].counters.lost["dns"] >= 2)
            (line,) = caplog.messages
            assert line.startswith(f"cannot resolve {host}, the host name of n2: {problem}")
            assert host == "unknown.test" or asyncio.get_running_loop().lookups == 1
            await nodes.start("n2")
            await nodes.all_up()

    caplog.set_level(logging.WARNING)
    run_clean(lambda: asyncio.Runner(loop_factory=LoopWithoutDns), scenario)


def test_learned_addresses_are_few_and_expire():
    now = 0.0
    addresses = PeerAddresses("10.0.0.1", 9080, lambda: now, lambda: None)
    learned = [f"10.0.1.{number}" for number in range(10)]
    assert all(map(addresses.learn, learned))
    assert not addresses.learn(learned[-1])
    assert addresses.candidates() == ["10.0.0.1", *learned[::-1][:LEARNED_MAX]]
    addresses.demote("10.0.0.1")
    addresses.demote(learned[-1])
    assert addresses.candidates()[-2:] == ["10.0.0.1", learned[-1]]
    now += LEARNED_S
    assert addresses.candidates() == ["10.0.0.1"]


def test_an_ipv4_peer_of_a_dual_stack_listener_is_dialed_over_ipv4():
    assert [parse_ip(each) for each in ("::ffff:10.0.0.1", "fd00:0::1", "n2")] == ["10.0.0.1", "fd00::1", None]


@pytest.mark.parametrize("answered", [0, 2], ids=["slow link", "healed partition"])
def test_a_silent_peer_is_dialed_again_while_earlier_attempts_continue(answered, monkeypatch):
    async def scenario():
        loop, syn_acks = asyncio.get_running_loop(), []
        connect = loop.create_connection

        async def connect_late(*arguments):
            syn_acks.append(syn_ack := loop.create_future())
            await syn_ack
            return await connect(*arguments)

        settings = TransportSettings(connect_s=0.01, stagger_s=0.01, redial_max_s=0.05, attempt_s=600)
        async with Nodes("n1", "n2", settings=settings) as nodes:
            await nodes.all_up()
            monkeypatch.setattr(loop, "create_connection", connect_late)
            nodes.links["n1"]._dialers["n2"].disconnect("the test closes it")
            await until_async(lambda: len(syn_acks) >= 3)
            syn_acks[answered].set_result(None)
            await nodes.all_up()
            await until_async(lambda: all(each.done() for each in syn_acks))

    run_clean(asyncio.Runner, scenario)
