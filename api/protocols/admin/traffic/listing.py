"""``GET …/api/services`` and ``…/api/instances``: what is registered, as operators see it.

Look-ups show what clients may use. These lists also have what an operator took out of traffic, what is not up, and the
leases. They come in pages: ``next`` in an answer is the ``after`` of the next question.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from heapq import merge
from operator import itemgetter
from typing import NamedTuple, TypeVar

import msgspec

from artemis.api.http.cache import BoundedCache, cut, parts_of, weight, weight_of
from artemis.api.http.context import HandlerContext
from artemis.api.http.errors import bad_request, shown
from artemis.api.http.options import READ_PARAMETERS, read_number, read_parameters
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse
from artemis.api.protocols.artemis.dialects import Data
from artemis.api.protocols.artemis.dialects.snake import camel
from artemis.catalog.services import ServiceView
from artemis.leases.table import NONE_HELD
from artemis.model import Instance, Record, canonical, is_available

ROWS = 100
ROWS_MAX = 1_000
ROWS_AT_ONCE = 2_000
"""Rows looked at before other work gets its turn: some milliseconds."""

COUNTS_BYTES = 600
COUNTS_BYTES_MAX = 8 * 1024 * 1024
"""Rows of services that are kept: to count 100,000 instances takes 0.2 s."""

_FIELDS = {name: camel(name) for name in Instance.__struct_fields__}

Place = tuple[str, ...]
"""Canonical ids, by which rows are sorted."""
Fields = dict[str, object]
Counts = tuple[int, Set[int], Fields]
"""Revision of a service, its held leases, and its row in the list."""
T = TypeVar("T")


class Asked(NamedTuple):
    """What the client wants to see. Texts are canonical; an empty one admits all."""

    text: str
    service_id: str
    instance_id: str
    after: Place
    limit: int
    trouble: bool
    """Only instances that are in traffic and not up, or services that have some or that clients do not find."""


class ListingRoutes:
    """Handlers of both lists. They raise ``HTTPException`` for parameters that cannot be read."""

    def __init__(self, context: HandlerContext) -> None:
        self._context = context
        self._node = context.node
        self._counts: BoundedCache[str, Counts] = BoundedCache(COUNTS_BYTES_MAX, _size_of)

    async def services(self, request: ApiRequest) -> ApiResponse:
        """Services whose id contains ``text``, with the number of their instances."""
        asked = _read(request, "text", "trouble", "after", "limit")

        def place(view: ServiceView) -> Place | None:
            service_id = canonical(view.service_id)
            return (service_id,) if asked.text in service_id else None

        async def found() -> Fields:
            views = self._node.registry.frozen_services()
            if asked.trouble:
                views = [view async for some in parts_of(views) for view in await self._troubled(some)]
            views, after = await _page([views], place, asked)
            return {"services": await self._counted(views), "next": after}

        return await self._context.reported(request, found)

    async def instances(self, request: ApiRequest) -> ApiResponse:
        """Instances whose id, address, machine or URL contains ``text``: those of one service, or of all."""
        asked = _read(request, "text", "service", "instance", "trouble", "after", "limit")
        if asked.instance_id and not asked.service_id:
            raise bad_request("service: is required with instance")

        def place(record: Record) -> Place | None:
            instance, key = record.instance, record.key
            names = f"{instance.instance_id} {instance.ip}:{instance.port} {instance.machine_name} {instance.url}"
            if asked.instance_id not in ("", key.instance_id) or asked.text not in canonical(names):
                return None
            if asked.trouble and not self._is_sick(record):
                return None
            return key.service_id, key.region_id, key.instance_id

        async def found() -> Fields:
            registry = self._node.registry
            named = registry.whole_service(asked.service_id) if asked.service_id else None
            views = registry.frozen_services() if not asked.service_id else [] if named is None else [named]
            ordered = await _by_name(views, "".join(asked.after[:1]))
            page, after = await _page((view.all_records for view in ordered), place, asked)
            return {"instances": [row for row in map(self._described, page) if row], "next": after}

        return await self._context.reported(request, found)

    async def _troubled(self, views: Sequence[ServiceView]) -> list[ServiceView]:
        counted = zip(views, await self._counted(views), strict=True)
        return [view for view, row in counted if not _is_well(row)]

    async def _counted(self, views: Iterable[ServiceView]) -> list[Fields]:
        """How many instances each service has, and in which zones."""
        found: list[Fields] = []
        work = 0
        for view in views:
            held = self._held(view.service_id)
            kept = self._counts.get(view.service_id)
            if kept is None or kept[:2] != (view.revision, held):
                kept = view.revision, held, await _count(view, held)
                self._counts.keep(view.service_id, kept)
                work += weight_of(view.all_records)
            found.append(kept[2])
            work += 1
            if work >= ROWS_AT_ONCE:
                work = 0
                await asyncio.sleep(0)
        return found

    def _described(self, record: Record) -> Fields | None:
        """None if its lease has ended meanwhile."""
        registry, key, instance = self._node.registry, record.key, record.instance
        term, offset_ms = registry.lease(record.lease_id), self._context.epoch_offset_ms()
        view = registry.whole_service(key.service_id)
        if term is None or view is None:
            return None
        return {
            **{camel_name: getattr(instance, name) for name, camel_name in _FIELDS.items()},
            "metadata": None if instance.metadata is None else Data(instance.metadata),
            "inTraffic": record.lease_id not in view.hidden,
            "held": record.lease_id in view.held,
            "revision": record.revision,
            "leaseEpoch": record.lease_id,
            "leaseTtlMs": term.ttl_ms,
            "leaseLeftMs": max(0, term.renewed_ms + term.ttl_ms - registry.clock_ms),
            "registeredAt": term.granted_ms + offset_ms,
            "renewedAt": term.renewed_ms + offset_ms,
        }

    def _is_sick(self, record: Record) -> bool:
        """Whether it is in traffic and not up."""
        service_id = record.place.service_id
        if is_available(record.instance, silent=record.lease_id in self._held(service_id)):
            return False
        view = self._node.registry.whole_service(service_id)
        return view is not None and record.lease_id not in view.hidden

    def _held(self, service_id: str) -> Set[int]:
        """Leases that protection keeps: their instances are silent."""
        view = self._node.registry.whole_service(service_id)
        return NONE_HELD if view is None else view.held


async def _count(view: ServiceView, held: Set[int]) -> Fields:
    zones: set[str] = set()
    in_traffic = up = 0
    hidden = frozenset(view.hidden)
    async for some in parts_of(view.all_records, ROWS_AT_ONCE // 2):
        for record in some:
            instance = record.instance
            zones.add(instance.zone_id or "")
            if record.lease_id not in hidden:
                in_traffic += 1
                up += is_available(instance, silent=record.lease_id in held)
    counts = {"registered": len(view), "inTraffic": in_traffic, "up": up}
    return {"serviceId": view.service_id, **counts, "zones": sorted(zones - {""})}


def _is_well(row: Fields) -> bool:
    """Clients find instances, and all that they find are up. A service that has only routes is well too."""
    return row["up"] == row["inTraffic"] and (row["up"] != 0 or row["registered"] == 0)


def _size_of(service_id: str, kept: Counts) -> int:
    zones = kept[2]["zones"]
    assert isinstance(zones, list)
    return COUNTS_BYTES + len(service_id) + 100 * (len(zones) + len(kept[1]))


async def _by_name(views: Sequence[ServiceView], first: str) -> Iterator[ServiceView]:
    """The services by canonical id, from ``first`` on. Sorted in parts: 100,000 at once would take 0.1 s."""
    sorted_parts: list[list[tuple[str, ServiceView]]] = []
    async for some in parts_of(views):
        named = [(name, view) for view in some if (name := canonical(view.service_id)) >= first]
        sorted_parts.append(sorted(named, key=itemgetter(0)))
    return (view for _, view in merge(*sorted_parts, key=itemgetter(0)))


async def _page(
    groups: Iterable[Sequence[T]], place: Callable[[T], Place | None], asked: Asked
) -> tuple[list[T], str | None]:
    """The first ``limit`` rows after ``after``, and where the next page begins. ``place``: None for unwanted rows.

    All rows of a group come before those of the next one. A page of large instances has fewer.
    """
    kept: list[tuple[Place, T]] = []
    looked_at = 0
    for rows in groups:
        found: list[tuple[Place, T]] = []
        for some in cut(rows, ROWS_AT_ONCE):
            wanted = [(at, row) for row in some if (at := place(row)) is not None and at > asked.after]
            if wanted:
                found = sorted(found + wanted, key=itemgetter(0))[: asked.limit + 1 - len(kept)]
            looked_at += sum(map(weight, some))
            if looked_at >= ROWS_AT_ONCE:
                looked_at = 0
                await asyncio.sleep(0)
        kept += found
        if len(kept) > asked.limit:
            break
    await asyncio.sleep(0)  # describing them takes a while as well
    page = list(next(cut([row for _, row in kept[: asked.limit]], ROWS_MAX), ()))
    return page, msgspec.json.encode(kept[len(page) - 1][0]).decode() if len(kept) > len(page) else None


def _read(request: ApiRequest, *names: str) -> Asked:
    given = read_parameters(request.query, (*names, *READ_PARAMETERS))
    limit = read_number(given, "limit", ROWS, range(1, ROWS_MAX + 1))
    try:
        after = msgspec.json.decode(given.get("after", "[]"), type=tuple[str, ...])
    except msgspec.DecodeError as exc:
        raise bad_request("after: must be next of an earlier answer") from exc
    text, service_id, instance_id = (canonical(given.get(name)) for name in ("text", "service", "instance"))
    trouble = given.get("trouble", "false")
    if trouble not in ("true", "false"):
        raise bad_request(f"trouble: must be true or false, not {shown(trouble)}")
    return Asked(text, service_id, instance_id, after, limit, trouble == "true")
