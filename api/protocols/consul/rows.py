"""Encodes the elements of Consul's lists, one JSON line each, in bounded batches. Lines are cached by service.

These lists can be far larger than the state. Each instance repeats its node with the node's metadata and checks, and
each check repeats the tags of its service. So batches end by their encoded size, and an element with many checks is
encoded check by check.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Hashable, Iterable, Iterator, Sequence
from copy import copy
from sys import getsizeof
from typing import NamedTuple

import orjson

from artemis.access.scopes import ServiceScope
from artemis.api.http.cache import trimmed
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.streaming import Piece
from artemis.api.protocols.common.views import Views
from artemis.api.protocols.consul.encoding import Encoder, Entry, Json, RemoteEncoder
from artemis.api.protocols.consul.filtering import RowFilter
from artemis.api.service.access.read_limits import may_read
from artemis.api.service.bounded_cache import ENTRY_OVERHEAD_BYTES, BoundedCache
from artemis.api.service.cluster import health_of
from artemis.api.service.consul.nodes import MEMBERS_SERVICE
from artemis.api.service.discovery.omissions import Requirement
from artemis.api.service.discovery.routing import RoutingTable
from artemis.api.service.slicing import BATCH_BYTES, HEAVY_BATCH_SIZE, LIGHT_BATCH_SIZE, Slicer, weight
from artemis.api.service.work import hold
from artemis.catalog.services import ServiceView
from artemis.model import Instance, Record, canonical
from artemis.traffic.weights import CANARY

Shape = Callable[[Entry], Iterable[Json]]
"""Returns the elements that one instance contributes to a list. The function's identity is part of a cache key, so it
must not be created anew for each request."""
Line = bytes | Json
"""An encoded element, or a dict if it is too large to encode at once. The last field of such a dict is ``Checks``."""
Lines = list[Line]

LINES_BYTES_MAX = 16 * 1024 * 1024
"""Size of the cache of encoded lines."""

CACHED_WEIGHT = LIGHT_BATCH_SIZE // HEAVY_BATCH_SIZE
"""The cost of encoding a line, as a multiple of the cost of serving a cached one."""


class _Part(NamedTuple):
    """The cached lines of consecutive instances of a service."""

    version: Hashable
    lines: bytes
    end: int
    """The position after the last instance of this part, where the next part starts."""


_PartKey = tuple[Shape, bool, str, int, str]
"""The shape, whether it is another datacenter's view, the service id, the position of the first instance, the rule."""


