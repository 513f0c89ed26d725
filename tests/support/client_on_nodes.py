"""Runs the Python client against simulated nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import httpx
from msgspec.structs import replace

from artemis.api.config.settings import HttpSettings
from artemis.api.node.app import create_app
from artemis.client import AsyncArtemisClient, RetryPolicy
from artemis.client.runtime.base import Environment
from tests.support import client_drivers
from tests.support.loopback import LoopbackCluster

ORDERS = replace(client_drivers.ORDERS, service_id="Orders")
DEADLINE_S = 10.0
SEED = 0
"""A seed with which the client picks n1 first. Scenarios that rely on this assert it."""


class ByHost(httpx.AsyncBaseTransport):
    """Routes requests by host, such as ``n1.test`` to n1's application. Hosts in ``refusing`` refuse connections."""

    def __init__(self, cluster: LoopbackCluster, settings: HttpSettings | None = None) -> None:
        settings = settings or HttpSettings()
        self.asked: list[str] = []
        self.refusing: set[str] = set()
        self._apps = {
            f"{node_id}.test": httpx.ASGITransport(app=create_app(node, settings, now_ms=lambda: 0))
            for node_id, node in cluster.nodes.items()
        }

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        self.asked.append(request.url.host)
        if request.url.host in self.refusing:
            raise httpx.ConnectError("Connection refused", request=request)
        return await self._apps[request.url.host].handle_async_request(request)


Scenario = Callable[[AsyncArtemisClient, LoopbackCluster, ByHost], Awaitable[None]]


def play(scenario: Scenario, settings: HttpSettings | None = None) -> None:
    """Run a scenario against three nodes, with a client that tries n1 first."""

    async def run() -> None:
        cluster = LoopbackCluster("n1", "n2", "n3")
        hosts = ByHost(cluster, settings)
        async with AsyncArtemisClient(
            ["http://n1.test:8080", "http://n2.test:8080", "http://n3.test:8080"],
            transport=hosts,
            policy=RetryPolicy(backoff_base_s=0.001, backoff_max_s=0.001, attempts_max=4),
            runtime=Environment(seed=SEED),
        ) as client:
            await scenario(client, cluster, hosts)

    asyncio.run(asyncio.wait_for(run(), DEADLINE_S))
