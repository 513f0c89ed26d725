"""The parameters that Consul's reads share: datacenter, consistency and blocking.

``?index=N`` waits until the result has changed since that index. An error is never an empty result, so that clients
keep what they had. ``?dc=`` names this cluster's region, or an imported one, which is read from the local copy.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from http import HTTPStatus
from typing import NamedTuple

from starlette.exceptions import HTTPException

from artemis.api.http.auth import verify
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse
from artemis.api.http.streaming import Piece
from artemis.api.protocols.common.list_cache import EncodedList, ListCache, ListKey
from artemis.api.protocols.common.long_poll import next_changes
from artemis.api.protocols.common.responses import import_headers
from artemis.api.protocols.common.selection import wait_for_read
from artemis.api.protocols.common.targets import REGION
from artemis.api.protocols.consul.decoding import NO_CONNECT, NO_NAMESPACES
from artemis.api.protocols.consul.digests import INSTANCES_MAX, Digest, ResponseDigests
from artemis.api.protocols.consul.fields import nanoseconds_of
from artemis.api.service.context import Deadline
from artemis.api.service.discovery.consistency import ReadOptions, ReadResult
from artemis.api.service.discovery.feed import NodeTopic
from artemis.api.service.errors import PermissionDenied
from artemis.api.service.text import shown, whole_number
from artemis.changes import IMPORTED, LOCAL
from artemis.model import canonical

WAIT_MS = 300_000
STALE = ReadOptions("stale", 0, None, Deadline(1))
INDEX_FORMAT = 7
"""From this log format on, an index is a revision plus 1."""

Body = Callable[[str | None, str | None], AsyncIterator[Piece]]
"""(``BlockingRead.region``, ``BlockingRead.service_id``) -> the response in the applied state."""


class BlockingRead(NamedTuple):
    """The state that a blocking query has waited for."""

    read: ReadResult
    consul_index: int
    """The value of ``X-Consul-Index``."""
    region: str | None = None
    """The imported region that ``dc`` names."""
    service_id: str | None = None
    """The id in the registry of the service that the request names: ``orders@eu`` for ``orders?dc=eu``."""

    def response(
        self, body: bytes | EncodedList, status_code: int = HTTPStatus.OK, *extra: tuple[bytes, bytes]
    ) -> ApiResponse:
        """A response with ``body``, Consul's headers and ``extra`` ones."""
        found = body if isinstance(body, EncodedList) else EncodedList(body, (), [], self.read.revision)
        level = {"linearizable": b"consistent", "stale": b"stale"}[self.read.level]
        headers = [
            (b"x-consul-index", b"%d" % self.consul_index),
            (b"x-consul-knownleader", b"true" if self.read.status.known_leader else b"false"),
            (b"x-consul-lastcontact", b"%d" % self.read.status.apply_lag_ms),
            (b"x-consul-effective-consistency", level),
            *import_headers(self.read.imports),
            *found.headers,
            *extra,
        ]
        read = self.read
        return ApiResponse(
            found.body,
            "success",
            read.status,
            read.revision,
            read.level,
            headers,
            status_code,
            rest=found.rest,
            stream=found.stream,
        )


def path_name(request: ApiRequest, what: str) -> str:
    """The name or id that ends the path. It may contain slashes. Raises ``HTTPException`` (400)."""
    name = request.path_values[-1]
    if request.scope["raw_path"].endswith(b"/"):
        name = name.removesuffix("/")
    if not name:
        raise bad_request(f"path: must end with {what}")
    return name


def known_index(query: Mapping[str, str]) -> int:
    """The index that a blocking query names, or 0. Raises ``HTTPException`` (400)."""
    known = whole_number(query.get("index") or "0")
    if known is None:
        raise bad_request(f"index: must be a whole number, not {shown(query['index'])}")
    return known


def reject_unsupported(request: ApiRequest) -> None:
    """Raise ``HTTPException`` (400) for parameters and headers that ask for another part of Consul."""
    query = dict(request.query)
    for name in ("X-Consul-Namespace", "X-Consul-Partition"):
        if request.raw_headers.get(name.lower().encode(), b"") not in (b"", b"default"):
            raise bad_request(f"{name}: {NO_NAMESPACES}")
    for name in ("ns", "partition", "peer", "sameness-group", "segment"):
        if query.get(name, "") not in ("", "default", "_all" if name == "segment" else ""):
            raise bad_request(f"{name}: {'network segments are not supported' if name == 'segment' else NO_NAMESPACES}")
    for name in ("connect", "ingress"):
        if query.get(name, "false") != "false":
            raise bad_request(f"{name}: {NO_CONNECT}")


