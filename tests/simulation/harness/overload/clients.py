"""Clients that time out, back off, fail over and reconnect like those of ``benchmarks/fleet/generator``."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing
from functools import partial
from math import inf
from random import Random
from typing import NamedTuple, TypeVar

import orjson

from tests.simulation.harness.overload.connections import ClientSide, Connection, Refused, Response, encode_request

TTL_S = 20
CHANGE_INTERVAL_S = 300
"""The time between two registrations of an application."""
READ_TIMEOUT_S = 2.5
BOOKMARK_S = 10
PATIENT_TIMEOUT_S = 8.0
API = "/artemis/api/"

T = TypeVar("T")


class LeaseOwner:
    """A client that registers something and keeps renewing it."""

    counter = "renewals"
    interval_range_s = (TTL_S / 3, TTL_S / 3)

    def __init__(self, side: ClientSide, name: str, service: str, address: str) -> None:
        self.name = name
        self.service = service
        self.address = address
        self.heartbeats: list[float] = []
        """When each heartbeat was sent to a working member, whether or not that member accepted the connection."""
        self.change_at = inf
        self.dies_at = inf
        self.last_request_at = 0.0
        self.failed_at = -inf
        self._side = side
        self._world = side.world
        self._rng = side.world.stream(f"client/{name}")
        self._members = self._rng.sample(sorted(side.servers), len(side.servers))
        self._idle: dict[str, Connection] = {}
        self._version = 0

    async def run(self) -> None:
        await self._retry(self._register)
        while True:
            renew_at = self.last_request_at + self._rng.uniform(*self.interval_range_s)
            await asyncio.sleep(min(renew_at, self.change_at) - self._world.now)
            if self.change_at < renew_at:
                self._version += 1
                await self._retry(self._register)
                self.change_at += CHANGE_INTERVAL_S
            elif await self._retry(self._renew):
                self._side.counts[self.counter] += 1
            else:
                self._version += 1
                await self._retry(self._register)

    async def _retry(self, attempt: Callable[[], Awaitable[T]]) -> T:
        began = self._world.now
        failures = 0
        while True:
            try:
                return await attempt()
            except OSError:
                self._side.counts["failures"] += 1
                self.failed_at = self._world.now
                failures += 1
            renewing_s = self._world.now - began if attempt == self._renew else 0.0
            await self._fail_over(failures, renewing_s)

    async def _send(
        self, member: str, request: bytes, timeout_s: float, connect_s: float, *, is_heartbeat: bool
    ) -> Response:
        if self._world.now >= self.dies_at:
            raise asyncio.CancelledError
        self.last_request_at = self._world.now
        if is_heartbeat and member not in self._side.broken:
            self.heartbeats.append(self._world.now)
        connection = self._take_connection(member)
        response = await connection.request(request, timeout_s, connect_s)
        if member in self._idle:
            self._idle[member].close()
        self._idle[member] = connection
        return response

    def _take_connection(self, member: str) -> Connection:
        connection = self._idle.pop(member, None)
        if connection is None or connection.is_closed:
            return Connection(self._side, self.address, member)
        return connection

    async def _register(self) -> None:
        raise NotImplementedError

    async def _renew(self) -> bool:
        """Make one attempt. Return whether the lease still exists."""
        raise NotImplementedError

    async def _fail_over(self, failures: int, renewing_s: float) -> None:
        """Back off before a retry. ``renewing_s`` is the time spent on this renewal, or 0 for other requests."""
        raise NotImplementedError


class PatientClient(LeaseOwner):
    """A client that sends no timeout header, has a long timeout, and reuses its connection after an error response."""

    async def _call(self, method: str, path: str, body: object = None) -> bool:
        request = encode_request(method, path, body)
        response = await self._send(self._members[0], request, PATIENT_TIMEOUT_S, 3.0, is_heartbeat=body is None)
        response.raise_if_refused()
        return response.status != 404

    async def _fail_over(self, failures: int, renewing_s: float) -> None:
        self._members.append(self._members.pop(0))
        await asyncio.sleep(self._rng.uniform(0.1, 1.0))


class EurekaClient(PatientClient):
    async def _register(self) -> None:
        instance = {
            "instanceId": self.name,
            "app": self.service,
            "hostName": self.address,
            "ipAddr": self.address,
            "status": "UP",
            "port": {"$": 8080, "@enabled": "true"},
            "dataCenterInfo": {"name": "MyOwn", "@class": "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo"},
            "leaseInfo": {"durationInSecs": TTL_S},
            "metadata": {"version": str(self._version)},
        }
        await self._call("POST", f"/eureka/apps/{self.service}", {"instance": instance})

    async def _renew(self) -> bool:
        return await self._call("PUT", f"/eureka/apps/{self.service}/{self.name}?status=UP")


class ConsulClient(PatientClient):
    async def _register(self) -> None:
        service = {
            "ID": self.name,
            "Name": self.service,
            "Address": self.address,
            "Port": 8080,
            "Meta": {"version": str(self._version)},
            "Check": {"TTL": f"{TTL_S}s", "Status": "passing"},
        }
        await self._call("PUT", "/v1/agent/service/register", service)

    async def _renew(self) -> bool:
        return await self._call("PUT", f"/v1/agent/check/pass/service:{self.name}")


class Failures(NamedTuple):
    in_a_row: int = 0
    last_at: float = 0.0
    usable_at: float = 0.0


class NodeSelector:
    """Stays with one member until that fails, and honours ``Retry-After`` for each path."""

    def __init__(self, side: ClientSide, members: list[str], rng: Random) -> None:
        self._world = side.world
        self._members = members
        self._rng = rng
        self._current = members[0]
        self._failures = dict.fromkeys(members, Failures())
        self._retry_at: dict[tuple[str, str], float] = {}

    async def pick(self, path: str) -> str:
        now = self._world.now

        def rank(member: str) -> tuple[float, float, float]:
            failures = self._failures[member]
            return max(now, self._retry_at.get((member, path), 0.0)), max(now, failures.usable_at), failures.last_at

        position = self._members.index(self._current)
        member = self._current = min(self._members[position:] + self._members[:position], key=rank)
        if (wait_s := rank(member)[0] - now) > 0:
            await asyncio.sleep(wait_s)
        return member

    def on_response(self, member: str, path: str, response: Response) -> None:
        """Record a response, and obey its retry and redirect headers. Raises ``Refused`` for an error response."""
        if seconds := response.headers.get("retry-after"):
            self._retry_at[member, path] = self._world.now + int(seconds) * self._rng.uniform(1, 1.5)
        response.raise_if_refused()
        self._failures[member] = Failures()
        if url := response.headers.get("x-artemis-move-to"):
            self.move(member, url)

    def on_failure(self, member: str) -> None:
        before = self._failures[member].in_a_row
        pause_s = min(30, 2**before) * self._rng.uniform(0.5, 1)
        self._failures[member] = Failures(before + 1, self._world.now, self._world.now + pause_s)

    def move(self, member: str, url: str) -> None:
        target = url.removeprefix("http://")
        if self._current == member and target in self._members:
            self._current = target
            self._failures[target] = Failures()


def _timeout_header(timeout_s: float) -> dict[str, object]:
    """Return a header that gives the server a slightly shorter timeout than the client's own ``timeout_s``."""
    return {"x-artemis-timeout-ms": int(1000 * (timeout_s - max(0.25, timeout_s / 10)))}


