"""The bridge against the real Java server, whose behaviour ``MockJava`` only models."""

import asyncio
import time

import httpx
import pytest

from jepsen_lite.cluster import free_ports
from jepsen_lite.waiting import until_async
from tests.support.bridge import World, in_memory
from tests.support.java_server import REGION, ZONE, java_server

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

COPY_TTL_S = 10


@pytest.fixture
def server(tmp_path):
    with (
        java_server(free_ports(1)[0], tmp_path) as url,
        httpx.Client(base_url=url, trust_env=False, timeout=60) as http,
    ):
        yield RealJava(url, http)


class RealJava:
    kind, path = "artemis", ""

    def __init__(self, url, http):
        self.url, self.http = url, http

    def post(self, path, body):
        return self.http.post(f"/artemis/api/{path}.json", json=body).raise_for_status().json()

    def write(self, operation, name, port):
        """Make the call of an application, and return whether it succeeded."""
        place = {
            "regionId": REGION,
            "zoneId": ZONE,
            "ip": "127.0.0.1",
            "port": port,
            "url": f"http://127.0.0.1:{port}/",
        }
        instance = {"serviceId": "web", "instanceId": name, "status": "up", **place}
        return not self.post(f"registry/{operation}", {"instances": [instance]})["failedInstances"]

    def listed(self):
        body = {"discoveryConfigs": [{"serviceId": "web"}], "regionId": REGION, "zoneId": ZONE}
        (service,) = self.post("discovery/lookup", body)["services"]
        return {f"web/{each['instanceId']}": each["port"] for each in service["instances"] or ()}


@in_memory
async def test_applications_move_from_the_java_server_and_back(memory, client, server):
    world = World(memory, client, server)
    transport = httpx.AsyncHTTPTransport()
    options = {"transport": transport, "urls": (server.url,), "interval_s": 0.2}
    beating = {"old": 1}

    async def heartbeats():
        while True:
            for name, port in beating.items():
                if not server.write("heartbeat", name, port):
                    server.write("register", name, port)
            await asyncio.sleep(0.5)

    clients = asyncio.create_task(heartbeats())
    await world.start("web", "new", 2)
    await world.start("web", "stays", 5)
    bridge = world.run(renew_s=1, **options)
    try:
        await world.agree({"web/old": 1, "web/new": 2, "web/stays": 5})
        assert list((await world.bridge(**options).check()).originals) == [("web", "old")]

        await world.start("web", "old", 3)
        server.write("unregister", "old", beating.pop("old"))
        await world.agree({"web/old": 3, "web/new": 2, "web/stays": 5})

        # The heartbeat of a client that has moved back does not reach its copy, so it registers.
        beating["new"] = 4
        await until_async(lambda: server.listed().get("web/new") == 4)
        await world.leave("web", "new")
        everyone = {"web/old": 3, "web/new": 4, "web/stays": 5}
        await world.agree(everyone)
        # The lease of the replaced copy expires without taking the application along, and the other copies are renewed.
        until = time.monotonic() + COPY_TTL_S + 3
        while time.monotonic() < until:
            assert server.listed() == everyone
            await asyncio.sleep(0.02)
        assert bridge.status.describe() == []

        await world.leave("web", "old")
        await world.agree({"web/new": 4, "web/stays": 5})
        await world.stop()
        await until_async(lambda: server.listed() == {"web/new": 4})
    finally:
        clients.cancel()
        await world.stop()
        await transport.aclose()