class Queries:
    """Waits until the state may be read. The methods raise ``HTTPException``."""

    def __init__(self, deps: Dependencies, lists: ListCache) -> None:
        self._deps = deps
        self._lists = lists
        self._digests = ResponseDigests()
        self._catalog = deps.layer.catalog
        self._imports = deps.layer.imports
        self.datacenter = deps.settings.region_id or REGION

    def datacenters(self) -> list[str]:
        """This cluster's region, and then the imported ones by name."""
        return [self.datacenter, *sorted(self._imports.regions)]

    def region_of(self, name: str | None) -> str | None:
        """The imported region with this name, or None for this datacenter."""
        if canonical(name) in self._imports.regions:
            return canonical(name)
        self.require_datacenter(name)
        return None

    def require_writable(self, name: str | None) -> None:
        """Require that a write names this datacenter. Raises ``PermissionDenied`` for an imported one."""
        if (region := self.region_of(name)) is not None:
            raise PermissionDenied(f"the datacenter {region} is imported, and read-only; write to its own cluster")

    def require_datacenter(self, name: str | None) -> None:
        if canonical(name) not in ("", canonical(self.datacenter)):
            raise HTTPException(HTTPStatus.INTERNAL_SERVER_ERROR, "No path to datacenter")

    async def local(self, request: ApiRequest) -> BlockingRead:
        """A read that an agent would serve from its own state: it ignores the datacenter, and does not block."""
        reject_unsupported(request)
        read = await wait_for_read(self._deps, self.read_options(dict(request.query)).by(request.principal))
        verify(request.grant)  # the wait may have brought a new read limit
        return BlockingRead(read, self._consul_index(None, None))

    async def blocking(
        self,
        request: ApiRequest,
        service: str | None = None,
        *,
        listed: ListKey | None = None,
        body: Body | None = None,
        passing: bool | None = None,
    ) -> BlockingRead:
        """A read of the catalog. If the request names the current index, it waits for a change first.

        ``service``: wait only for changes of this service and of nodes.
        ``listed``: the cache key of the list that the caller will serve. ``body``: keep waiting through changes that
        leave this the same. ``passing``: for a list of instances, whether it omits those that get no traffic.
        """
        query = dict(request.query)
        wait_ms, known = self.wait_ms(query), known_index(query)
        read = (await self.local(request)).read
        region = self.region_of(query.get("dc"))
        if service is not None and region is not None:
            service = f"{service}@{region}"
        named = region or self._imports.region_named_by(service)
        if named is not None and "consistent" in query:
            message = f"consistent: is not possible for the datacenter {named}, which is read from a local copy"
            raise HTTPException(HTTPStatus.INTERNAL_SERVER_ERROR, message)
        if service is not None:
            request.grant.follow((service,))
            # Before the wait, which may last for minutes.
            self._deps.readers.record(request, "consul", (service,), watching=known > 0, passing=passing)
        index = self._consul_index(service, named)
        # An index from the future belongs to another cluster, and its client needs the current state.
        if index <= known <= self._index_of(self._catalog.revision):
            await self._wait_for_other_body(request, service, region, wait_ms, listed, body)
            read = await self.read_again(request)
            verify(request.grant)
            self.region_of(query.get("dc"))  # the import may have been removed during the wait
            index = self._consul_index(service, named)
        scope = request.grant.pin_scope() if service is None else None
        if named is not None:
            imports = self._imports.of_regions([named], self._deps.options.read(request).max_stale_ms)
        else:
            imports = (
                self._imports.of_list((), scope=scope) if service is None else self._imports.of_services([service])
            )
        return BlockingRead(read.with_imports(imports), index, region, service)

    async def _wait_for_other_body(
        self,
        request: ApiRequest,
        service: str | None,
        region: str | None,
        wait_ms: int,
        listed: ListKey | None,
        body: Body | None,
    ) -> None:
        """Wait until a service, or the whole catalog, has changed in a way that ``body`` shows."""
        named = region or self._imports.region_named_by(service)
        watched, nodes = None if service is None else [canonical(service)], _node_topic(service, named)
        clock = asyncio.get_running_loop().time
        deadline = clock() + wait_ms / 1000

        def index() -> int:
            return self._consul_index(service, named)

        async def digest() -> Digest:
            if body is None or self._size_of(service, region) > INSTANCES_MAX:
                return Digest(None)
            return await self._digests.of(request, index, lambda: body(region, service))

        seen, before = index(), await digest()
        while True:
            if index() == seen:  # else the state has changed while a digest was computed
                left_ms = max(0, round((deadline - clock()) * 1000))
                has_changes = await self.wait_for_change(request, watched, left_ms, region, nodes)
                if not has_changes and index() == seen:
                    break
            seen = index()
            is_comparable = before.value is not None and before.is_exact and clock() < deadline
            if not is_comparable or (await digest()).value != before.value:
                break
        if listed is not None:
            await self._lists.wait_until_expired(listed)

    def _size_of(self, service: str | None, region: str | None) -> int:
        """The number of instances that a response is made from, or more."""
        if service is None:
            return self._catalog.instance_count([region] if region else ())
        return len(self._catalog.whole_service(service) or ())

    def wait_ms(self, query: Mapping[str, str]) -> int:
        asked_ns = nanoseconds_of("wait", query.get("wait") or "0")
        return min(asked_ns // 1_000_000 if asked_ns > 0 else WAIT_MS, self._deps.settings.watch_wait_ms_max)

    async def wait_for_change(
        self,
        request: ApiRequest,
        services: Sequence[str] | None,
        wait_ms: int,
        region: str | None = None,
        nodes: NodeTopic | None = None,
    ) -> bool:
        """Wait for a change of these services, or of any that is local or imported from ``region``. False if none came.

        Changes that lookups hide count too. ``nodes``: the changes of nodes that also end the wait.
        """
        regions = () if region is None else (region,)
        client = self._deps.resources.client_of(request.scope)
        with self._deps.layer.feed.subscribe(
            None, services, client, hidden=True, regions=regions, actor=request.grant.actor
        ) as subscription:
            if nodes is not None:
                subscription.interrupt_on_nodes(nodes)
            return bool(getattr(await next_changes(subscription, request, wait_ms), "changes", True))

    async def read_again(self, request: ApiRequest) -> ReadResult:
        """Read after a wait. That needs no second barrier: the state was current, and has only advanced since."""
        return await wait_for_read(self._deps, STALE.by(request.principal))

    def read_options(self, query: Mapping[str, str]) -> ReadOptions:
        """Translate Consul's consistency modes. The default serves ``cached`` and ``max_stale`` as well."""
        for name in ("stale", "cached"):
            if name in query and "consistent" in query:
                raise bad_request(f"{name}: cannot be combined with consistent")
        bounded = nanoseconds_of("max_stale", query.get("max_stale") or "0") > 0
        if "stale" in query and not bounded:
            return STALE
        may_fall_back = "consistent" not in query and not bounded
        return ReadOptions("linearizable", 0, None, self._deps.options.default_deadline, may_fall_back=may_fall_back)

    def _consul_index(self, service: str | None, region: str | None) -> int:
        """The index of a service, or of all local or imported ones."""
        catalog = self._catalog
        found = None if service is None else catalog.whole_service(service)
        revision = catalog.newest_revision(LOCAL if region is None else IMPORTED) if found is None else found.revision
        topic = _node_topic(service, region)
        return self._index_of(max(revision, 0 if topic is None else self._deps.layer.consul.nodes.revision(topic)))

    def _index_of(self, revision: int) -> int:
        """The index of a revision. Clients treat 0 as no index, yet the first change must raise it.

        Members of version 0.3.0 report the revision itself, so the others do too until all are upgraded.
        """
        return revision + 1 if self._catalog.log_format >= INDEX_FORMAT else max(revision, 1)


def _node_topic(service: str | None, region: str | None) -> NodeTopic | None:
    """The changes of nodes on which a read depends, besides those that it sees as changes of services."""
    if region is not None:
        return None
    return "any" if service is None else "shared"
