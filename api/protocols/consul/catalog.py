"""Consul's catalog and health API, with blocking queries.

``?index=N`` waits until the result has changed since that index. An error is never an empty result, so that clients
keep what they had.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Hashable, Mapping
from functools import partial
from http import HTTPStatus
from importlib.metadata import version
from typing import NamedTuple
from uuid import NAMESPACE_DNS, uuid5

import orjson
from starlette.exceptions import HTTPException

from artemis.api.config.addresses import Url
from artemis.api.http.auth import authorize
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse
from artemis.api.protocols.artemis.watch.poll import next_changes
from artemis.api.protocols.common.list_cache import EncodedList, LineBatch, join_list, no_frame
from artemis.api.protocols.common.selection import Selection, wait_for_read
from artemis.api.protocols.common.targets import JSON_LINE, PULLED_OUT, REGION, UP, DiscoveryTarget, SkipReason, tags_of
from artemis.api.protocols.common.views import View, Views
from artemis.api.service.consistency import ReadOptions, ReadResult
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, Slicer
from artemis.api.service.text import shown
from artemis.model import Instance, canonical, is_available

WAIT = "5m"

DURATION_CHARACTERS_MAX = 64
_DURATION = re.compile(r"(?:(\d+)h)?(?:(\d+)m)?(?:(\d+(?:\.\d+)?)s)?(?:(\d+)ms)?")
"""A Go duration such as ``1m30s``."""


def _node(target: DiscoveryTarget, region: str) -> dict[str, object]:
    name = target.instance.machine_name or target.host
    return {
        "ID": str(uuid5(NAMESPACE_DNS, name)),
        "Node": name,
        "Address": target.host,
        "Datacenter": region,
        "TaggedAddresses": {},
        "Meta": {},
    }


def _checks(target: DiscoveryTarget) -> list[dict[str, object]]:
    """The lease as a TTL check, and a maintenance check if the instance is pulled out."""
    instance = target.instance
    lease = {
        "Node": instance.machine_name or target.host,
        "CheckID": f"service:{instance.instance_id}",
        "Name": "Lease",
        "Status": "passing" if is_available(instance) else "critical",
        "Notes": "",
        "Output": f"status: {instance.status or UP}",
        "ServiceID": instance.instance_id,
        "ServiceName": instance.service_id,
        "ServiceTags": target.tags,
        "Type": "ttl",
        "Definition": {},
        **_indexes(target),
    }
    if not target.pulled_out:
        return [lease]
    maintenance = {"CheckID": f"_service_maintenance:{instance.instance_id}", "Name": "Service Maintenance Mode"}
    return [
        lease,
        {**lease, **maintenance, "Status": "critical", "Output": f"status: {PULLED_OUT}", "Type": "maintenance"},
    ]


def _indexes(target: DiscoveryTarget) -> dict[str, object]:
    return {"CreateIndex": target.record.revision, "ModifyIndex": target.record.revision}


def _health_line(target: DiscoveryTarget, region: str) -> bytes:
    instance = target.instance
    service = {
        "ID": instance.instance_id,
        "Service": instance.service_id,
        "Tags": target.tags,
        "Address": target.host,
        "Port": target.port,
        "Meta": target.metadata,
        "Weights": {"Passing": target.weight, "Warning": 1},
        "EnableTagOverride": False,
        **_indexes(target),
    }
    found = {"Node": _node(target, region), "Service": service, "Checks": _checks(target)}
    return JSON_LINE % orjson.dumps(found)


def _catalog_line(target: DiscoveryTarget, region: str) -> bytes:
    instance = target.instance
    found = {
        **_node(target, region),
        "ServiceID": instance.instance_id,
        "ServiceName": instance.service_id,
        "ServiceAddress": target.host,
        "ServicePort": target.port,
        "ServiceTags": target.tags,
        "ServiceMeta": target.metadata,
        "ServiceWeights": {"Passing": target.weight, "Warning": 1},
        **_indexes(target),
    }
    return JSON_LINE % orjson.dumps(found)


def _check_lines(target: DiscoveryTarget) -> bytes:
    return b"".join([JSON_LINE % orjson.dumps(check) for check in _checks(target)])


STALE = ReadOptions("stale", 0, None, 1)
ALL = Selection(None, None, None)
STATES = ("any", "passing", "warning", "critical")


class BlockingRead(NamedTuple):
    """The state that a blocking query has waited for."""

    read: ReadResult
    consul_index: int
    """The value of ``X-Consul-Index``."""

    def response(self, body: bytes | EncodedList, status_code: int = HTTPStatus.OK) -> ApiResponse:
        """A response with ``body`` and Consul's headers."""
        found = body if isinstance(body, EncodedList) else EncodedList(body, (), [], self.read.revision)
        level = {"linearizable": b"consistent", "stale": b"stale"}[self.read.level]
        headers = [
            (b"x-consul-index", b"%d" % self.consul_index),
            (b"x-consul-knownleader", b"true" if self.read.status.known_leader else b"false"),
            (b"x-consul-lastcontact", b"%d" % self.read.status.apply_lag_ms),
            (b"x-consul-effective-consistency", level),
        ]
        headers += found.headers
        return ApiResponse(
            found.body,
            "success",
            self.read.status,
            self.read.revision,
            self.read.level,
            headers,
            status_code,
            rest=found.rest,
        )