class PythonClient(LeaseOwner):
    """A model of ``artemis.client``, with one lease and optionally a streamed watch."""

    interval_range_s = (0.8 * TTL_S / 3, TTL_S / 3)

    def __init__(self, side: ClientSide, name: str, service: str, address: str) -> None:
        super().__init__(side, name, service, address)
        self.watched: Sequence[str] = ()
        self.watched_from = 0
        self.revisions: list[int] = []
        """The revision of each change that the watch has delivered."""
        self.is_watching = False
        self._since = 0
        self._selector = NodeSelector(side, self._members, self._rng)
        self._timeout_factor = 1.0

    async def _post(
        self, path: str, body: object, headers: dict[str, object] | None = None, *, is_heartbeat: bool = False
    ) -> Response:
        # A renewal attempt may take a sixth of the TTL, split between its connect and read timeouts.
        base_s, limit_s = (TTL_S / 6 / 1.4, 0.9 * TTL_S / 6) if is_heartbeat else (READ_TIMEOUT_S, 4.0)
        member = await self._selector.pick(path)
        began = self._world.now
        timeout_s = min(limit_s, base_s * self._timeout_factor)
        request = encode_request("POST", API + path, body, _timeout_header(timeout_s) | (headers or {}))
        try:
            response = await self._send(member, request, timeout_s, 1.0, is_heartbeat=is_heartbeat)
            self._selector.on_response(member, path, response)
        except OSError:
            self._selector.on_failure(member)
            if self._world.now - began >= 0.6 * base_s:
                self._timeout_factor = min(4.0, self._timeout_factor * 1.5)
            raise
        if self._world.now - began < 0.5:
            self._timeout_factor = max(1.0, self._timeout_factor / 1.5)
        return response

    def _instance(self) -> dict[str, object]:
        return instance_of(self.service, self.name) | {"metadata": {"version": str(self._version)}}

    async def _register(self) -> None:
        body = {"instances": [self._instance() | {"leaseTtlMs": TTL_S * 1000}]}
        await self._post("registry/register.json", body, {"x-artemis-request-id": f"{self.name}-{self._version:016}"})

    async def _renew(self) -> bool:
        response = await self._post("registry/heartbeat.json", {"instances": [self._instance()]}, is_heartbeat=True)
        return b'"status":"success"' in response.body

    async def _fail_over(self, failures: int, renewing_s: float) -> None:
        growth = 2 ** min(failures - 1, 10)
        if renewing_s <= TTL_S / 24:
            await asyncio.sleep(self._rng.random() * min(1, 0.1 * growth))
            return
        # The heartbeat call has no time left to retry, so use the backoff between renewals, which shrinks as the lease
        # nears expiry.
        left_s = TTL_S * 2 / 3 - renewing_s
        ceiling_s = min(TTL_S / 24 * growth, TTL_S / 6, max(TTL_S / 24, left_s / 4))
        await asyncio.sleep(ceiling_s * self._rng.uniform(0.5, 1))

    async def watch(self, services: Sequence[str]) -> None:
        self.watched = services
        body = {"discoveryConfigs": [{"serviceId": service} for service in services]}
        response = await self._retry(partial(self._post, "discovery/lookup.json", body))
        self.watched_from = self._since = int(response.headers["x-artemis-revision"])
        failures = 0
        while True:
            reopen_at = self._world.now + 0.1
            member = await self._selector.pick("watch")
            try:
                await self._read_stream(member)
            except OSError:
                self._side.counts["watch failures"] += 1
                self._selector.on_failure(member)
                failures = 1 if self.is_watching else failures + 1
                self.is_watching = False
                await self._fail_over(failures, 0.0)
            await asyncio.sleep(reopen_at - self._world.now)

    async def _read_stream(self, member: str) -> None:
        """Read a watch stream until the member redirects this client to another member. Raises ``OSError``."""
        path = f"{API}watch?since={self._since}&wait=1000&services={','.join(self.watched)}"
        headers = _timeout_header(READ_TIMEOUT_S) | {"x-artemis-reloads": "true", "x-artemis-stream": BOOKMARK_S * 1000}
        with closing(self._take_connection(member)) as connection:
            request = encode_request("GET", path, None, headers)
            response = await connection.request(request, 1 + READ_TIMEOUT_S, stream=True)
            self._selector.on_response(member, "watch", response)
            self.is_watching = True
            while True:
                line = await connection.next_line(BOOKMARK_S + READ_TIMEOUT_S)
                if b'"status":"success"' not in line:
                    raise Refused(line)
                batch = orjson.loads(line)
                self.revisions += [change["revision"] for change in batch["changes"]]
                self._since = batch["revision"]
                if "moveTo" in batch:
                    self._selector.move(member, batch["moveTo"])
                    return


