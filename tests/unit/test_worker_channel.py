"""The parts of ``api/workers`` that real processes cannot be made to exercise. See ``test_worker_processes.py``."""

import asyncio
import socket

import pytest

from artemis.api.workers import channel as channel_module
from artemis.api.workers.channel import Channel, Procedure, decoder
from artemis.api.workers.messages import Position
from artemis.api.workers.replica import Replica
from artemis.api.workers.shared_memory import SharedMemory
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
        (InvalidInput("field", "rule"), None),
        (KeyError("a bug"), Unavailable("internal error; see the log of the node", definite=False)),
    ],
)
def test_an_error_keeps_its_type_and_outcome(error, expected):
    async def fail() -> None:
        raise error

    async def run():
        ends = await connected(fail=fail)
        running = [asyncio.create_task(end.run(end.flush)) for end in ends]
        (raised,) = await asyncio.gather(ends[0].call("fail", (), decoder(None), 60), return_exceptions=True)
        ends[0].close()
        await asyncio.gather(*running)
        return raised

    raised, expected = asyncio.run(run()), expected or error
    assert (type(raised), raised.message, raised.definite) == (type(expected), expected.message, expected.definite)


def test_a_peer_that_does_not_read_costs_bounded_memory(monkeypatch):
    monkeypatch.setattr(channel_module, "UNSENT_BYTES_MAX", 1000)

    async def run():
        channel, peer = await connected()
        queued = channel.call("write", (bytes(600),), decoder(None), 60, writes=True)
        refused = channel.call("write", (), decoder(None), 60, writes=True)
        assert refused.exception().definite
        for _ in range(2):
            assert not channel.closed.is_set()
            channel.notify("line", bytes(600))
        assert channel.closed.is_set()
        assert not queued.exception().definite
        peer.close()

    asyncio.run(run())


def test_a_copy_that_differs_is_noticed():
    node = LoopbackCluster()["n1"]
    replica, registry = Replica(None, SharedMemory.create(1)), node.registry
    with pytest.raises(RuntimeError, match="differs"):
        replica.on_position(Position(0, replica.registry.revision, registry.digest + 1, 0.0, node.status(), None))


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
