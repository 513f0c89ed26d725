"""The elements of Consul's lists, as one line of JSON each. The lines of each service are cached."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Hashable, Iterable, Set
from copy import copy
from functools import partial
from itertools import islice

import orjson

from artemis.api.http.cache import ServiceEncoder, Wanted
from artemis.api.http.dependencies import Dependencies
from artemis.api.protocols.common.selection import encode_lines
from artemis.api.protocols.common.targets import JSON_LINE, SEPARATOR
from artemis.api.protocols.common.views import Views
from artemis.api.protocols.consul.encoding import MEMBERS_SERVICE, Encoder, Entry, Json, RemoteEncoder
from artemis.api.service.cluster import health_of
from artemis.api.service.consul.model import NODES
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, MEDIUM_BATCH_SIZE, Slicer, slices
from artemis.model import Record, canonical

Shape = Callable[[Entry], Iterable[object]]
"""Returns the elements that one instance contributes to a list. It is a cache key, so define each only once."""
Lines = list[bytes]
"""JSON values, without separators."""


class Rows:
    """Lists for one state of the members and nodes. Lines show both, so each state has its own cache keys."""

    def __init__(self, deps: Dependencies, views: Views, encoder: Encoder, version: Hashable) -> None:
        self._discovery = deps.layer.discovery
        self._views = views
        self._encoders: dict[Shape, ServiceEncoder] = {}
        self.encoder = encoder
        self.version = version
        self._regions: tuple[str, ...] = ()

    def of_region(self, region: str) -> Rows:
        """The lists of an imported region, with the encoder and the cached lines of this object."""
        rows = copy(self)
        rows._regions = (region,)
        return rows

    async def of_instances(
        self, shape: Shape, service: str | None = None, *, wanted: Wanted | None = None, members: bool = True
    ) -> AsyncIterator[Lines]:
        """The lines of one service or of all, in slices. ``members``: include the service ``consul``.

        ``service`` is the id in the registry, which names the region of an import.
        """
        if service is None:
            services = await self._discovery.services_with_pulled_out(self._regions)
        else:
            services = list(filter(None, [self._discovery.service_with_pulled_out(service)]))
        if members and canonical(service) in ("", MEMBERS_SERVICE):
            yield [orjson.dumps(row) for entry in self.encoder.member_entries() for row in shape(entry)]
        if shape not in self._encoders:
            self._encoders[shape] = ServiceEncoder(
                partial(_encode, self._views, self.encoder, shape), lists_hidden=True
            )
        async for batch in encode_lines(self._views.line_cache, self._encoders[shape], services, wanted):
            lines = [line for _, joined in batch for line in joined.split(SEPARATOR)[:-1]]
            async for some in slices(lines, MEDIUM_BATCH_SIZE):
                yield list(some)

    async def of_nodes(self) -> AsyncIterator[list[tuple[Json, list[Json]]]]:
        """Every node once, with its own checks, in slices."""
        seen: set[str] = set()
        slicer, registered = Slicer(HEAVY_BATCH_SIZE), self.encoder.registered_nodes()

        def unseen(nodes: Iterable[tuple[Json, list[Json]]]) -> list[tuple[Json, list[Json]]]:
            found = []
            for node, checks in nodes:
                if (name := canonical(node["Node"])) not in seen:
                    seen.add(name)
                    found.append((node, checks))
            return found

        while some := list(islice(registered, HEAVY_BATCH_SIZE)):
            yield unseen(some)
            await slicer.spend(len(some))
        async for lines in self.of_instances(_node_with_checks, members=False):
            yield unseen(map(orjson.loads, dict.fromkeys(lines)))


class RowSource:
    """Keeps the ``Rows`` of the current state."""

    def __init__(self, deps: Dependencies, views: Views, datacenter: str) -> None:
        self._deps = deps
        self._views = views
        self._datacenter = datacenter
        self._rows: Rows | None = None
        self._remote_rows = Rows(deps, views, RemoteEncoder(), None)

    def current(self, region: str | None = None) -> Rows:
        """The lists of this datacenter, or of an imported region."""
        if region is not None:
            return self._remote_rows.of_region(region)
        registry, health = self._deps.node.registry, health_of(self._deps.node.status())
        members = {each: name in health and health[name].status == "up" for name, each in registry.members.items()}
        nodes = registry.frozen_service(NODES)
        version = tuple(members.items()), None if nodes is None else nodes.revision
        if self._rows is None or self._rows.version != version:
            records = {} if nodes is None else {record.instance_id: record for record in nodes.all_records}
            self._rows = Rows(self._deps, self._views, Encoder(self._datacenter, members, records), version)
        return self._rows


def _encode(views: Views, encoder: Encoder, shape: Shape, records: Iterable[Record], hidden: Set[int]) -> bytes:
    lines: list[bytes] = []
    for record in records:
        entry = encoder.entry(record, hidden=record.lease_id in hidden)
        if entry is None:
            views.skipped.add("consul", "no-host", [record.instance])
        else:
            lines += [JSON_LINE % orjson.dumps(row) for row in shape(entry)]
    return b"".join(lines)


def _node_with_checks(entry: Entry) -> Iterable[object]:
    return [] if entry.is_failover else [(entry.node, entry.node_checks)]
