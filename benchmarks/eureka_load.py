"""Simulated Eureka clients: pollers, the heartbeats of all instances, and a rolling redeployment."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping, Sequence

import orjson

from benchmarks.eureka_cache import Cache, Reconciler
from benchmarks.registry_load import HOUR_MS, INSTANCES_PER_SERVICE, metadata_of, service_id
from benchmarks.systems import SENDERS, TIMEOUT_S
from benchmarks.wrk import BenchmarkError
from jepsen_lite.cluster import HOST
from jepsen_lite.http1 import Answer, Connection, Lost, NotSent

FULL_LIST = "/eureka/apps/"
DELTA = "/eureka/apps/delta"
POLL_S = 1.0
HEARTBEAT_S = 30.0
"""The default of Eureka's client."""
HEARTBEAT_SENDERS = 500
"""Number of heartbeat connections. Artemis delays responses to batch commits, so fewer could not sustain the rate."""
DIRTY_TIMESTAMP = 1_700_000_000_000
REDEPLOYED = "-redeployed"
"""Ends the id of an instance that has replaced another."""


def client_headers(number: int) -> dict[str, str]:
    """The headers of Netflix's Java client, which identifies itself by its address."""
    return {
        "Accept": "application/json",
        "DiscoveryIdentity-Name": "DefaultClient",
        "DiscoveryIdentity-Version": "1.4",
        "DiscoveryIdentity-Id": _address(number),
        "Accept-Encoding": "gzip",
        "Connection": "Keep-Alive",
        "User-Agent": "Java-EurekaClient/v2.0.4",
    }


class EurekaLoad:
    """The clients of one server."""

    def __init__(self, port: int, instances: int) -> None:
        self.counts = Counter[str]()
        """Successful requests by kind, ``failures``, and ``delta bytes``."""
        self.last_failure = ""
        self.caches: dict[int, Cache] = {}
        """The registry cache of each poller that has fetched the full list, by client number."""
        self._port = port
        self._ids = [f"{_address(number)}:{_application(number).lower()}:8090" for number in range(instances)]
        self._redeploying: int | None = None
        self._reconciler = Reconciler()

    async def register_all(self) -> None:
        """Raises ``BenchmarkError`` if a registration fails."""

        async def register_share(numbers: range) -> None:
            async with self.connection() as connection:
                for number in numbers:
                    if await self.register(connection, number) is None:
                        raise BenchmarkError(self.last_failure)

        await asyncio.gather(*(register_share(numbers) for numbers in self._shares(SENDERS)))

    async def register(self, connection: Connection, number: int) -> Answer | None:
        path = FULL_LIST + _application(number)
        body = registration(_application(number), self._ids[number], _address(number), metadata_of(number))
        return await self._send(connection, "registrations", "POST", path, client_headers(number), body)

    async def poll(self, client: int, delay_s: float) -> None:
        """Be one client until cancelled: fetch the full list after ``delay_s``, then poll the delta."""
        headers = client_headers(client)
        async with self.connection() as connection:
            async for _ in _ticks(delay_s, POLL_S):
                if client in self.caches:
                    delta = await self._send(connection, "polls", "GET", DELTA, headers)
                    if delta is None:
                        continue
                    self.counts["delta bytes"] += len(delta.body)
                    if (updated := self._reconciler.apply(self.caches[client], delta)) is not None:
                        self.caches[client] = updated
                        continue
                if full_list := await self._send(connection, "full lists", "GET", FULL_LIST, headers):
                    self.caches[client] = self._reconciler.load(full_list)

    async def renew_all(self) -> None:
        """Send a heartbeat for each instance every ``HEARTBEAT_S``, evenly spread, until cancelled."""

        async def renew(numbers: range) -> None:
            turns = itertools.cycle(numbers)
            async with self.connection() as connection:
                async for _ in _ticks(numbers.start * HEARTBEAT_S / len(self._ids), HEARTBEAT_S / len(numbers)):
                    await self.renew(connection, next(turns))

        await asyncio.gather(*(renew(numbers) for numbers in self._shares(HEARTBEAT_SENDERS)))

    async def renew(self, connection: Connection, number: int) -> None:
        if number == self._redeploying:
            return
        path = f"{self._path(number)}?status=UP&lastDirtyTimestamp={DIRTY_TIMESTAMP}"
        headers, instance_id = client_headers(number) | {"Content-Length": "0"}, self._ids[number]

        def is_cancelled() -> bool:
            return number == self._redeploying or self._ids[number] != instance_id

        await self._send(connection, "heartbeats", "PUT", path, headers, may_be_missing=is_cancelled)

    async def redeploy(self, count: int, seconds: float) -> None:
        """Cancel ``count`` instances, evenly spread over ``seconds``, and register each under a new id."""
        began = time.monotonic()
        async with self.connection() as connection:
            for step in range(count):
                await asyncio.sleep(began + step * seconds / count - time.monotonic())
                number = self._redeploying = step * len(self._ids) // count
                await self._send(connection, "cancellations", "DELETE", self._path(number), client_headers(number))
                self._ids[number] += REDEPLOYED
                await self.register(connection, number)
                self._redeploying = None

    @contextlib.asynccontextmanager
    async def connection(self) -> AsyncIterator[Connection]:
        connection = Connection(HOST, self._port)
        try:
            yield connection
        finally:
            await connection.aclose()

    def _shares(self, senders: int) -> Sequence[range]:
        """The instances of each sender."""
        return [range(first, len(self._ids), senders) for first in range(min(senders, len(self._ids)))]

    def _path(self, number: int) -> str:
        return f"{FULL_LIST}{_application(number)}/{self._ids[number]}"

    async def _send(
        self,
        connection: Connection,
        kind: str,
        method: str,
        path: str,
        headers: Mapping[str, str],
        body: bytes = b"",
        may_be_missing: Callable[[], bool] = lambda: False,
    ) -> Answer | None:
        """Send and count a request. Returns None if it fails.

        ``may_be_missing`` says whether a 404 is right, because a cancellation has overtaken the request.
        """
        try:
            response = await connection.request(method, path, body, headers, timeout_s=TIMEOUT_S)
        except (NotSent, Lost) as exc:
            reason = str(exc)
        else:
            if response.status in (200, 204):
                self.counts[kind] += 1
                return response
            if response.status == 404 and may_be_missing():
                return None
            reason = f"{response.status} {response.body[:200]!r}"
        self.counts["failures"] += 1
        self.last_failure = f"{method} {path}: {reason}"
        return None


