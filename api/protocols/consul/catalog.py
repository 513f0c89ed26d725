"""The reads of Consul's catalog, health and status APIs."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Hashable, Iterable
from functools import partial
from sys import getsizeof
from typing import Any

import orjson
from msgspec.structs import replace

from artemis.access.scopes import ServiceScope
from artemis.api.config.addresses import Url
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.requests import ApiRequest
from artemis.api.http.response_cache import Content, SharedList
from artemis.api.http.responses import ApiResponse, ReadBasis
from artemis.api.http.streaming import Piece
from artemis.api.protocols.common.selection import read_rule
from artemis.api.protocols.consul import selectors
from artemis.api.protocols.consul.encoding import Entry, Json
from artemis.api.protocols.consul.fields import boolean_of
from artemis.api.protocols.consul.filtering import Filters, Predicate, RowFilter
from artemis.api.protocols.consul.queries import BlockingRead, Describe, Queries, body_key, known_index, path_name
from artemis.api.protocols.consul.rows import (
    Lines,
    Rows,
    RowSource,
    Shape,
    decoded,
    encoded,
    joined,
    pieces_of,
    selected,
)
from artemis.api.protocols.consul.service_names import ServiceNameLists, line_of
from artemis.api.service.consul.catalog import node_name_of
from artemis.api.service.consul.nodes import MEMBERS_SERVICE
from artemis.api.service.discovery.routing import rule_for
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, Slicer
from artemis.api.service.work import hold
from artemis.catalog.alarms import covers
from artemis.model import canonical

NodeBody = Callable[[Json | None, list[Json], AsyncIterator[Entry]], AsyncIterator[Piece]]
"""(a node if it exists, its own checks, its instances) -> the body of a response."""

_SELECTING_PARAMETERS = ("filter", "node-meta", "rule")


def _health(entry: Entry) -> Iterable[Json]:
    return [entry.health()]


def _passing(entry: Entry) -> Iterable[Json]:
    return [entry.health()] if entry.is_passing else []


def _catalog(entry: Entry) -> Iterable[Json]:
    return [entry.catalog()]


def _checks(entry: Entry) -> Iterable[Json]:
    return entry.service_checks


def _without_checks(entry: Entry) -> Iterable[Json]:
    """An instance that no list of checks shows. Without its indexes, which a repeated registration changes."""
    if entry.service_checks:
        return []
    return [entry.catalog() | {"CreateIndex": 0, "ModifyIndex": 0}]


def _name_and_tags(entry: Entry) -> Iterable[Json]:
    return [{"ServiceName": entry.service["Service"], "ServiceTags": entry.service["Tags"]}]


class CatalogRoutes:
    """Handlers of the reads of the catalog. They raise ``HTTPException``."""

    def __init__(self, deps: Dependencies, queries: Queries, rows: RowSource, filters: Filters) -> None:
        self._deps = deps
        self._catalog = deps.layer.catalog
        self._nodes = deps.layer.consul.nodes
        self._pull_outs = deps.layer.consul.pull_outs
        self._queries = queries
        self._rows = rows
        self._filters = filters
        self._names = ServiceNameLists(deps, rows)

    def _rows_for(self, region: str | None, request: ApiRequest, scope: ServiceScope | None) -> Rows:
        return self._rows.current(region).with_rule(read_rule(request.query)).within(scope)

    # One service

    async def health_service(self, request: ApiRequest) -> ApiResponse:
        """The instances of a service with their node and checks."""
        only_passing = boolean_of("passing", request.parameters.get("passing", "false") or "true")
        wanted = await self._filters.of(request, selectors.HEALTH, *request.parsed(_health_conditions))
        return await self._read_service(request, _passing if only_passing else _health, wanted, passing=only_passing)

    async def catalog_service(self, request: ApiRequest) -> ApiResponse:
        """The instances of a service, without checks."""
        wanted = await self._filters.of(request, selectors.CATALOG, *request.parsed(_catalog_conditions))
        return await self._read_service(request, _catalog, wanted, passing=False)

    async def health_checks(self, request: ApiRequest) -> ApiResponse:
        """The checks of a service."""
        wanted = await self._filters.of(request, selectors.CHECK)
        return await self._read_service(request, _checks, wanted, passing=None)

    async def _read_service(
        self, request: ApiRequest, shape: Shape, wanted: RowFilter, *, passing: bool | None
    ) -> ApiResponse:
        """Wait until the service in the path may be read, and respond with its rows, from the cache if possible."""
        describe = partial(self._service_content, request, shape, wanted)
        read = await self._queries.blocking(request, request.parsed(_service_name), describe=describe, passing=passing)
        content = describe(read.region, read.service_id)
        basis = self._service_basis(request, read, passing=passing)
        response = read.response(await self._deps.responses.get(content, gzip=request.summary.accepts_gzip))
        response.basis = basis
        return response

    def _service_basis(self, request: ApiRequest, read: BlockingRead, *, passing: bool | None) -> ReadBasis | None:
        service_id = read.service_id or ""
        if canonical(service_id) == MEMBERS_SERVICE:
            return None  # it shows the health of the members, which is not part of the applied state

        def version() -> Hashable:
            return self._service_version(None, service_id), self._queries.service_headers_version(service_id)

        record = partial(self._deps.readers.record, request, "consul", (service_id,), False, passing)
        return self._queries.basis(request, read, version, record)

    def _service_content(
        self, request: ApiRequest, shape: Shape, wanted: RowFilter, region: str | None, service_id: str | None
    ) -> Content:
        """Describe the body of a read of one service to the response cache."""
        # The cache key omits the token's read scope, which either allows the whole service or fails the request.
        key = request.parsed(body_key), region
        version = partial(self._service_version, region, service_id or "")
        build = partial(self._service_body, request, shape, wanted, region, service_id)
        return Content(key, version, build)

    def _service_body(
        self, request: ApiRequest, shape: Shape, wanted: RowFilter, region: str | None, service_id: str | None
    ) -> AsyncIterator[Piece]:
        rows = self._rows_for(region, request, None)
        if shape is _checks:  # a check does not contain its node's metadata, so ``wanted`` cannot apply ``node-meta``
            return joined(_service_checks(request, rows, service_id, wanted))
        tags = [value for name, value in request.query if name == "tag"]
        rows = rows.with_rule(rule_for(tags, read_rule(request.query)))
        return joined(selected(rows.of_instances(shape, service_id), wanted))

    def _service_version(self, region: str | None, service_id: str) -> Hashable:
        # A change of a node raises the revisions of its services. The service ``consul``, which lists the cluster's
        # members, is synthesized and has no revision, so its version includes the revision of the nodes.
        is_members = canonical(service_id) == MEMBERS_SERVICE
        nodes = self._nodes.revision("any") if is_members else 0
        pull_outs = self._pull_outs.version_for(self._catalog.whole_service(service_id))
        members = self._rows.version(region, with_health=is_members)
        return self._catalog.service_version(service_id), pull_outs, members, nodes

    # The whole catalog

    async def health_state(self, request: ApiRequest) -> ApiResponse:
        """The checks of all nodes and services that have one status."""
        state, wanted = path_name(request, "a check status, or any"), await self._filters.of(request, selectors.CHECK)
        node_meta = _has_node_meta(request, lambda node: node["Meta"]) or bool
        if state != "any":
            wanted = wanted._replace(conditions=[lambda check: check["Status"] == state, *wanted.conditions])

        async def checks(rows: Rows) -> AsyncIterator[Lines]:
            of_nodes = (check async for node, own in rows.of_nodes() if node_meta(node) for check in own)
            async for lines in encoded(of_nodes, wanted):
                yield lines
            async for lines in _service_checks(request, rows, None, wanted):
                yield lines

        self._deps.readers.record(request, "consul", None, watching=known_index(request.parameters) > 0)
        name = ("checks", state) if state in ("any", "passing", "warning", "critical") else None
        # Gateways such as APISIX read their upstreams again when this query returns, so it must also return for the
        # instances that have no check.
        unchecked = partial(self._unchecked_content, request) if state == "any" else None
        return await self._list(request, name, lambda rows: joined(checks(rows)), unchecked)

    def _unchecked_content(self, request: ApiRequest, region: str | None, _service_id: str | None) -> Content:
        """Describe the list of the instances without a check, on the nodes that ``node-meta`` selects."""
        on_node = _has_node_meta(request, lambda row: row["NodeMeta"])
        wanted = RowFilter([] if on_node is None else [on_node])

        def make(rows: Rows) -> AsyncIterator[Piece]:
            return joined(selected(rows.of_instances(_without_checks, members=False), wanted))

        is_shared = request.parameters.keys().isdisjoint(_SELECTING_PARAMETERS)
        content = self._of_catalog(request, region, make, "unchecked" if is_shared else None)
        return replace(content, key=("unchecked", content.key))

    async def catalog_nodes(self, request: ApiRequest) -> ApiResponse:
        """The members, the registered nodes, and the machines that have instances."""
        wanted = await self._filters.of(request, selectors.NODE, _has_node_meta(request, lambda node: node["Meta"]))

        def nodes(rows: Rows) -> AsyncIterator[Lines]:
            return encoded((node async for node, _ in rows.of_nodes()), wanted)

        return await self._list(request, "nodes", lambda rows: joined(nodes(rows)))

    async def catalog_services(self, request: ApiRequest) -> ApiResponse:
        """All services with the tags of their instances."""
        if not request.parameters.keys().isdisjoint(_SELECTING_PARAMETERS):
            return await self._selected_services(request)
        describe = partial(self._names_content, request)
        read = await self._queries.blocking_names(request, self._names, describe)
        revision = await self._names.of(read.region).refresh(read.min_revision)
        self._queries.region_of(read.region)  # the import may have been removed meanwhile
        body = await self._deps.responses.get(describe(read.region, None), gzip=request.summary.accepts_gzip)
        return self._queries.showing(read, revision).response(body)

    def _names_content(self, request: ApiRequest, region: str | None, _service_id: str | None) -> Content:
        """Describe the unfiltered list of services as of the last update of its lines."""
        names, scope = self._names.of(region), request.grant.read_scope
        return Content(
            ("consul", "services", region, scope),
            lambda: names.version,
            lambda: joined(names.lines(scope), b"{", b"}"),
            SharedList((region,) if region else (), has_local=not region, scope=scope),
        )

    async def _selected_services(self, request: ApiRequest) -> ApiResponse:
        """The list of services for a request with its own conditions or route rule."""
        node_meta = _has_node_meta(request, lambda row: row["NodeMeta"])
        wanted = await self._filters.of(request, selectors.CATALOG, node_meta)

        async def services(rows: Rows) -> AsyncIterator[Lines]:
            found: dict[str, tuple[str, set[str]]] = {}
            slicer = Slicer(MEDIUM_BATCH_SIZE)
            async for lines in selected(rows.of_instances(_name_and_tags if wanted.accepts_all else _catalog), wanted):
                for row in map(decoded, dict.fromkeys(lines)):
                    name = row["ServiceName"]
                    tags = found.setdefault(canonical(name), (name, set()))[1]
                    new_tags = set(row["ServiceTags"]) - tags
                    tags |= new_tags
                    hold(sum(map(getsizeof, new_tags)))
                    await slicer.spend(1 + len(row["ServiceTags"]) // 100)
            for name, tags in found.values():
                yield [line_of(name, tags)]
                await slicer.spend(1 + len(tags) // 10)

        return await self._list(request, None, lambda rows: joined(services(rows), b"{", b"}"))

    async def _list(
        self,
        request: ApiRequest,
        name: Hashable,
        make: Callable[[Rows], AsyncIterator[Piece]],
        also: Describe | None = None,
    ) -> ApiResponse:
        """Serve a list of the whole catalog. An unfiltered list is cached for all clients under ``name``.

        ``also``: another body whose changes end a blocking query.
        """
        is_shared = name is not None and request.parameters.keys().isdisjoint(_SELECTING_PARAMETERS)

        def describe(region: str | None, _service_id: str | None) -> Content:
            return self._of_catalog(request, region, make, name if is_shared else None)

        read = await self._queries.blocking(request, describe=describe, also=also)
        content, gzip = describe(read.region, None), request.summary.accepts_gzip
        body = await self._deps.responses.get(content, gzip=gzip, min_revision=read.min_revision)
        return self._queries.showing(read, body.revision).response(body)

    def _of_catalog(
        self, request: ApiRequest, region: str | None, make: Callable[[Rows], AsyncIterator[Piece]], name: Hashable
    ) -> Content:
        """Describe a cacheable body that depends on the whole catalog.

        ``name``: the cache key of an unfiltered list that clients share, or None to derive the key from the request.
        """
        regions, scope = (region,) if region else (), request.grant.read_scope

        def version() -> Hashable:
            nodes = 0 if region else self._nodes.revision("any")
            members = self._rows.version(region, with_health=True)
            return self._catalog.list_version(regions), self._pull_outs.version(), members, nodes

        return Content(
            ("consul", name or request.parsed(body_key), region, scope),
            version,
            lambda: make(self._rows_for(region, request, scope)),
            None if name is None else SharedList(regions, has_local=not region, scope=scope),
        )

    # One node

    async def catalog_node(self, request: ApiRequest) -> ApiResponse:
        """A node and its services by id; null if there is no such node."""
        wanted = await self._filters.of(request, selectors.SERVICE)

        def body(node: Json | None, _checks: list[Json], entries: AsyncIterator[Entry]) -> AsyncIterator[Piece]:
            if node is None:
                return pieces_of(b"null")
            lines = encoded((entry.service async for entry in entries), wanted, "ID")
            return joined(lines, b'{"Node":%b,"Services":{' % orjson.dumps(node), b"}}")

        return await self._about_node(request, body)

    async def catalog_node_services(self, request: ApiRequest) -> ApiResponse:
        """A node and the list of its services."""
        wanted = await self._filters.of(request, selectors.SERVICE)

        def body(node: Json | None, _checks: list[Json], entries: AsyncIterator[Entry]) -> AsyncIterator[Piece]:
            lines = encoded((entry.service async for entry in entries), wanted)
            return joined(lines, b'{"Node":%b,"Services":[' % orjson.dumps(node), b"]}")

        return await self._about_node(request, body)

    async def health_node(self, request: ApiRequest) -> ApiResponse:
        """The checks of a node and of its services."""
        wanted = await self._filters.of(request, selectors.CHECK)

        async def checks(node_checks: list[Json], entries: AsyncIterator[Entry]) -> AsyncIterator[Json]:
            for check in node_checks:
                yield check
            async for entry in entries:
                for check in entry.service_checks:
                    yield check

        return await self._about_node(
            request, lambda _node, own, entries: joined(encoded(checks(own, entries), wanted))
        )

    async def _about_node(self, request: ApiRequest, body: NodeBody) -> ApiResponse:
        """Serve the ``body`` of the node that the path names. A blocking query wakes for any change of the catalog."""
        name = canonical(path_name(request, "a node name"))

        async def make(rows: Rows) -> AsyncIterator[Piece]:
            async for piece in body(*await self._on_node(rows, name)):
                yield piece

        result = await self._queries.blocking(request)
        content = self._of_catalog(request, result.region, make, None)
        return result.response(await self._deps.responses.get(content, gzip=request.summary.accepts_gzip))

    async def _on_node(self, rows: Rows, name: str) -> tuple[Json | None, list[Json], AsyncIterator[Entry]]:
        """The node with a canonical name, its own checks, and its instances."""
        node, node_checks = rows.registered_node(name) or (None, [])
        first = [each for each in rows.member_entries() if canonical(each.node["Node"]) == name]
        on_node = rows.entries(wanted=lambda each: canonical(node_name_of(each)) == name)
        others = (entry async for entry in on_node if not entry.is_failover)
        # The node's address was written by a token that is limited to some services, but clients would use it for every
        # service on the node. So if the node has a service outside that limit, use the node data from that service's
        # entry instead.
        if node is not None and (scope := rows.encoder.listed_scope(name)):
            uncovered = rows.entries(
                wanted=lambda each: canonical(node_name_of(each)) == name and not covers(scope, each.key.service_id)
            )
            foreign = (
                first[0] if first else await anext((each async for each in uncovered if not each.is_failover), None)
            )
            node = node if foreign is None else foreign.node
        # A node that was never registered itself is derived from the first instance on it.
        if node is None and (entry := await anext(others, None)) is not None:
            node, node_checks = entry.node, entry.node_checks
            first.append(entry)

        async def entries() -> AsyncIterator[Entry]:
            for each in first:
                yield each
            async for each in others:
                yield each

        return node, node_checks, entries()

    # The cluster

    async def datacenters(self, request: ApiRequest) -> ApiResponse:
        """The region of this node, and the imported ones."""
        return (await self._queries.public(request)).response(orjson.dumps(self._queries.datacenters()))

    async def leader(self, request: ApiRequest) -> ApiResponse:
        """The address of the leader; empty if none is known."""
        self._queries.require_datacenter(request.parameters.get("dc"))
        result = await self._queries.public(request)
        return result.response(orjson.dumps(self._queries.leader_address(result)))

    async def peers(self, request: ApiRequest) -> ApiResponse:
        """The addresses of all members."""
        self._queries.require_datacenter(request.parameters.get("dc"))
        result = await self._queries.public(request)
        members = self._catalog.members.values()
        return result.response(orjson.dumps([Url(member.url).address for member in members]))


def _service_name(request: ApiRequest) -> str:
    return path_name(request, "a service name")


def _health_conditions(request: ApiRequest) -> tuple[Predicate | None, ...]:
    tags = _has_tags(request, lambda row: row["Service"]["Tags"])
    return tags, _has_node_meta(request, lambda row: row["Node"]["Meta"])


def _catalog_conditions(request: ApiRequest) -> tuple[Predicate | None, ...]:
    return _has_tags(request, lambda row: row["ServiceTags"]), _has_node_meta(request, lambda row: row["NodeMeta"])


def _has_tags(request: ApiRequest, tags_of: Callable[[Any], Iterable[str]]) -> Predicate | None:
    """The condition of all ``tag`` parameters, which match in any case."""
    tags = {canonical(value) for key, value in request.query if key == "tag"}
    return (lambda row: tags <= set(map(canonical, tags_of(row)))) if tags else None


def _has_node_meta(request: ApiRequest, meta_of: Callable[[Any], dict[str, str]]) -> Predicate | None:
    """The condition of all ``node-meta=key:value`` parameters."""
    pairs = dict(value.partition(":")[::2] for key, value in request.query if key == "node-meta")
    return (lambda row: pairs.items() <= meta_of(row).items()) if pairs else None


def _service_checks(request: ApiRequest, rows: Rows, service: str | None, wanted: RowFilter) -> AsyncIterator[Lines]:
    """The ``wanted`` checks of one service or of all, on the nodes that ``node-meta`` selects."""
    on_node = _has_node_meta(request, lambda node: node["Meta"])
    if on_node is None:
        return selected(rows.of_instances(_checks, service), wanted)
    entries = rows.entries(service)
    return encoded((check async for entry in entries if on_node(entry.node) for check in entry.service_checks), wanted)
