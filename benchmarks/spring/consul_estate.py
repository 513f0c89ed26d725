"""Applications that send what Spring Cloud Consul 4.3 sends, as ``test_spring_benchmark.py`` checks."""

from __future__ import annotations

import asyncio
import contextlib
from functools import partial
from typing import Literal, NamedTuple

import orjson

from benchmarks.registry_load import INSTANCES_PER_SERVICE
from benchmarks.spring.estate import Application, Estate, Registry

HEADERS = {
    "Connection": "Keep-Alive",
    "User-Agent": "Apache-HttpClient/4.5.14 (Java/17.0.15)",
    "Accept-Encoding": "gzip,deflate",
}
CALLED_SERVICES = 2
"""Each application calls this many services all the time, so it looks each up whenever LoadBalancer's cache expires."""
WATCH_DELAY_S = 1.0
HEARTBEAT_S = 10 * 2 / 3
"""Spring reports after two thirds of the TTL."""
_HEALTHY = b'HTTP/1.1 200 \r\nContent-Type: application/json\r\nContent-Length: 15\r\n\r\n{"status":"UP"}'


class Profile(NamedTuple):
    """The settings of the applications."""

    check: Literal["http", "ttl"] | None
    lookup_s: float | None
    """The lifetime of LoadBalancer's cache."""
    passing: bool = False
    watches: bool = True
    has_indicators: bool = True
    """Whether Actuator's health asks the registry."""


PROFILES = {
    "watch": Profile(None, None),
    "defaults": Profile("http", 35.0),
    "lean": Profile("http", 35.0, watches=False, has_indicators=False),
    "recipe": Profile("ttl", 1.0, passing=True),
}


class ConsulEstate(Estate):
    def __init__(self, registry: Registry, size: int, profile: Profile, port: int) -> None:
        """``port``: where each application serves Actuator, on its own address."""
        super().__init__(registry, size)
        self.changes_per_replacement = 2 if profile.check is None else 3  # a new check begins as critical
        self._profile = profile
        self._port = port

    async def start(self, application: Application, *, is_new: bool) -> None:
        profile = self._profile
        if profile.check == "http":
            serve = partial(self._serve_probes, application)
            application.run(_serve(await asyncio.start_server(serve, application.address, self._port)))
        await self._put(application, "/v1/agent/service/register?token=", self._registration(application))
        if profile.watches:
            application.run(self._watch(application, 0.0 if is_new else self.phase_s(3 * WATCH_DELAY_S)))
        if profile.check == "ttl":
            await self._report(application)
            application.run(self._heartbeats(application))
        if profile.lookup_s is not None:
            for called in range(1, CALLED_SERVICES + 1):
                service = self.service_of(application.number + called * INSTANCES_PER_SERVICE)
                application.run(self._look_up(application, service, profile.lookup_s))

    async def stop(self, application: Application) -> None:
        await application.pause()
        await self._put(application, f"/v1/agent/service/deregister/{_id_of(application)}?token=")
        await application.close()

    def _registration(self, application: Application) -> bytes:
        fields: dict[str, object] = {"ID": _id_of(application), "Name": application.service, "Tags": []}
        fields |= {"Address": application.address, "Meta": {"secure": "false"}, "Port": self._port}
        if self._profile.check == "http":
            url = f"http://{application.address}:{self._port}/actuator/health"
            fields["Check"] = {"Interval": "10s", "HTTP": url, "Header": {}}
        elif self._profile.check == "ttl":
            fields["Check"] = {"TTL": "10s", "DeregisterCriticalServiceAfter": "1m"}
        return orjson.dumps(fields)

    async def _put(self, application: Application, path: str, body: bytes = b"") -> None:
        await application.send("PUT", path, HEADERS if body else HEADERS | {"Content-Length": "0"}, body)

    async def _watch(self, application: Application, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        index = ""
        while True:
            response = await application.send("GET", f"/v1/catalog/services?wait=2s{index}&token=", HEADERS)
            if response is not None:
                index = f"&index={response.headers['x-consul-index']}"
            await asyncio.sleep(WATCH_DELAY_S)

    async def _look_up(self, application: Application, service: str, period_s: float) -> None:
        path = f"/v1/health/service/{service}?passing={str(self._profile.passing).lower()}&token="
        async for _ in self.ticks(period_s):
            await application.send("GET", path, HEADERS)

    async def _heartbeats(self, application: Application) -> None:
        async for _ in self.ticks(HEARTBEAT_S):
            await self._report(application)

    async def _report(self, application: Application) -> None:
        await self._check_health(application)
        await self._put(application, f"/v1/agent/check/pass/service:{_id_of(application)}?token=")

    async def _check_health(self, application: Application) -> None:
        """Send the requests of Actuator's two health indicators: Consul's own, and that of the discovery client."""
        if self._profile.has_indicators:
            for path in ("/v1/status/leader", "/v1/catalog/services", "/v1/catalog/services?token="):
                await application.send("GET", path, HEADERS)

    async def _serve_probes(
        self, application: Application, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError, asyncio.CancelledError):
            while await reader.readuntil(b"\r\n\r\n"):
                await self._check_health(application)
                writer.write(_HEALTHY)
                self.counts["probes"] += 1


def _id_of(application: Application) -> str:
    return f"{application.service}-{application.number}-{application.generation}"


async def _serve(server: asyncio.Server) -> None:
    """Keep ``server`` open until this is cancelled."""
    with contextlib.closing(server):
        await asyncio.Future()
