"""A node that was stopped finds old requests in its sockets. None of them may undo what was written meanwhile."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest
from websockets.asyncio.client import connect as connect_websocket

from jepsen_lite.cluster import HOST, Cluster
from jepsen_lite.registry import REGISTER, UNREGISTER, instance, instances_body
from tests.cluster.calls import HOUR_MS, NODES, SETTLE_S, Calls, succeeded

pytestmark = [pytest.mark.cluster, pytest.mark.anyio, pytest.mark.slow]

STOPPED_S = 4.5
"""Longer than the default time budget of a write, and of a heartbeat over WebSocket."""
NEW_CONNECTIONS = 150
"""They wait in the backlog, of which the node accepts one in each turn of its event loop."""

HEARTBEATS = "/artemis/websocket/registry/heartbeat"

Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]


def head(path: str, body: bytes) -> bytes:
    lines = (f"POST {path} HTTP/1.1", "host: test", "content-type: application/json", f"content-length: {len(body)}")
    return "\r\n".join((*lines, "", "")).encode()


async def status_of(reader: asyncio.StreamReader) -> tuple[bytes, bytes]:
    """Code of the answer's body, and its headers."""
    async with asyncio.timeout(SETTLE_S):
        headers = await reader.readuntil(b"\r\n\r\n")
        length = re.search(rb"content-length: (\d+)", headers)
        assert length is not None, headers
        body = await reader.readexactly(int(length[1]))
    return body, headers


@pytest.fixture
async def cleanup() -> AsyncIterator[AsyncExitStack]:
    """Closes the connections after a failure too. Otherwise their warnings would fail a later test."""
    async with AsyncExitStack() as stack:
        yield stack


async def test_old_requests_in_the_sockets_of_a_stopped_node_have_no_effect(
    cluster: Cluster, calls: Calls, service: str, cleanup: AsyncExitStack
) -> None:
    kept, gone = [f"kept-{number}" for number in range(20)], [f"gone-{number}" for number in range(20)]
    leader = cluster.leader()
    frozen, other = [node for node in NODES if node != leader]
    succeeded(await calls.register(other, service, gone))

    def write(path: str, one: str) -> tuple[bytes, bytes]:
        body = instances_body([instance(service, one, ttl_ms=HOUR_MS)])
        return head(path, body), body

    async def connect() -> Stream:
        reader, writer = await asyncio.open_connection(HOST, cluster.addresses[frozen].http_port)
        cleanup.callback(writer.close)
        return reader, writer

    warm = [await connect() for _ in range(2)]
    for reader, writer in warm:
        writer.write(b"GET /livez HTTP/1.1\r\nhost: test\r\n\r\n")
        await status_of(reader)
    begun, begun_body = write(UNREGISTER, kept[0])
    warm[0][1].write(begun)
    await calls.request(frozen, "GET", "/livez")  # by now the node has read the head

    beats = await connect_websocket(f"ws://{HOST}:{cluster.addresses[frozen].http_port}{HEARTBEATS}")
    cleanup.push_async_callback(beats.close)
    beat = instances_body([instance(service, gone[0])]).decode()
    await beats.send(beat)
    assert "success" in str(await beats.recv())

    cluster.pause(frozen)
    await beats.send(beat)
    warm[0][1].write(begun_body)
    warm[1][1].write(b"".join(write(REGISTER, gone[0])))
    streams = list(warm)
    for number in range(NEW_CONNECTIONS):
        path, ids = ((UNREGISTER, kept), (REGISTER, gone))[number % 2]
        stream = await connect()
        stream[1].write(b"".join(write(path, ids[number // 2 % len(ids)])))
        streams.append(stream)
    succeeded(await calls.unregister(other, service, gone))
    succeeded(await calls.register(other, service, kept))
    await asyncio.sleep(STOPPED_S)  # the age of the requests is what is tested
    cluster.resume(frozen)

    async with asyncio.timeout(SETTLE_S):
        assert "service-unavailable" in str(await beats.recv())
    for reader, _ in streams:
        body, headers = await status_of(reader)
        assert b"service-unavailable" in body or b"overloaded with new connections" in body, body
        assert b"x-artemis-outcome: not-applied" in headers, headers
    cluster.wait_ready()
    for node in NODES:
        assert await calls.ids(node, service) == set(kept), node
    succeeded(await calls.unregister(frozen, service, kept))  # a new request has its whole budget
