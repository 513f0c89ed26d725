"""The HTTP server on an in-memory cluster, with connections that stay open. It runs in virtual time."""

import asyncio
from functools import wraps

import orjson
from prometheus_client import CollectorRegistry
from uvicorn.server import ServerState

from artemis.api.config.settings import HttpSettings
from artemis.api.node.app import create_app
from artemis.api.server.http_protocol import HttpProtocol
from artemis.api.server.lifecycle import uvicorn_config
from artemis.api.server.request_age import RequestAgeTracker
from artemis.api.service.pacing import DELAY_S_MAX
from tests.support.http import NOW_MS
from tests.support.loopback import LoopbackCluster
from tests.support.replica import instance, register
from tests.support.transports import ToldTransport
from tests.support.virtual_time import run

IDLE_S = 7.0
LOOKUP = b"GET /api/discovery/service?serviceId=orders HTTP/1.1\r\nhost: a\r\n\r\n"


def virtual(story):
    return wraps(story)(lambda *args, **kwargs: run(story(*args, **kwargs)))


def get(target, headers=b""):
    return b"GET %b HTTP/1.1\r\nhost: a\r\n%b\r\n" % (target.encode(), headers)


def heartbeat(*names, headers=b"", **fields):
    common = {"regionId": "lab", "zoneId": "zone1", "serviceId": "orders", "url": "http://a", **fields}
    body = orjson.dumps({"instances": [{"instanceId": name, **common} for name in names]})
    head = b"POST /artemis/api/registry/heartbeat.json HTTP/1.1\r\nhost: a\r\ncontent-type: application/json\r\n"
    return b"%b%bcontent-length: %d\r\n\r\n%b" % (head, headers, len(body), body)


class Server:
    def __init__(self, **settings):
        self.cluster = LoopbackCluster("n1", "n2")
        self.metrics = CollectorRegistry()
        self.settings = HttpSettings(**settings)
        self.node = self.cluster["n1"]
        self.now_ms = NOW_MS
        self.app = create_app(self.node, self.settings, now_ms=lambda: self.now_ms, metrics=self.metrics)
        # Virtual time, because error messages include the remaining timeout.
        tracker = RequestAgeTracker(asyncio.get_running_loop().time)
        self.config = uvicorn_config(
            self.app,
            connections_max=1_000,
            keep_alive_s=60,
            shutdown_timeout_s=1,
            age_tracker=tracker,
            clock=tracker.now,
        )
        self.connections = []

    async def commit(self, command):
        await self.node.propose(command, timeout_ms=1_000)

    def open(self, transport=None):
        connection = HttpProtocol(config=self.config, server_state=ServerState(), app_state={})
        connection.connection_made(transport or ToldTransport())
        self.connections.append(connection)
        return connection

    async def is_served_from_plan(self, connection, request, idle_s=0.0):
        """Send ``request``, and return whether it got its response without the handler."""
        cycle = connection.cycle
        if not await self.send(connection, request, idle_s):
            await asyncio.sleep(DELAY_S_MAX)
        assert connection.transport.written
        return connection.cycle is cycle

    async def connect(self, request, *names, ttl_ms=20_000, transport=None):
        """Register instances, and return a connection on which ``request`` has already been served once."""
        await self.commit(register(*(instance("orders", name) for name in names), ttl_ms=ttl_ms))
        connection = self.open(transport)
        await self.send(connection, request)
        connection.transport.written = b""
        return connection

    async def send(self, connection, request, idle_s=0.0):
        await asyncio.sleep(idle_s)
        connection.transport.written = b""
        connection.data_received(request)
        await asyncio.sleep(0.05)
        return connection.transport.written

    async def begin_period(self):
        """Let the connections idle, and then commit a heartbeat of another client."""
        await asyncio.sleep(IDLE_S)
        await self.connect(heartbeat("first"), "first")
        self.node.proposed.clear()

    async def close(self):
        for connection in self.connections:
            connection.connection_lost(None)
        await asyncio.sleep(1)
