"""Views: the registry in the formats of other systems, such as Prometheus, encoded as one line per instance.

With more than 5,000 instances, a stale list of all services is cached for up to ten times its build time. If a view
skips all instances of a group, that group's traffic share is divided among the other groups, except those at 0. Filters
select instances without changing their weights.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from typing import NamedTuple

from artemis.api.config.machine import LINES_BYTES_MIN
from artemis.api.http.cache import EncodedChanges, EncodedServices, ServiceEncoder
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.streaming import Piece
from artemis.api.protocols.common.lists import LineBatch, ServiceFrame, join_list, no_frame
from artemis.api.protocols.common.selection import Selection, encode_lines
from artemis.api.protocols.common.targets import SkippedInstances
from artemis.api.service.discovery.omissions import Requirement
from artemis.api.service.discovery.routing import Endpoint, RoutingTable, rule_of
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, Slicer
from artemis.catalog.services import ServiceView
from artemis.model import Record, canonical
from artemis.traffic.weights import CANARY, Rule

DELTA_BYTES_MAX = 16 * 1024 * 1024
"""Size of the cache of the changes in Eureka's delta, which is built every second. It holds the largest delta of
ordinary instances: the registry retains 10,000 changes. A node with very little memory gets less."""


class View(NamedTuple):
    """The format in which one system reads instances."""

    name: str
    """Used in the path, the metrics and the log."""
    line: Callable[[Endpoint], bytes]
    """Encodes one instance, including the line break."""
    requirement: Requirement = Requirement.HOST_AND_PORT
    before: bytes = b"["
    frame: ServiceFrame = no_frame
    after: bytes = b"]"
    empty: bytes | None = None
    """``before``, ``frame``, ``after`` and ``empty`` are the arguments of ``join_list``."""
    names_imports: bool = True
    """Whether the format can represent the id of a service imported from another region, such as ``orders@eu``."""
    default_rule: str = CANARY


class Views:
    """Encodes and caches the views of one node. Unlike lookups, views can include drained instances."""

    def __init__(self, deps: Dependencies, skipped: SkippedInstances, lines_bytes_max: int = LINES_BYTES_MIN) -> None:
        self.skipped = skipped
        self.line_cache = EncodedServices(
            lines_bytes_max, deps.filters, deps.layer.router, deps.layer.catalog.service_version
        )
        """Separate from the lookup cache, where the lines of 100,000 instances would evict everything else."""
        self.delta_cache = EncodedChanges(min(DELTA_BYTES_MAX, lines_bytes_max // 2))
        self._discovery = deps.layer.discovery
        self._catalog = deps.layer.catalog
        self._imports = deps.layer.imports
        self._router = deps.layer.router
        self._encoders: dict[tuple[View, bool | None], ServiceEncoder] = {}

    async def lines(self, view: View, selection: Selection) -> AsyncIterator[LineBatch]:
        """Encode the selected services at one revision, one batch per event-loop iteration.

        A service without lines is omitted, unless it was requested by name; it then comes last.
        """
        encoder = self._encoder(view, selection.healthy).with_rule(selection.rule)
        if selection.services is None:
            services = await self._discovery.services_with_pulled_out(selection.regions, scope=selection.scope)
            async for batch in encode_lines(self.line_cache, encoder, services, selection.wanted):
                yield [each for each in batch if each[1]]
            return
        requested = {canonical(name): name for name in selection.services}
        services = [
            service for service in map(self._discovery.service_with_pulled_out, requested) if service is not None
        ]
        without_lines = dict(requested)
        async for batch in encode_lines(self.line_cache, encoder, services, selection.wanted):
            found = [(requested[canonical(name)], lines) for name, lines in batch if lines]
            for name, _ in found:
                without_lines.pop(canonical(name), None)
            yield found
        yield [(name, b"") for name in without_lines.values()]

    async def lines_by_priority(
        self, view: View, names: Sequence[str], rule_name: str = CANARY
    ) -> dict[str, list[list[bytes]]]:
        """Encode the instances that get traffic. Returns each service's tiers, best first, as chunks of lines.

        The first tier has the instances that a lookup of the service returns. Each further tier has the instances of
        another up-to-date region in the service's failover policy, so that a client can fail over by itself. Any tier
        may be empty.
        """
        tiers = {name: self._imports.by_priority(name) for name in names}
        # Apply the service's route rule to the lower tiers too, so that a group with a share of 0 gets no requests
        # there.
        standbys: list[tuple[str, str, ServiceView, Rule]] = []
        for name, (_, *import_ids) in tiers.items():
            service = self._catalog.service(name)
            rule = None if service is None else rule_of(service, rule_name)
            for import_id in import_ids:
                if rule is not None and (imported := self._catalog.service(import_id)) is not None:
                    standbys.append((name, import_id, imported.frozen(), rule))
        service_ids = tuple([service_id for tier in tiers.values() for service_id in tier])
        lines: defaultdict[str, list[bytes]] = defaultdict(list)
        async for batch in self.lines(view, Selection(service_ids, None, healthy=True, rule=rule_name)):
            for service_id, part in batch:
                lines[canonical(service_id)].append(part)
        parts = {name: {each: lines[canonical(each)] for each in tier} for name, tier in tiers.items()}
        slicer = Slicer(MEDIUM_BATCH_SIZE)
        for name, import_id, imported, rule in standbys:
            parts[name][import_id] = [await self._standby_lines(view, imported, name, rule)]
            await slicer.spend(len(imported))
        return {name: list(by_service.values()) for name, by_service in parts.items()}

    async def _standby_lines(self, view: View, imported: ServiceView, service_id: str, rule: Rule) -> bytes:
        """Encode a snapshot of an imported service, weighted by the ``rule`` of the local service that may fail over to
        it. The result is not cached."""
        table = await self._router.table_under(imported, rule, view.requirement, standby_for=service_id)
        records = await self.line_cache.visible_records(imported, None)
        return await self._encoder(view, True).encode_in_slices(imported.service_id, records, table)

    def joined(self, view: View, selection: Selection) -> AsyncIterator[Piece]:
        """Encode a selection as one list."""
        return join_list(view.before, self.lines(view, selection), view.frame, view.after, empty=view.empty)

    def _encoder(self, view: View, healthy: bool | None) -> ServiceEncoder:
        """The encoder of a view. It is created once, because its identity is part of the cache key."""
        key = view, healthy
        if key not in self._encoders:

            def lines(records: Iterable[Record], table: RoutingTable) -> bytes:
                endpoints = self.skipped.endpoints(view.name, records, table, view.requirement)
                return b"".join([view.line(each) for each in endpoints if healthy in (None, each.gets_traffic)])

            self._encoders[key] = ServiceEncoder(lines, lists_hidden=True, requirement=view.requirement)
        return self._encoders[key]
