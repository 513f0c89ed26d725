"""A cache of Consul's catalog, which reads only the services that have changed.

Consul has no documented request for all instances, and no feed of changes. A blocking query for each service would
exceed its limit of 200 connections for a client. So each refresh compares the indexes of a few small responses, and
then looks for the services behind a change.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import islice
from typing import TypeVar
from urllib.parse import quote

from msgspec import Raw

from artemis.api.programs.bridge.adapter import Copy, Key, SourceError
from artemis.api.programs.bridge.consul.copies import CHECK_ID, Copies
from artemis.api.programs.bridge.consul.originals import CheckJson, HealthJson, Original, original_of
from artemis.api.programs.bridge.http import BODY_BYTES_MAX, Http, Response
from artemis.model import canonical

SERVERS = "consul"
"""The service under which Consul lists its servers."""
SERVICES_MAX = 20_000
INSTANCES_MAX = 200_000
CATALOG_BYTES_MAX = 256 * 1024 * 1024
"""Limit on the total size of the responses from which the cached services were built."""
SERVICE_BYTES_MAX = 32 * 1024 * 1024
LIST_TIMEOUT_S = 30.0
CONCURRENT_READS = 3
PROBES_PER_REFRESH = 100
"""How many services one refresh probes. A probe fetches only a service's index, to see whether it has changed."""
SWEEP_INTERVAL_S = 300.0
"""How often all services are read unconditionally, to notice changed ACLs and removed passing checks."""

ONLY_THE_INDEX = {"node-meta": "artemis-bridge-matches:nothing"}
_NOT_A_SERVICE_PATH = (301, 307, 308, 400, 404)
"""Consul registers names such as ``a//b``, for which it has no URL."""

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Server:
    node_id: str
    joined_index: int
    """The Raft index at which the server joined. Consul 1.7 also changes it on loading a snapshot, as at a restart."""
    version: str = field(compare=False)


@dataclass(slots=True)
class CachedService:
    index: int = 0
    size_bytes: int = 0
    originals: list[Original] = field(default_factory=list)
    copies: dict[Key, Copy] = field(default_factory=dict)
    foreign: set[Key] = field(default_factory=set)
    problem: str | None = None
    """Why the service's instances cannot be read, or None."""
    is_filtered: bool = False
    """Whether Consul says that it has hidden instances."""

    @property
    def instance_count(self) -> int:
        return len(self.originals) + len(self.copies) + len(self.foreign)


def index_of(response: Response) -> int:
    """Return the ``X-Consul-Index`` header. Raises ``SourceError`` if it is missing, as in the 404 of a proxy."""
    text = response.headers.get("x-consul-index", "")
    if not (text.isascii() and text.isdigit() and len(text) <= 20):
        raise SourceError(f"{response.url}: the response has no X-Consul-Index; is this Consul's HTTP API?")
    return int(text)


def is_filtered(response: Response) -> bool:
    """Whether Consul says that it has omitted what the token may not read. See ``permissions`` for when it does not."""
    return "true" in response.headers.get_list("x-consul-results-filtered-by-acls")


async def read_servers(http: Http) -> set[Server]:
    """The servers of the cluster. Empty if the token may not read them."""
    rows = (await http.request("GET", f"/v1/health/service/{SERVERS}")).decode(list[HealthJson])
    return {Server(row.node.id, row.service.create_index, (row.service.meta or {}).get("version", "")) for row in rows}


