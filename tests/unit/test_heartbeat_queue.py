"""Other requests go ahead of a burst of heartbeats. Time is virtual."""

import asyncio

import pytest
from uvicorn.server import ServerState

from artemis.api.server.heartbeat_queue import DELAY_S, IDLE_S_MIN, STARTED_PER_ITERATION
from artemis.api.server.http_protocol import HttpProtocol
from artemis.api.server.lifecycle import uvicorn_config
from artemis.api.service.limits import ResourceLimits
from tests.support.transports import ToldTransport
from tests.support.virtual_time import run

CLIENTS = 2 * STARTED_PER_ITERATION + 5


class App:
    def __init__(self):
        self.resources = ResourceLimits()
        self.started = []

    async def __call__(self, scope, receive, send):
        self.started.append((scope["path"], asyncio.get_running_loop().time()))
        await send({"type": "http.response.start", "status": 204})
        await send({"type": "http.response.body"})

    def is_heartbeat(self, method, path):
        return path == "/heartbeat"

    def has_socket(self, path):
        return False

    def drain(self):
        pass


def delays(paths, *, idle_s, apart_s=0.0, timeout_ms=1_800):
    """Send each path on a connection of its own. Returns the paths in order of their start, with their delays."""

    def request(path):
        return b"POST %b HTTP/1.1\r\nhost: a\r\nx-artemis-timeout-ms: %d\r\n\r\n" % (path.encode(), timeout_ms)

    async def story():
        app = App()
        config = uvicorn_config(app, connections_max=1_000, keep_alive_s=60, shutdown_timeout_s=1)
        protocols = [HttpProtocol(config=config, server_state=ServerState(), app_state={}) for _ in paths]
        for protocol, path in zip(protocols, paths, strict=True):
            protocol.connection_made(ToldTransport())
            protocol.data_received(request(path))
        await asyncio.sleep(idle_s)
        app.started.clear()
        began = asyncio.get_running_loop().time()
        for protocol, path in zip(protocols, paths, strict=True):
            protocol.data_received(request(path))
            await asyncio.sleep(apart_s)
        await asyncio.sleep(1)
        assert [protocol.transport.written.count(b"204") >= 2 for protocol in protocols] == [True] * len(paths)
        for protocol in protocols:
            protocol.connection_lost(None)
        await asyncio.sleep(1)
        return [(path, at - began - number * apart_s) for number, (path, at) in enumerate(app.started)]

    return run(story())


def test_a_write_goes_ahead_of_a_burst_of_heartbeats():
    first, write, *rest = delays(["/heartbeat"] * CLIENTS + ["/register"], idle_s=2 * IDLE_S_MIN)
    assert (first, write) == (("/heartbeat", 0), ("/register", 0))
    assert rest == [("/heartbeat", pytest.approx(DELAY_S))] * (CLIENTS - 1)


@pytest.mark.parametrize("case", [{"idle_s": IDLE_S_MIN / 2}, {"apart_s": 2 * DELAY_S}, {"timeout_ms": 100}])
def test_heartbeats_that_are_alone_or_in_a_hurry_start_at_once(case):
    assert delays(["/heartbeat"] * 5, **{"idle_s": 2 * IDLE_S_MIN, **case}) == [("/heartbeat", pytest.approx(0))] * 5
