"""The CPU time of Consul's blocking queries: many clients wait for one service, which then changes."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Sequence

import orjson

from benchmarks import consul_load
from benchmarks.consul_load import Read
from benchmarks.consul_servers import Server
from benchmarks.cpu_cost import Cost
from benchmarks.node_facts import cluster_cpu_us
from benchmarks.systems import TIMEOUT_S, System, content_of, send_first
from benchmarks.wrk import BenchmarkError
from jepsen_lite.cluster import HOST
from jepsen_lite.http1 import Answer, Connection

QUIET_S = 0.02
QUIET_SHARE = 0.2
"""A cluster that uses less than this share of a core for ``QUIET_S`` has taken in all queries."""


class BlockingQueries:
    """Samples one server. A sample covers the writes, the responses, and the next query of each client."""

    def __init__(self, server: Server, read: Read, *, waiters: int, changes: int) -> None:
        self._server = server
        self._read = read
        self._headers = read.workload(server.reader).headers
        self._waiters = waiters
        self._changes = changes
        self._versions = itertools.count(1)

    def sample(self) -> Cost:
        """Raises ``BenchmarkError`` unless every change reaches every client."""
        return asyncio.run(self._sample(self._server.cluster.leader()))

    async def _sample(self, leader: str) -> Cost:
        cluster = self._server.cluster
        connections = [Connection(HOST, cluster.addresses[leader].http_port) for _ in range(self._waiters)]
        queries: list[asyncio.Task[Answer]] = []
        try:
            responses = [await self._query(connection, "0") for connection in connections]
            queries = await self._block(connections, responses)
            before_us, began = cluster_cpu_us(cluster), time.perf_counter()
            for version in itertools.islice(self._versions, self._changes):
                await send_first(cluster, leader, consul_load.change(version, self._server.writer))
                responses = await asyncio.gather(*queries)
                self._verify(responses, version)
                queries = await self._block(connections, responses)
            spent_us, seconds = cluster_cpu_us(cluster) - before_us, time.perf_counter() - began
        finally:
            for query in queries:
                query.cancel()
            await asyncio.gather(*queries, return_exceptions=True)
            for connection in connections:
                await connection.aclose()
        await _wait_until_quiet(cluster)  # closing the connections must not disturb the next sample
        woken = self._waiters * self._changes
        return Cost(spent_us / woken, woken / seconds, len(responses[0].body))

    async def _block(self, connections: Sequence[Connection], last: Sequence[Answer]) -> list[asyncio.Task[Answer]]:
        """Send the next query of each client, and return when the server holds them all."""
        queries = [
            asyncio.create_task(self._query(connection, response.headers["x-consul-index"]))
            for connection, response in zip(connections, last, strict=True)
        ]
        await asyncio.sleep(0)  # lets the tasks send
        await _wait_until_quiet(self._server.cluster)
        return queries

    async def _query(self, connection: Connection, index: str) -> Answer:
        path = f"{self._read.paths[0]}&wait=60s&index={index}"
        response = await connection.request("GET", path, headers=self._headers, timeout_s=TIMEOUT_S)
        if response.status != 200:
            raise BenchmarkError(f"{self._read.name}: {response.status} {response.body[:300]!r}")
        return response

    def _verify(self, responses: Sequence[Answer], version: int) -> None:
        for response in {response.body: response for response in responses}.values():
            content = content_of(response)
            if consul_load.marker(version) not in content or len(orjson.loads(content)) != self._read.elements:
                raise BenchmarkError(f"{self._server.cluster.name}: a blocking query returned without the change")


async def _wait_until_quiet(cluster: System) -> None:
    for _ in range(round(TIMEOUT_S / QUIET_S)):
        before_us = cluster_cpu_us(cluster)
        await asyncio.sleep(QUIET_S)
        if cluster_cpu_us(cluster) - before_us < QUIET_SHARE * QUIET_S * 1e6:
            return
    raise BenchmarkError(f"{cluster.name} is still busy after {TIMEOUT_S:g} s")
