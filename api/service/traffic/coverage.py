"""Finds the instances that a pull-out (drain) may cover, and counts the rest of their service without visiting it.

Otherwise the report of each drain would examine the whole service, and a rolling drain would take quadratic time.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable, Sequence
from contextlib import aclosing
from heapq import merge
from itertools import chain, islice
from typing import NamedTuple

from artemis.api.service.slicing import HEAVY_BATCH_SIZE, MEDIUM_BATCH_SIZE, Slicer, chunks, slices, weight
from artemis.catalog.part import Catalog
from artemis.catalog.worker_ids import worker_prefix
from artemis.model import Instance, InstanceKey, Record, is_serving
from artemis.registry import Registry
from artemis.traffic.model import Target


class Coverage:
    """The services and records that a canonical target may cover."""

    def __init__(self, registry: Registry, target: Target) -> None:
        self._registry = registry
        self._target = target
        self._at_machine: dict[str, list[InstanceKey]] = {}

    async def services(self) -> Iterable[str]:
        """The canonical ids of the services, in order. Call this before ``records``."""
        registry, target = self._registry, self._target
        if target.is_whole_zone:
            service_ids = registry.service_ids()
        elif target.kind == "server":
            async for chunk in slices(registry.candidates(target)):
                for record in chunk:
                    self._at_machine.setdefault(record.service_id, []).append(record.key)
            service_ids = list({*self._at_machine, *registry.traffic.routing.services_at({target.name})})
        else:
            return [target.service_id]
        runs = [sorted(chunk) async for chunk in slices(service_ids)]
        return merge(*runs)

    def records(self, service_id: str) -> list[Record] | None:
        """The records of a service that the target covers, and possibly others. None if it may be any of them."""
        target, index = self._target, self._registry.part(Catalog).copies.index_of(service_id)
        if target.kind == "instance":
            return index.with_id_or_prefix(service_id, target.name, worker_prefix(target.name))
        if target.kind == "server":
            keys = self._at_machine.get(service_id, [])
            if len(keys) <= MEDIUM_BATCH_SIZE:  # sorting more at once would block the event loop
                # An instance can be in the index of machines twice: by its address, and by the host of its URL.
                return index.in_order([record for key in set(keys) if (record := index.find(key)) is not None])
        return None


Member = Record | Instance
"""A registered instance, or a logical one."""


def instance_of(member: Member) -> Instance:
    return member.instance if isinstance(member, Record) else member


async def candidates(registry: Registry, target: Target) -> AsyncGenerator[Sequence[Member], None]:
    """Yield in batches what a canonical target would cover in any region or zone, and possibly more.

    ``Traffic.covers`` decides. Other tasks run between batches.
    """
    coverage, slicer = Coverage(registry, target), Slicer(HEAVY_BATCH_SIZE)
    for service_id in await coverage.services():
        records: Sequence[Record] | None = coverage.records(service_id)
        if records is None:
            view = registry.whole_service(service_id)
            records = () if view is None else view.all_records
        logical = [row.instance for row in registry.traffic.routing.logical.of_service(service_id)]
        members: list[Member] = [*records, *logical]
        for chunk in chunks(members, HEAVY_BATCH_SIZE):
            # Pull-outs apply to the imported service, not to its failover records.
            yield [each for each in chunk if not (isinstance(each, Record) and each.source == "failover")]
            await slicer.spend(sum(map(weight, chunk)))
        await slicer.spend()


async def covers_any(registry: Registry, target: Target) -> bool:
    """Whether a canonical target covers an instance."""
    async with aclosing(candidates(registry, target)) as batches:
        async for batch in batches:
            if any(registry.traffic.covers(target, instance_of(each), each.key) for each in batch):
                return True
    return False


class Remainder(NamedTuple):
    """The registered instances of a service, apart from some records that are examined one by one."""

    service_id: str
    examined: frozenset[int]
    """The lease ids of the records that are left out."""
    registered: int
    listed: int
    available: int

    async def available_instances(self, registry: Registry) -> AsyncGenerator[Instance, None]:
        """Yield the available instances, from both ends of the order of registration towards its middle.

        A search for a member of a group thus ends early both for a new canary and for the group that it will replace.
        """
        view = registry.whole_service(self.service_id)
        if view is None:
            return
        records = view.all_records
        slicer = Slicer(MEDIUM_BATCH_SIZE)
        for record in islice(chain.from_iterable(zip(records, reversed(records), strict=True)), len(records)):
            await slicer.spend(1)
            if record.lease_id in self.examined or record.lease_id in view.hidden or record.lease_id in view.held:
                continue
            if is_serving(instance := record.instance):
                yield instance


def remainder_of(registry: Registry, service_id: str, examined: Iterable[Record]) -> Remainder | None:
    """Count a service (canonical id) without some of its records. None if the catalog's counts cannot tell.

    They lag behind the pull-outs during a sweep, and they do not tell apart the records of other regions.
    """
    catalog, view = registry.part(Catalog), registry.whole_service(service_id)
    has_copies = registry.reserved.region_of(service_id) or service_id in catalog.copies.failover_counts
    if view is None or registry.sweep or has_copies:
        return None
    lease_ids = frozenset([record.lease_id for record in examined])
    return Remainder(
        service_id,
        lease_ids,
        registered=len(view) - len(lease_ids),
        listed=len(view) - len(view.hidden) - len(lease_ids - view.hidden),
        available=catalog.serving.count(service_id) - catalog.serving.count_among(service_id, lease_ids | view.held),
    )