class Catalog:
    """The cached services of Consul's catalog. Only ``invalidate`` may be called concurrently with other methods."""

    def __init__(self, http: Http, copies: Copies) -> None:
        self._http = http
        self._copies = copies
        self.services: dict[str, CachedService] = {}
        """The cached services, by their name in lower case."""
        self.servers: set[Server] = set()
        """The last result of ``read_servers``."""
        self.known_servers: set[Server] = set()
        """The servers when the token last could read them."""
        self.is_filtered = False
        """Whether Consul says that it has hidden services."""
        self.reset_count = 0
        """How often Consul has lost its data, or was restored from a snapshot."""
        self._names: dict[str, str] = {}
        self._indexes = (0, 0)
        self._unhealthy: set[tuple[str, str, str, str]] = set()
        self._check_digests: Counter[str] = Counter()
        self._to_read: set[str] = set()
        self._to_probe: dict[str, None] = {}
        self._swept_at = time.monotonic()
        self._instance_count = self._size_bytes = 0

    def invalidate(self, service_id: str) -> None:
        """Have the next refresh read a service."""
        self._to_read.add(service_id)

    def invalidate_all(self) -> None:
        """Have the next refresh read every service."""
        self._to_read.update(self._names)

    def note_reset(self) -> None:
        """Record that Consul may have lost data."""
        self.reset_count += 1
        self.invalidate_all()
        self._indexes = (0, 0)

    async def refresh(self) -> None:
        """Read the changed services. After a ``SourceError``, the next call continues with those still unread."""
        await self._find_changes()
        probed = list(islice(self._to_probe, PROBES_PER_REFRESH))
        await for_each(probed, self._probe)
        await for_each(list(self._to_read), self._read)

    async def _find_changes(self) -> None:
        # A consistent read, because a Consul leader that has just started serves default reads before it has applied
        # its log.
        listed = await self._get("/v1/catalog/services", {"consistent": ""})
        names = listed.decode(dict[str, Raw])
        if len(names) > SERVICES_MAX:
            raise SourceError(f"{listed.url}: the catalog has more than {SERVICES_MAX} services")
        indexes = index_of(listed), index_of(await self._get("/v1/catalog/nodes", ONLY_THE_INDEX))
        had_servers = bool(self.servers)
        self.servers = await read_servers(self._http)
        self.is_filtered = is_filtered(listed)
        self._set_names(names)
        # Detect a rebuilt cluster by its different servers too, because its index may already exceed the old index.
        has_other_servers = bool(self.known_servers) and self.known_servers.isdisjoint(self.servers)
        if indexes[0] < self._indexes[0] or (has_other_servers and (had_servers or self.servers)):
            self.note_reset()
        self.known_servers = self.servers or self.known_servers
        await self._find_changes_of_health()
        is_sweep_due = time.monotonic() - self._swept_at > SWEEP_INTERVAL_S
        if is_sweep_due:
            self._swept_at = time.monotonic()
        for name, cached in self.services.items():
            if is_sweep_due or cached.is_filtered:
                # Force a mismatch at the next probe. Probes are rate-limited, so this spreads the reads out.
                cached.index = 0
                self._to_probe[name] = None
        if indexes != self._indexes:
            if len(self._names) > PROBES_PER_REFRESH:
                await self._find_changes_of_checks()
            # Probe services that have only copies last. A service that is already queued keeps its position, so none
            # starves.
            known = sorted(self.services, key=lambda name: not self.services[name].originals)
            self._to_probe.update(dict.fromkeys(known))
            self._indexes = indexes

    def _set_names(self, names: Mapping[str, object]) -> None:
        self._names = {canonical(name): name for name in names}
        self._names.pop(SERVERS, None)
        for name in self.services.keys() - self._names.keys():
            self._store(name, None)
        self._to_read.update(self._names.keys() - self.services.keys())

    async def _find_changes_of_health(self) -> None:
        """Invalidate the services with a check whose status has changed.

        Such a check enters or leaves the list of critical or warning checks. Both are short in a healthy datacenter.
        """
        unhealthy = set()
        for status in ("critical", "warning"):
            checks = (await self._get(f"/v1/health/state/{status}")).decode(list[CheckJson])
            unhealthy |= {(check.node, check.id, canonical(check.service_name), status) for check in checks}
        changed, self._unhealthy = unhealthy ^ self._unhealthy, unhealthy
        self._to_read.update(service for _, _, service, _ in changed if service)
        if nodes := {node for node, _, service, _ in changed if not service}:
            for name, cached in self.services.items():
                if any(original.node_name in nodes for original in cached.originals):
                    self._to_read.add(name)

    async def _find_changes_of_checks(self) -> None:
        """Invalidate the services whose set of checks has changed.

        Checks appear and vanish with their instance, so this finds such changes sooner than probing every service.
        """
        response = await self._get("/v1/health/state/any", {"filter": f'CheckID != "{CHECK_ID}"'})
        digests: Counter[str] = Counter()
        for check in response.decode(list[CheckJson]):
            digests[canonical(check.service_name)] += hash((check.node, check.id))
        self._to_read.update(name for name in self._names if digests[name] != self._check_digests[name])
        self._check_digests = digests

    async def _probe(self, name: str) -> None:
        cached = self.services.get(name)
        if cached is not None and cached.problem is None and name not in self._to_read:
            response = await self._get(self._path_of(name), ONLY_THE_INDEX)
            if index_of(response) != cached.index:
                self._to_read.add(name)
        del self._to_probe[name]

    async def _read(self, name: str) -> None:
        # Clear the flag before the request, so that a concurrent write can invalidate the service again.
        self._to_read.discard(name)
        if name not in self._names:
            return
        try:
            self._store(name, await self._load(name))
        except BaseException:
            self._to_read.add(name)
            raise

    async def _load(self, name: str) -> CachedService:
        response = await self._http.request(
            "GET",
            self._path_of(name),
            accept=_NOT_A_SERVICE_PATH,
            bytes_max=SERVICE_BYTES_MAX,
            timeout_s=LIST_TIMEOUT_S,
        )
        if response.status in _NOT_A_SERVICE_PATH:
            # If the service was read successfully before, its name cannot be the cause of the error.
            if name in self.services and self.services[name].problem is None:
                raise SourceError(f"{response.url}: {response.summary}")
            return CachedService(problem=f"Consul does not list a service with this name: HTTP {response.status}")
        service = CachedService(index_of(response), len(response.body), is_filtered=is_filtered(response))
        for row in response.decode(list[HealthJson]):
            if canonical(row.service.service) != name:
                continue
            if (recognized := self._copies.recognize(row)) is None:
                service.originals.append(original_of(row))
            elif (copy := recognized[1]) is None:
                service.foreign.add(recognized[0])
            else:
                service.copies[recognized[0]] = copy
        return service

    def _store(self, name: str, service: CachedService | None) -> None:
        former, new = self.services.get(name) or CachedService(), service or CachedService()
        count = self._instance_count + new.instance_count - former.instance_count
        size = self._size_bytes + new.size_bytes - former.size_bytes
        if count > INSTANCES_MAX or size > CATALOG_BYTES_MAX:
            raise SourceError(f"the catalog exceeds {INSTANCES_MAX} instances or {CATALOG_BYTES_MAX} bytes")
        self._instance_count, self._size_bytes = count, size
        if service is None:
            del self.services[name]
        else:
            self.services[name] = service

    def _path_of(self, name: str) -> str:
        return f"/v1/health/service/{escape_path(self._names[name])}"

    async def _get(self, path: str, params: Mapping[str, str] | None = None) -> Response:
        return await self._http.request("GET", path, params=params, bytes_max=BODY_BYTES_MAX, timeout_s=LIST_TIMEOUT_S)


def escape_path(text: str) -> str:
    """URL-encode a path, including its dots, because httpx would resolve the segments ``.`` and ``..``."""
    return quote(text, safe="/").replace(".", "%2E")


async def for_each(names: Iterable[T], work: Callable[[T], Awaitable[None]]) -> None:
    """Work on a few names at a time, until all are done or one fails."""
    pending = iter(names)

    async def worker() -> None:
        for name in pending:
            await work(name)

    try:
        async with asyncio.TaskGroup() as group:
            for _ in range(CONCURRENT_READS):
                group.create_task(worker())
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
