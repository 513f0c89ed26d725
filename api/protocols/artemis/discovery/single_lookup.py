"""Lookup of one instance, chosen by the node (``rust-http.md`` 2.3).

The Rust server treated a ``lookup`` this way if its body had one ``discoveryConfig`` instead of a list. The response
has a ``success`` flag instead of a status object, and is HTTP 404 if there is no instance.
"""

from __future__ import annotations

import random
from collections.abc import Hashable, Sequence
from http import HTTPStatus
from types import MappingProxyType

import orjson

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.responses import ApiResponse, Code, Refusal
from artemis.api.protocols.common.responses import read_response
from artemis.api.protocols.common.selection import read_rule, read_tags
from artemis.api.protocols.dialects import ResponseKind
from artemis.api.protocols.dialects.bodies import ServiceBody
from artemis.api.protocols.dialects.parsing import DialectRequest
from artemis.api.protocols.dialects.snake import CAMEL_NAMES, Snake
from artemis.api.service.bounded_cache import ENTRY_OVERHEAD_BYTES, BoundedCache
from artemis.api.service.discovery.consistency import ReadOptions
from artemis.api.service.discovery.routing import RoutingTable, rule_for
from artemis.api.service.slicing import slices
from artemis.model import Record, canonical

ROUND_ROBIN = "round-robin"
SERVING_BYTES_MAX = 32 * 1024 * 1024
"""Size limit of the cache of serving instances. Records count at their full size, because the cache keeps them alive
after the registry has replaced or removed them."""


class _SingleInstanceDialect(Snake):
    http_statuses = MappingProxyType(
        {
            "no-permission": HTTPStatus.FORBIDDEN,
            "data-not-found": HTTPStatus.NOT_FOUND,
            "service-unavailable": HTTPStatus.SERVICE_UNAVAILABLE,
        }
    )

    def encode_error(self, kind: ResponseKind, code: Code, message: str) -> bytes:
        return orjson.dumps({"success": False, "message": message})

    def with_message(self, body: bytes, message: str) -> bytes:
        return body  # it has one already

    def picked(self, record: Record, table: RoutingTable) -> bytes:
        return b'{"success":true,"instance":%b}' % self._rows((record,), table)


_SNAKE, _CAMEL = _SingleInstanceDialect(), _SingleInstanceDialect(CAMEL_NAMES)


class SingleLookup:
    """Chooses an instance: ``round-robin``, or random for any other ``strategy``. All services share one counter.

    If a route rule assigns traffic shares, the choice is always random, weighted by those shares. An instance
    of weight 0 is chosen only if no other serves.
    """

    def __init__(self, deps: Dependencies) -> None:
        self._deps = deps
        self._picks = deps.processes.usage("round-robin")
        self._serving: BoundedCache[str, tuple[Hashable, Sequence[Record]]] = BoundedCache(
            SERVING_BYTES_MAX,
            lambda name, entry: len(name) + sum([record.size for record in entry[1]]) + ENTRY_OVERHEAD_BYTES,
        )
        """Caches the serving instances of each service, because decoding takes 1 µs per instance."""

    async def respond(self, request: DialectRequest, body: ServiceBody, options: ReadOptions) -> ApiResponse:
        """Respond with one serving instance."""
        dialect = request.dialect = _SNAKE if body.naming == "snake" else _CAMEL
        service_id = body.service_id or ""
        tags = read_tags(request.query)
        wanted = self._deps.layer.discovery.instance_filter(tags=tags)
        read, found = await self._deps.layer.discovery.lookup(options, (service_id,), body.region_id, body.zone_id)
        self._deps.readers.record(request, "artemis", (service_id,))
        service = found.get(service_id)
        if service is None:
            raise Refusal("data-not-found", f"Service not found: {canonical(body.service_id)}", consistency=read.level)
        table = await self._deps.layer.router.table(service, rule_for(tags, read_rule(request.query)))
        serving = await self._serving_in(table)
        if wanted is not None:
            # Leave out those without a share: they might be all that match, and would then be chosen.
            serving = [
                each async for some in slices(serving) for each in table.without_excluded(some) if wanted(each.instance)
            ]
        elif table.shares and not table.has_rule:
            serving = [each async for some in slices(serving) for each in table.without_excluded(some)]
        if not serving:
            text = f"No instances found for service: {canonical(body.service_id)}"
            raise Refusal("data-not-found", text, consistency=read.level)
        if table.has_rule:
            picked = await _draw(serving, table, 1.0 if wanted is None else await _total_share(serving, table))
        elif body.strategy == ROUND_ROBIN:
            picked = serving[self._picks.total() % len(serving)]
            self._picks.add(None, 1)
        else:
            picked = random.choice(serving)
        return read_response(read, dialect.picked(picked, table))

    async def _serving_in(self, table: RoutingTable) -> Sequence[Record]:
        service = table.service
        version, entry = self._deps.service_cache.version(service), self._serving.get(service.service_id)
        if entry is not None and entry[0] == version:
            return entry[1]
        records = await self._deps.service_cache.visible_records(service, None)
        serving = [
            each async for some in slices(records) for each in some if table.state(each, each.instance).is_serving
        ]
        self._serving.put(service.service_id, (version, serving))
        return serving


async def _total_share(records: Sequence[Record], table: RoutingTable) -> float:
    shares = [table.share(record) async for some in slices(records) for record in some]
    return sum(share.fraction for share in shares if share is not None)


async def _draw(records: Sequence[Record], table: RoutingTable, total: float) -> Record:
    """Choose one of the serving ``records`` at random, by their shares, which add up to ``total``."""
    left, chosen = random.random() * total, records[0]
    async for some in slices(records):
        for record in some:
            if (share := table.share(record)) is not None and share.fraction:
                left, chosen = left - share.fraction, record
                if left < 0:
                    return chosen
    return chosen  # the fractions added up to slightly less than the total