class Rows:
    """Produces Consul's lists for one version of the cluster's members and the catalog's nodes."""

    def __init__(
        self,
        deps: Dependencies,
        views: Views,
        parts: BoundedCache[_PartKey, _Part],
        encoder: Encoder,
        version: Hashable,
    ) -> None:
        """``version`` identifies the state of the members and nodes. It is stored with cached lines, so it must not
        hold references that would keep that state in memory."""
        self._discovery = deps.layer.discovery
        self._router = deps.layer.router
        self._rule = CANARY
        self._views = views
        self._parts = parts
        self.encoder = encoder
        self.version = version
        self._regions: tuple[str, ...] = ()
        self._scope: ServiceScope | None = None

    def of_region(self, region: str) -> Rows:
        """The lists of an imported region, with the encoder and the cached lines of this object."""
        rows = copy(self)
        rows._regions = (region,)
        return rows

    def with_rule(self, rule: str) -> Rows:
        """Return a variant that takes its weights from the route rule with the canonical name ``rule``."""
        if rule == self._rule:
            return self
        rows = copy(self)
        rows._rule = rule
        return rows

    def within(self, scope: ServiceScope | None) -> Rows:
        """Return a variant that lists only the services in ``scope``, their nodes, and the nodes of the members."""
        if scope is None:
            return self
        rows = copy(self)
        rows._scope = scope
        return rows

    def member_entries(self) -> Iterable[Entry]:
        """The members as instances of the service ``consul``."""
        return self.encoder.member_entries() if may_read(self._scope, MEMBERS_SERVICE) else ()

    def registered_node(self, name: str) -> tuple[Json, list[Json]] | None:
        """The node with this canonical name and its checks, if it is listed even without an instance."""
        if self._scope is None:
            return self.encoder.registered_node(name)
        return next((each for each in self._registered_nodes() if canonical(each[0]["Node"]) == name), None)

    def _registered_nodes(self) -> Iterable[tuple[Json, list[Json]]]:
        if self._scope is None:
            return self.encoder.registered_nodes()
        return [(entry.node, entry.node_checks) for entry in self.encoder.member_entries()]

    async def of_instances(
        self, shape: Shape, service: str | None = None, *, members: bool = True
    ) -> AsyncIterator[Lines]:
        """The lines of one service or of all, in batches. ``members``: include the service ``consul``.

        ``service`` is the id in the registry, such as ``orders@eu`` for a service that is imported from another region.
        """
        services, slicer = await self._services(service), Slicer()
        if members and canonical(service) in ("", MEMBERS_SERVICE):
            for entry in self.member_entries():
                yield list(map(line_of, shape(entry)))
        for view in services:
            version = self.version, self._views.line_cache.version(view), self.encoder.pull_outs.version_for(view)
            records = await self._views.line_cache.visible_records(view, None, with_hidden=True)
            start = 0
            while start < len(records):
                key = shape, bool(self._regions), view.service_id, start, self._rule
                part = self._parts.get(key)
                if part is not None and part.version == version:
                    await slicer.spend(part.end - start + len(part.lines) // 1024)
                    yield list(part.lines.splitlines())
                    start = part.end
                    continue
                table = await self._router.table(view, self._rule, Requirement.CONSUL_ADDRESS)
                lines, rest, start = await self._encode_part(shape, table, records, start, slicer)
                if rest is None:
                    encoded = [line for line in lines if isinstance(line, bytes)]
                    if len(encoded) == len(lines):
                        self._parts.offer(key, _Part(version, b"\n".join(encoded), start))
                yield lines
                for row in rest or ():
                    line = line_of(row)
                    yield [line]
                    await slicer.spend(_work_of(line))

    async def _encode_part(
        self, shape: Shape, table: RoutingTable, records: Sequence[Record], start: int, slicer: Slicer
    ) -> tuple[Lines, Iterator[Json] | None, int]:
        """Encode the instances from ``start`` until a batch is full.

        Returns their lines, the elements that are left if the batch filled within an instance, and the next position.
        """
        lines: Lines = []
        size, end = 0, start
        while end < len(records) and end - start < LIGHT_BATCH_SIZE and size < BATCH_BYTES:
            entry = await self._entry(table, records[end], slicer)
            end += 1
            rows = iter(() if entry is None else shape(entry))
            for row in rows:
                lines.append(line := line_of(row))
                size += len(line) if isinstance(line, bytes) else BATCH_BYTES
                await slicer.spend(_work_of(line))
                if size >= 2 * BATCH_BYTES:
                    return lines, rows, end
        return lines, None, end

    async def entries(
        self, service: str | None = None, wanted: Callable[[Instance], bool] | None = None
    ) -> AsyncIterator[Entry]:
        """The ``wanted`` instances of one service or of all, without the members. They are not cached."""
        services, slicer = await self._services(service), Slicer()
        for view in services:
            await slicer.spend(len(view))
            table = await self._router.table(view, self._rule, Requirement.CONSUL_ADDRESS)
            for record in await self._views.line_cache.visible_records(view, wanted, with_hidden=True):
                if (entry := await self._entry(table, record, slicer)) is not None:
                    yield entry

    async def name_and_tags(
        self, service_id: str, view: ServiceView | None, slicer: Slicer
    ) -> tuple[str, set[str]] | None:
        """The name and the tags of a service in ``catalog/services``. None if it is not listed there.

        ``service_id`` is canonical. ``view`` is frozen, or None if the service has no instances.
        """
        name = MEMBERS_SERVICE if service_id == MEMBERS_SERVICE and self.encoder.members else None
        tags: set[str] = set()
        if view is not None:
            table = await self._router.table(view, self._rule, Requirement.CONSUL_ADDRESS)
            for record in await self._views.line_cache.visible_records(view, None, with_hidden=True):
                listed = self.encoder.listed_service(record, table)
                if listed is None:
                    self._views.skipped.add("consul", "no-host", [record.instance])
                else:
                    name = name or listed.service.name
                    tags.update(listed.service.tags)
                await slicer.spend(weight(record))
        return None if name is None else (name, tags)

    async def of_nodes(self) -> AsyncIterator[tuple[Json, list[Json]]]:
        """Every node once, with its own checks."""
        seen: set[str] = set()
        slicer = Slicer()

        def is_new(node: Json) -> bool:
            name = canonical(node["Node"])
            if name in seen:
                return False
            seen.add(name)
            hold(getsizeof(name))
            return True

        for node, checks in self._registered_nodes():
            if is_new(node):
                yield node, checks
            await slicer.spend(_work_of_node(node, checks))
        async for lines in self.of_instances(_node_with_checks, members=False):
            # Unencoded elements can be skipped: only a registered node can be that large, and those were yielded above.
            for row in map(orjson.loads, dict.fromkeys([line for line in lines if isinstance(line, bytes)])):
                if is_new(row["Node"]):
                    yield row["Node"], row["Checks"]

    async def _services(self, service: str | None) -> Sequence[ServiceView]:
        if service is None:
            return await self._discovery.services_with_pulled_out(self._regions, scope=self._scope)
        return list(filter(None, [self._discovery.service_with_pulled_out(service)]))

    async def _entry(self, table: RoutingTable, record: Record, slicer: Slicer) -> Entry | None:
        entry = self.encoder.entry(record, table)
        if entry is None:
            self._views.skipped.add("consul", "no-host", [record.instance])
        await slicer.spend(work_of_entry(record, entry))
        return entry


class RowSource:
    """Keeps the ``Rows`` of the current state."""

    def __init__(self, deps: Dependencies, views: Views, datacenter: str) -> None:
        self._deps = deps
        self._views = views
        self._datacenter = datacenter
        self._rows: Rows | None = None
        self._parts: BoundedCache[_PartKey, _Part] = BoundedCache(
            LINES_BYTES_MAX,
            lambda key, part: getsizeof(key[2]) + len(key[4]) + len(part.lines) + 2 * ENTRY_OVERHEAD_BYTES,
        )
        self._remote_rows = Rows(deps, views, self._parts, RemoteEncoder(deps.layer.consul.pull_outs), None)

    def version(self, region: str | None, *, with_health: bool) -> Hashable:
        """A cache version for what the lists depend on besides the revisions of their services and nodes.

        ``with_health``: include the health of the members. It is optional because computing it takes a tenth of a
        request's time, and only the members' own checks show it.
        """
        if region is not None:
            return None
        if with_health:
            return self.current().version
        return tuple(self._deps.layer.catalog.members.values()), self._deps.layer.consul.nodes.revision("shared")

    def current(self, region: str | None = None) -> Rows:
        """The lists of this datacenter, or of an imported region."""
        if region is not None:
            return self._remote_rows.of_region(region)
        catalog, health = self._deps.layer.catalog, health_of(self._deps.node.status())
        members = {each: name in health and health[name].status == "up" for name, each in catalog.members.items()}
        # Most node changes raise the revisions of the node's services, which invalidates their cached lines. The
        # "shared" revision covers the remaining node changes.
        nodes = self._deps.layer.consul.nodes
        version = tuple(members.items()), nodes.revision("shared")
        if self._rows is None or self._rows.version != version:
            encoder = Encoder(self._datacenter, members, nodes, self._deps.layer.consul.pull_outs)
            self._rows = Rows(self._deps, self._views, self._parts, encoder, version)
        return self._rows


def _node_with_checks(entry: Entry) -> Iterable[Json]:
    return [] if entry.is_failover else [{"Node": entry.node, "Checks": entry.node_checks}]


def work_of_entry(record: Record, entry: Entry | None) -> int:
    """The work of turning ``record`` into ``entry``, in the units of ``LIGHT_BATCH_SIZE``."""
    if entry is None:
        return CACHED_WEIGHT
    # An entry decodes the instance several times.
    return 4 * weight(record) + 2 * len(entry.service_checks) + _work_of_node(entry.node, entry.node_checks)


def _work_of_node(node: Json, checks: list[Json]) -> int:
    return CACHED_WEIGHT + 2 * len(checks) + len(node["Meta"]) + len(node["TaggedAddresses"] or ())


def _work_of(line: Line) -> int:
    return 1 + len(line) // 256 if isinstance(line, bytes) else LIGHT_BATCH_SIZE


def line_of(row: Json) -> Line:
    """Encode an element, unless its checks repeat so much that it has to be streamed."""
    checks = row.get("Checks")
    if checks and len(checks) > 1:
        repeated = [checks[0][name] for name in ("Node", "ServiceID", "ServiceName", "ServiceTags")]
        if len(checks) * len(orjson.dumps(repeated)) > BATCH_BYTES:
            return row
    return trimmed(orjson.dumps(row))


def decoded(line: Line) -> Json:
    """The element that a line stands for."""
    row: Json = orjson.loads(line) if isinstance(line, bytes) else line
    return row


async def selected(batches: AsyncIterator[Lines], wanted: RowFilter) -> AsyncIterator[Lines]:
    """The lines whose elements ``wanted`` accepts."""
    slicer = Slicer()
    async for lines in batches:
        if not wanted.accepts_all:
            await slicer.spend(sum(map(_work_of, lines)))
            lines = [line for line in lines if await wanted.accepts(decoded(line))]
        yield lines


async def encoded(rows: AsyncIterator[Json], wanted: RowFilter, key: str | None = None) -> AsyncIterator[Lines]:
    """Encode the ``wanted`` elements. With ``key``, encode each as a JSON object member named ``row[key]``."""
    slicer = Slicer()
    async for row in rows:
        if await wanted.accepts(row):
            line = line_of(row) if key is None else b"%b:%b" % (orjson.dumps(row[key]), orjson.dumps(row))
            yield [line]
            await slicer.spend(_work_of(line))
        else:
            await slicer.spend()


async def joined(batches: AsyncIterator[Lines], before: bytes = b"[", after: bytes = b"]") -> AsyncIterator[Piece]:
    """Produce a body in pieces: ``before``, the lines with commas between them, and ``after``."""
    yield before
    separator = b""
    async for lines in batches:
        for line in _coalesced(lines):
            yield separator
            async for piece in pieces_of(line):
                yield piece
            separator = b",\n"
    yield after


def _coalesced(lines: Lines) -> Lines:
    """Join ``lines`` into a single line if all of them are plain bytes. Otherwise return them unchanged."""
    whole = [line for line in lines if isinstance(line, bytes)]
    if whole and len(whole) == len(lines):
        return [b",\n".join(whole)]
    return lines


async def pieces_of(line: Line) -> AsyncIterator[Piece]:
    """Produce one element in pieces."""
    if isinstance(line, bytes):
        yield line
        return
    yield orjson.dumps({**line, "Checks": []}).removesuffix(b"]}")
    slicer = Slicer()
    for number, check in enumerate(line["Checks"]):
        piece = (b"," if number else b"") + orjson.dumps(check)
        yield piece
        await slicer.spend(_work_of(piece))
    yield b"]}"
