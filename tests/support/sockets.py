"""Serves a node's application with real WebSockets, for tests with well-behaved and misbehaving clients."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import wraps
from typing import Any, ParamSpec

import orjson
import uvicorn
from prometheus_client import CollectorRegistry
from websockets.asyncio.client import ClientConnection, connect

from artemis.api.config.settings import HttpSettings
from artemis.api.node.app import create_app
from artemis.api.server.http_protocol import HttpProtocol
from artemis.api.server.lifecycle import uvicorn_config
from artemis.api.service.replicated_registry import ReplicatedRegistry
from jepsen_lite.waiting import until_async
from tests.support.http import NOW_MS

P = ParamSpec("P")

DEADLINE_S = 20.0
HEARTBEAT = "/artemis/websocket/registry/heartbeat"
CHANGES = "/artemis/websocket/discovery/instance-change"
ALL_CHANGES = "/artemis/websocket/discovery/all-instance-change"
JAVA_BUFFER_BYTES = 8 * 1024
"""The largest message that a Java client accepts. Like that client, the test clients disconnect on a longer one."""


class _Server(uvicorn.Server):
    @contextlib.contextmanager
    def capture_signals(self) -> Any:
        yield


class Site:
    """One node served on loopback."""

    def __init__(self, port: int, metrics: CollectorRegistry, app: Any, server: uvicorn.Server) -> None:
        self.port = port
        self.app = app
        self._metrics = metrics
        self._server = server

    def connections(self) -> list[Any]:
        """The ``ClientConnection`` of each open HTTP connection."""
        return [each._connection for each in self._server.server_state.connections if isinstance(each, HttpProtocol)]

    def open(
        self, path: str, *, bytes_max: int | None = JAVA_BUFFER_BYTES
    ) -> contextlib.AbstractAsyncContextManager[Talk]:
        return talking(self.port, path, bytes_max=bytes_max)

    def metric(self, name: str, **labels: str) -> float:
        return self._metrics.get_sample_value(name, labels) or 0.0


class Talk:
    """The client's end of a WebSocket, which sends and receives JSON."""

    def __init__(self, connection: ClientConnection) -> None:
        self.connection = connection

    async def say(self, message: object) -> None:
        await self.connection.send(orjson.dumps(message).decode())

    async def hear(self) -> dict[str, Any]:
        text = await self.connection.recv()
        heard: dict[str, Any] = orjson.loads(text)
        return heard

    async def ask(self, message: object) -> dict[str, Any]:
        await self.say(message)
        return await self.hear()

    async def subscribe(self, service_id: str) -> dict[str, Any]:
        """Subscribe to one service as Java clients do, and return the first pushed message."""
        config = {"serviceId": service_id, "regionId": None, "zoneId": None, "discoveryData": None}
        return await self.ask(config)


@contextlib.asynccontextmanager
async def talking(port: int, path: str, *, bytes_max: int | None = JAVA_BUFFER_BYTES) -> AsyncIterator[Talk]:
    uri = f"ws://127.0.0.1:{port}{path}"
    async with connect(uri, max_size=bytes_max, ping_interval=None, compression=None) as connection:
        yield Talk(connection)


@contextlib.asynccontextmanager
async def serving(
    node: ReplicatedRegistry, settings: HttpSettings | None = None, now_ms: Callable[[], int] = lambda: NOW_MS
) -> AsyncIterator[Site]:
    metrics = CollectorRegistry()
    app = create_app(node, settings or HttpSettings(), now_ms=now_ms, metrics=metrics)
    listener = socket.create_server(("127.0.0.1", 0))
    server = _Server(uvicorn_config(app, connections_max=1_000, keep_alive_s=5, shutdown_timeout_s=1))
    running = asyncio.ensure_future(server.serve([listener]))
    try:
        await until_async(lambda: server.started)
        yield Site(listener.getsockname()[1], metrics, app, server)
    finally:
        server.should_exit = True
        await running
        listener.close()


def play(story: Callable[[], Awaitable[None]]) -> None:
    """Run an async function, with a timeout of ``DEADLINE_S``."""

    async def within() -> None:
        async with asyncio.timeout(DEADLINE_S):
            await story()

    asyncio.run(within())


def played(story: Callable[P, Awaitable[None]]) -> Callable[P, None]:
    """Decorate an async test so that it runs through ``play``."""
    return wraps(story)(lambda *args, **kwargs: play(lambda: story(*args, **kwargs)))


def brief(push: dict[str, Any]) -> tuple[str, str, str]:
    """(change type, service id, instance id) of a push."""
    instance = push["instance"]
    return push["changeType"], instance["serviceId"], instance["instanceId"]
