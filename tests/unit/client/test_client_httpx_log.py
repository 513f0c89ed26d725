"""The client's filter on httpx's global logger hides requests to the registry, and no others."""

import asyncio
import logging

import httpx
import pytest

from artemis.client import ArtemisClient, AsyncArtemisClient, Instance
from jepsen_lite.waiting import until, until_async
from tests.support.callers import Server
from tests.support.fake_cluster import FakeCluster
from tests.support.socket_cluster import serving

INSTANCE = Instance(service_id="orders", instance_id="1", url="http://127.0.0.1:1/")
TTL_MS = 300


def run_blocking(registry_url, own_url, has_renewed):
    with ArtemisClient([registry_url]) as client:
        client.register(INSTANCE, TTL_MS)
        until(has_renewed)
        httpx.get(own_url)


def run_asyncio(registry_url, own_url, has_renewed):
    async def run():
        async with AsyncArtemisClient([registry_url]) as client, httpx.AsyncClient() as http:
            await client.register(INSTANCE, TTL_MS)
            await until_async(has_renewed)
            await http.get(own_url)

    asyncio.run(run())


@pytest.fixture(scope="module")
def own_url():
    server = Server("stock")
    yield f"{server.url.rstrip('/')}/api/items"
    server.stop()


def httpx_lines(caplog):
    return [record.getMessage() for record in caplog.records if record.name == "httpx"]


@pytest.mark.parametrize("run", [run_blocking, run_asyncio])
def test_heartbeats_are_quiet_and_requests_of_the_application_are_logged(run, own_url, caplog):
    caplog.set_level(logging.INFO, "httpx")
    cluster = FakeCluster()
    with serving(cluster) as url:
        # httpx logs a request when its response arrives, which is before the next heartbeat is sent.
        run(url, own_url, lambda: len(cluster.sent("heartbeat.json")) >= 2)
    (line,) = httpx_lines(caplog)
    assert f"GET {own_url} " in line


@pytest.mark.parametrize("run", [run_blocking, run_asyncio])
def test_heartbeats_are_logged_while_the_client_logs_at_debug_level(run, own_url, caplog):
    caplog.set_level(logging.INFO, "httpx")
    caplog.set_level(logging.DEBUG, "artemis.client")
    with serving(FakeCluster()) as url:
        run(url, own_url, lambda: any("heartbeat.json" in line for line in httpx_lines(caplog)))
