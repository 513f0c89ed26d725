"""The parts of ``api/node/workers`` that real processes cannot exercise. See ``test_worker_processes.py``."""

import asyncio
import socket

import pytest

from artemis.api.config.settings import HttpSettings
from artemis.api.load.processes import Processes
from artemis.api.node.app import create_app
from artemis.api.node.workers import channel as channel_module
from artemis.api.node.workers.channel import Channel, Procedure, decoder
from artemis.api.node.workers.messages import Position, Tick
from artemis.api.node.workers.replica import SILENT_S, Replica
from artemis.api.node.workers.shared_memory import ALIVE_MS, SEQUENCE, SharedMemory
from artemis.api.server.request_age import CLOCK
from artemis.consensus.status import MemberList
from artemis.errors import InvalidInput, Unavailable
from tests.support.loopback import LoopbackCluster


async def connected(**functions):
    near, far = [await asyncio.open_unix_connection(sock=each) for each in socket.socketpair()]
    procedures = {name: Procedure(function) for name, function in functions.items()}
    return Channel(*near, {}, "the peer"), Channel(*far, procedures, "the caller")


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (Unavailable("no leader", definite=True), None),
        (Unavailable("no quorum", definite=False), None),
        (Unavailable("not supported", definite=True, reason_code="older-member"), None),
        (InvalidInput("field", "rule"), None),
        (KeyError("a bug"), Unavailable("internal error; see the log of the node", definite=False)),
    ],
)
def test_an_error_keeps_its_type_and_outcome(error, expected):
    async def fail() -> None:
        raise error

    async def run():
        ends = await connected(fail=fail)
        running = [asyncio.create_task(end.run()) for end in ends]
        (raised,) = await asyncio.gather(ends[0].call("fail", (), decoder(None), 60), return_exceptions=True)
        ends[0].close()
        await asyncio.gather(*running)
        return raised

    raised, expected = asyncio.run(run()), expected or error
    assert (type(raised), raised.message, raised.definite) == (type(expected), expected.message, expected.definite)
    assert raised.reason_code == expected.reason_code


def test_a_peer_that_does_not_read_costs_bounded_memory(monkeypatch):
    monkeypatch.setattr(channel_module, "UNSENT_BYTES_MAX", 1000)

    async def run():
        channel, peer = await connected()
        channel.is_paused = True
        queued = asyncio.create_task(channel.call("write", (bytes(600),), decoder(None), 60, writes=True))
        refused = asyncio.create_task(channel.call("write", (), decoder(None), 60, writes=True))
        await asyncio.wait([refused])
        assert refused.exception().definite
        for _ in range(2):
            assert not channel.closed.is_set()
            channel.notify("line", bytes(600))
        assert channel.closed.is_set()
        await asyncio.wait([queued])
        assert not queued.exception().definite
        peer.close()

    asyncio.run(run())


def test_a_copy_that_differs_is_noticed():
    node = LoopbackCluster()["n1"]
    replica, registry = Replica(None, SharedMemory.create(1)), node.registry
    with pytest.raises(RuntimeError, match="differs"):
        replica.on_position(Position(0, replica.registry.revision, registry.digest + 1))


def test_a_call_that_cannot_be_decoded_or_answered_fails_alone():
    def echo(number: int) -> object:
        return number or "\udc80"

    async def run():
        ends = await connected(echo=echo)
        running = [asyncio.create_task(end.run()) for end in ends]
        calls = [ends[0].call("echo", (argument,), decoder(int), 60) for argument in ("text", 0, 7)]
        results = await asyncio.gather(*calls, return_exceptions=True)
        ends[0].close()
        await asyncio.gather(*running)
        return results

    first, second, third = asyncio.run(run())
    assert (type(first), type(second), third) == (Unavailable, Unavailable, 7)


def test_what_the_socket_does_not_take_counts_towards_the_bound(monkeypatch):
    monkeypatch.setattr(channel_module, "UNSENT_BYTES_MAX", 1_000_000)

    async def run():
        channel, peer = await connected()
        for _ in range(200):
            channel.notify("line", bytes(100_000))
            channel.flush()
        assert channel.closed.is_set()
        peer.close()

    asyncio.run(run())


@pytest.mark.parametrize("unsent", [0, 1])
def test_a_worker_serves_no_state_if_the_consensus_process_stalls_with_an_unsent_entry(unsent):
    """Another worker may have shown that entry. The request must not wait for it beyond its deadline either."""

    async def run():
        channel, peer = await connected()
        memory = SharedMemory.create(1)
        replica = Replica(channel, memory)
        registry, status = replica.registry, LoopbackCluster()["n1"].status()
        replica.on_tick(Tick(1, CLOCK(), status, MemberList((), ()), [], []))
        replica.on_position(Position(0, registry.revision, registry.digest))
        memory.own[SEQUENCE], memory.own[ALIVE_MS] = unsent, int((CLOCK() - SILENT_S + 0.05) * 1000)
        if unsent:
            await asyncio.wait_for(replica.catch_up(), 60)
        assert replica.status().ready is not bool(unsent)
        channel.close()
        peer.close()

    asyncio.run(run())


def test_usage_is_summed_over_processes_and_released_with_one():
    consensus = SharedMemory.create(2)
    first, second = (SharedMemory(consensus.file, row).usage("connections") for row in (1, 2))
    first.add(b"a", 2)
    second.add(b"a", 3)
    second.add(None, 4)
    assert (first.total(), first.of(b"a"), consensus.usage("connections").total()) == (9, 5, 9)
    assert consensus.usage("sockets").total() == 0
    consensus.clear(2)
    assert (first.total(), first.of(b"a")) == (2, 2)


def test_every_function_that_the_application_shares_can_be_called_from_another_process():
    """Without workers, nothing reads the annotations of these functions."""
    procedures = {}

    class Recording(Processes):
        def in_consensus(self, name, function, *args, **options):
            procedures[name] = Procedure(function)
            return super().in_consensus(name, function, *args, **options)

        def in_all(self, name, function):
            procedures[name] = Procedure(function)
            return super().in_all(name, function)

    create_app(LoopbackCluster()["n1"], HttpSettings(consul=True), now_ms=lambda: 0, processes=Recording())
    assert {"open sockets", "history"} <= procedures.keys()
    for procedure in procedures.values():
        decoder(procedure.result_type)
