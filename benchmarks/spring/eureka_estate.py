"""Applications that send what Spring Cloud Netflix 4.3 sends, as ``test_spring_benchmark.py`` checks."""

from __future__ import annotations

import asyncio

from benchmarks import eureka_cache
from benchmarks.eureka_load import DELTA, DIRTY_TIMESTAMP, FULL_LIST, HEARTBEAT_S, registration
from benchmarks.spring.estate import Application, Estate, Registry
from benchmarks.systems import SENDERS
from benchmarks.wrk import BenchmarkError

HEADERS = {
    "Accept": "application/json, application/*+json",
    "Accept-Encoding": "gzip, x-gzip, deflate",
    "Connection": "keep-alive",
    "User-Agent": "Apache-HttpClient/5.5.2 (Java/17.0.15)",
}
POLL_S = {"defaults": 30.0, "recipe": 1.0}
"""The interval between two deltas, by profile."""
SHUTDOWN_S = 3.0
"""An application that stops reports ``DOWN``, and unregisters after this time."""


class EurekaEstate(Estate):
    changes_per_replacement = 3

    def __init__(self, registry: Registry, size: int, poll_s: float) -> None:
        super().__init__(registry, size)
        self._poll_s = poll_s
        self._reconciler = eureka_cache.Reconciler()

    async def register_all(self) -> None:
        """Register the applications before they start, because registrations stay in the delta for three minutes."""

        async def register_share(first: int) -> None:
            for number in range(first, self.size, SENDERS):
                application = Application(self, number, 0)
                await self._register(application, "UP")
                await application.close()

        await asyncio.gather(*map(register_share, range(SENDERS)))
        if self.counts["failures"]:
            raise BenchmarkError(f"{self.registry.name}: {self.last_failure}")

    async def is_settled(self) -> bool:
        """Whether every server has all instances, and next to none in its delta."""
        for number in range(len(self.registry.addresses)):
            application = Application(self, number, 0)
            response = await application.send("GET", DELTA, HEADERS)
            await application.close()
            if response is None:
                return False
            delta = eureka_cache.decode(response)
            if len(delta.instances) > 1 or delta.hash_code != f"UP_{self.size}_":
                return False
        return True

    async def start(self, application: Application, *, is_new: bool) -> None:
        cache = await self._fetch_all(application)
        if is_new:
            await self._register(application, "UP")
        application.run(self._poll(application, cache, self._poll_s if is_new else None))
        application.run(self._heartbeats(application, HEARTBEAT_S if is_new else None))

    async def stop(self, application: Application) -> None:
        await application.pause()
        await self._register(application, "DOWN")
        await asyncio.sleep(SHUTDOWN_S)
        await application.send("DELETE", _path_of(application), HEADERS | {"Content-Length": "0"})
        await application.close()

    async def _register(self, application: Application, status: str) -> None:
        name = application.service.upper()
        body = registration(name, _id_of(application), application.address, {"management.port": "8090"}, status)
        await application.send("POST", FULL_LIST + name, HEADERS | {"Accept-Encoding": "gzip"}, body)

    async def _fetch_all(self, application: Application) -> eureka_cache.Cache | None:
        response = await application.send("GET", FULL_LIST, HEADERS)
        self.counts["full lists"] += 1
        return None if response is None else self._reconciler.load(response)

    async def _poll(self, application: Application, cache: eureka_cache.Cache | None, first_s: float | None) -> None:
        async for _ in self.ticks(self._poll_s, first_s):
            if cache is not None and (delta := await application.send("GET", DELTA, HEADERS)) is not None:
                cache = self._reconciler.apply(cache, delta)
            if cache is None:
                cache = await self._fetch_all(application)

    async def _heartbeats(self, application: Application, first_s: float | None) -> None:
        path = f"{_path_of(application)}?status=UP&lastDirtyTimestamp={DIRTY_TIMESTAMP}"
        async for _ in self.ticks(HEARTBEAT_S, first_s):
            await application.send("PUT", path, HEADERS | {"Content-Length": "0"})


def _id_of(application: Application) -> str:
    return f"{application.address}:{application.service}:8090"


def _path_of(application: Application) -> str:
    return f"{FULL_LIST}{application.service.upper()}/{_id_of(application)}"