class CatalogRoutes:
    """The read handlers of ``/v1/…``. They raise ``HTTPException``."""

    def __init__(self, deps: Dependencies, views: Views) -> None:
        self._deps = deps
        self._node = deps.node
        self._views = views
        self._region = region = deps.settings.region_id or REGION
        view = partial(View, "consul", skip_if=frozenset[SkipReason]())  # Consul allows instances without a port
        self._health = view(partial(_health_line, region=region))
        self._catalog = view(partial(_catalog_line, region=region))
        self._checks = view(_check_lines)
        self._nodes = view(lambda target: JSON_LINE % orjson.dumps(_node(target, region)))
        self._tags = view(lambda target: orjson.dumps(target.tags) + b"\n")

    async def health_service(self, request: ApiRequest) -> ApiResponse:
        """The instances of a service with their node and checks."""
        only_passing = dict(request.query).get("passing", "false") not in ("false", "0")
        return await self._of_service(request, self._health, True if only_passing else None)

    async def catalog_service(self, request: ApiRequest) -> ApiResponse:
        """The instances of a service, without checks."""
        return await self._of_service(request, self._catalog)

    async def health_checks(self, request: ApiRequest) -> ApiResponse:
        """The checks of a service."""
        return await self._of_service(request, self._checks)

    async def _of_service(self, request: ApiRequest, view: View, healthy: bool | None = None) -> ApiResponse:
        (name,) = request.path_values
        tags = {canonical(value) for key, value in request.query if key == "tag"}

        def wanted(instance: Instance) -> bool:
            return tags <= set(map(canonical, tags_of(instance)))

        result = await self._blocking_read(request, name)
        return result.response(
            await self._views.find(request, view, Selection((name,), wanted if tags else None, healthy))
        )

    async def health_state(self, request: ApiRequest) -> ApiResponse:
        """The checks of all services in one state."""
        (name,) = request.path_values
        if name not in STATES:
            raise bad_request(f"state: must be one of {', '.join(STATES)}, not {shown(name)}")
        if name == "warning":  # no instance is in this state
            return (await self._blocking_read(request)).response(b"[]")
        healthy = None if name == "any" else name == "passing"
        result = await self._blocking_read(request, listed=(self._checks, healthy))
        return result.response(await self._views.find(request, self._checks, Selection(None, None, healthy)))

    async def catalog_nodes(self, request: ApiRequest) -> ApiResponse:
        """The machines that have instances."""

        async def nodes() -> AsyncIterator[LineBatch]:
            found: dict[bytes, None] = {}
            async for batch in self._views.lines(self._nodes, ALL):
                for _, lines in batch:
                    found.update(dict.fromkeys(lines.splitlines(keepends=True)))
            yield [("", b"".join(found))]

        result = await self._blocking_read(request, listed="nodes")
        return result.response(
            await self._views.lists.find(request, "nodes", lambda: join_list(b"[", nodes(), no_frame, b"]"))
        )

    async def catalog_services(self, request: ApiRequest) -> ApiResponse:
        """All services with their tags."""

        async def services() -> AsyncIterator[LineBatch]:
            current, tags, slicer = None, set[str](), Slicer(MEDIUM_BATCH_SIZE)
            async for batch in self._views.lines(self._tags, ALL):
                for name, lines in batch:
                    if name != current:
                        if current is not None:
                            yield [(current, JSON_LINE % orjson.dumps(sorted(tags)))]
                        current, tags = name, set()
                    distinct = set(lines.splitlines())
                    tags.update(*map(orjson.loads, distinct))
                    await slicer.spend(len(distinct))
            if current is not None:
                yield [(current, JSON_LINE % orjson.dumps(sorted(tags)))]

        result = await self._blocking_read(request, listed="services")
        return result.response(
            await self._views.lists.find(request, "services", lambda: join_list(b"{", services(), _named, b"}"))
        )

    async def datacenters(self, request: ApiRequest) -> ApiResponse:
        """The region of this node."""
        return (await self._blocking_read(request)).response(orjson.dumps([self._region]))

    async def agent(self, request: ApiRequest) -> ApiResponse:
        """Describe this node. Many clients call this first."""
        result = await self._blocking_read(request)
        config = {
            "Datacenter": self._region,
            "NodeName": result.read.status.node_id,
            "Version": version("artemis-registry"),
        }
        return result.response(orjson.dumps({"Config": config}))

    async def leader(self, request: ApiRequest) -> ApiResponse:
        """The address of the leader; empty if none is known."""
        result = await self._blocking_read(request)
        member = self._node.registry.members.get(result.read.status.leader_id or "")
        return result.response(orjson.dumps((member and Url(member.url).address) or ""))

    async def peers(self, request: ApiRequest) -> ApiResponse:
        """The addresses of all members."""
        result = await self._blocking_read(request)
        members = self._node.registry.members.values()
        return result.response(orjson.dumps([Url(member.url).address for member in members]))

    async def key(self, request: ApiRequest) -> ApiResponse:
        """There is no key-value store. A 404 with an index satisfies programs that watch a key."""
        return (await self._blocking_read(request, changes=False)).response(b"", HTTPStatus.NOT_FOUND)

    async def _blocking_read(
        self, request: ApiRequest, service: str | None = None, *, changes: bool = True, listed: Hashable = None
    ) -> BlockingRead:
        """Wait until the state may be read and, if the request names the current index, for a change.

        ``service``: wait only for changes of this service. ``changes``: False if the result never changes. ``listed``:
        the cache key of the list that the caller will serve.
        """
        query = dict(request.query)
        if "filter" in query:
            raise bad_request("filter: is not supported; use tag, or choose in the client")
        if canonical(query.get("dc")) not in ("", canonical(self._region)):
            raise HTTPException(HTTPStatus.INTERNAL_SERVER_ERROR, "No path to datacenter")
        wait_s = min(seconds_of("wait", query.get("wait") or WAIT), self._deps.settings.watch_wait_ms_max / 1000)
        read = await wait_for_read(self._deps, self._read_options(query))
        index = self._index(service) if changes else 1
        if query.get("index") == str(index) and wait_s:
            watched = None if changes and service is None else [canonical(service)] if changes else []
            await self._changed(request, watched, int(wait_s * 1000))
            await self._views.lists.wait_until_expired(listed)
            authorize(self._deps.layer.authorizer, request.scope, "read")  # the token may have expired during the wait
            # No second barrier: the state was current before the wait, and has only advanced since.
            read = await wait_for_read(self._deps, STALE)
            index = self._index(service) if changes else 1
        return BlockingRead(read, index)

    def _read_options(self, query: Mapping[str, str]) -> ReadOptions:
        """Translate Consul's consistency modes: ``stale``, the default, and ``consistent``."""
        if "stale" in query:
            return STALE
        timeout_ms = self._deps.settings.request_timeout_ms
        return ReadOptions("linearizable", 0, None, timeout_ms, may_fall_back="consistent" not in query)

    async def _changed(self, request: ApiRequest, services: list[str] | None, wait_ms: int) -> None:
        client = self._deps.resources.client_of(request.scope)
        with self._deps.layer.feed.subscribe(None, services, client) as subscription:
            await next_changes(subscription, request, wait_ms)

    def _index(self, service: str | None) -> int:
        """The revision of a service or of the cluster. Never 0, which clients treat as no index."""
        found = None if service is None else self._node.registry.service(service)
        return max(self._node.registry.revision if found is None else found.revision, 1)


def _named(service: str) -> tuple[bytes, bytes]:
    return orjson.dumps(service) + b":", b""


def seconds_of(name: str, text: str) -> float:
    """Parse a Go duration such as ``1m30s``. Raises ``HTTPException`` (400) for the field ``name``."""
    found = _DURATION.fullmatch(text) if len(text) <= DURATION_CHARACTERS_MAX else None
    if found is None or not text:
        raise bad_request(f"{name}: must be a duration such as 90s or 1m30s, not {shown(text)}")
    hours, minutes, seconds, millis = (float(part or 0) for part in found.groups())
    return hours * 3600 + minutes * 60 + seconds + millis / 1000