class ScriptClient(PythonClient):
    """Knows only one member, and opens a new connection for each request."""

    def __init__(self, side: ClientSide, name: str, service: str, address: str, member: str) -> None:
        super().__init__(side, name, service, address)
        self._selector = NodeSelector(side, [member], self._rng)

    def _take_connection(self, member: str) -> Connection:
        return Connection(self._side, self.address, member)


class SessionClient(PythonClient):
    """A client that renews a session at the same interval as an instance lease.

    Overload postpones the expiry of leases, but not of sessions. To keep their renewal rates comparable, the session
    gets a long TTL unless its client is scheduled to die.
    """

    counter = "session renewals"
    session_id = ""

    async def _register(self) -> None:
        ttl_s = 10 * TTL_S if self.dies_at == inf else TTL_S
        response = await self._post("sessions/create", {"name": self.name, "ttl_ms": ttl_s * 1000})
        self.session_id = orjson.loads(response.body)["session"]["id"]

    async def _renew(self) -> bool:
        response = await self._post("sessions/renew", {"id": self.session_id}, is_heartbeat=True)
        return response.status == 200


def instance_of(service: str, name: str) -> dict[str, object]:
    return {
        "serviceId": service,
        "instanceId": name,
        "regionId": "r",
        "zoneId": "z",
        "ip": "192.0.2.2",
        "port": 8080,
        "url": "http://192.0.2.2:8080/",
        "status": "up",
    }


async def request_once(side: ClientSide, address: str, member: str, request: bytes, timeout_s: float) -> bool:
    """Send a request on a new connection, and return whether it was served."""
    with closing(Connection(side, address, member)) as connection:
        try:
            return (await connection.request(request, timeout_s)).status == 200
        except OSError:
            return False


async def keep_requesting(side: ClientSide, address: str, member: str, request: bytes, pause_s: float) -> None:
    """Send a request again and again on one connection, until cancelled."""
    while True:
        with closing(Connection(side, address, member)) as connection:
            try:
                while not connection.is_closed:
                    await connection.request(request, 30.0)
                    await asyncio.sleep(pause_s)
            except OSError:
                await asyncio.sleep(0.1)


async def probe(side: ClientSide, member: str) -> None:
    """Request ``/livez`` on the clients' port, as a kubelet does."""
    while True:
        is_live = await request_once(side, "10.3.0.1", member, encode_request("GET", "/livez"), 3.0)
        if member not in side.broken:
            side.counts["probes" if is_live else "probe failures"] += 1
        await asyncio.sleep(5.0)
