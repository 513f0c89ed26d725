"""Helpers for tests of the Java clients' WebSockets: heartbeats, registrations, and a node with delayed commits."""

from __future__ import annotations

import asyncio
from typing import Any

from websockets.exceptions import ConnectionClosed

from tests.support.http import camel_instance
from tests.support.loopback import LoopbackCluster, LoopbackNode
from tests.support.replica import instance, register, unregister
from tests.support.sockets import Talk

SUCCESS = {"failedInstances": None, "responseStatus": {"errorCode": "success", "message": "", "status": "success"}}


def beat(*ids: str, **fields: Any) -> dict[str, Any]:
    return {"instances": [camel_instance("svc1", one, **fields) for one in ids]}


async def registered(node: LoopbackNode, *ids: str, service_id: str = "svc1") -> None:
    await node.propose(register(*(instance(service_id, one) for one in ids)), timeout_ms=1_000)


async def unregistered(node: LoopbackNode, *ids: str, service_id: str = "svc1") -> None:
    await node.propose(unregister(*(instance(service_id, one) for one in ids)), timeout_ms=1_000)


async def closed_with(talk: Talk) -> int | None:
    """Discard messages until the WebSocket closes, and return the close code."""
    try:
        while True:
            await talk.connection.recv()
    except ConnectionClosed as exc:
        return exc.rcvd.code if exc.rcvd is not None else None


class SlowLog(LoopbackNode):
    """A node whose proposals block until the test sets ``released``."""

    released: asyncio.Event

    async def propose(self, *args: Any, **named: Any) -> Any:
        await self.released.wait()
        return await super().propose(*args, **named)


def slow_log() -> SlowLog:
    cluster = LoopbackCluster("n1")
    node = SlowLog(cluster, "n1", None)
    cluster.nodes["n1"] = node
    node.released = asyncio.Event()
    node.catch_up()
    return node