async def _ticks(delay_s: float, period_s: float) -> AsyncIterator[None]:
    """Yield at a fixed rate. Ticks that pass while the caller is busy are skipped, so a slow server gets fewer."""
    due = time.monotonic() + delay_s
    while True:
        await asyncio.sleep(due - time.monotonic())
        yield
        due += period_s * max(1, math.ceil((time.monotonic() - due) / period_s))


def _address(number: int) -> str:
    return f"10.{number >> 16 & 255}.{number >> 8 & 255}.{number & 255}"


def _application(number: int) -> str:
    return service_id(number // INSTANCES_PER_SERVICE).upper()


def registration(
    application: str, instance_id: str, address: str, metadata: Mapping[str, str], status: str = "UP"
) -> bytes:
    """An instance as Spring Cloud registers it, except that its lease outlives the run."""
    url = f"http://{address}:8090"
    instance = {
        "instanceId": instance_id,
        "app": application,
        "hostName": address,
        "ipAddr": address,
        "status": status,
        "overriddenStatus": "UNKNOWN",
        "port": {"$": 8090, "@enabled": "true"},
        "securePort": {"$": 443, "@enabled": "false"},
        "countryId": 1,
        "dataCenterInfo": {"@class": "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo", "name": "MyOwn"},
        "leaseInfo": {"renewalIntervalInSecs": round(HEARTBEAT_S), "durationInSecs": HOUR_MS // 1000},
        "metadata": metadata,
        "homePageUrl": f"{url}/",
        "statusPageUrl": f"{url}/actuator/info",
        "healthCheckUrl": f"{url}/actuator/health",
        "vipAddress": application.lower(),
        "secureVipAddress": application.lower(),
        "isCoordinatingDiscoveryServer": "false",
        "lastUpdatedTimestamp": str(DIRTY_TIMESTAMP),
        "lastDirtyTimestamp": str(DIRTY_TIMESTAMP + (0 if status == "UP" else 1)),
    }
    return orjson.dumps({"instance": instance})
