"""The status marks that are exported to other regions along with instances.

``held``: protection (Eureka's self-preservation) keeps the instance listed although it may be dead. ``warning``: one of
its health checks warns. ``no-share``: the canary rule gives its group no weight, so it is only a last resort.

Becoming held creates no revision, and a rule changes many instances at once, so marks cannot be sent in the change
stream. Instead, every page of changes carries a digest of all marks, and an importer whose digest differs reads the
marks again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from hashlib import blake2b
from itertools import chain

from artemis.api.service.discovery.routing import rule_of, warns
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, Slicer, slices
from artemis.catalog.services import ServiceView
from artemis.changes import OWN, Change, Compacted, InstanceChange
from artemis.model import InstanceKey, Record, canonical
from artemis.regions.commands import HealthMark
from artemis.traffic.weights import TrafficSplit


class Marks:
    """Finds the marked instances of this cluster without reading all of them."""

    def __init__(self, node: ReplicatedRegistry) -> None:
        self._node = node
        self._warning: dict[InstanceKey, int] = {}
        """The lease ids of the instances with a check that warns, at ``_revision``."""
        self._no_share: dict[str, dict[InstanceKey, int]] = {}
        """The lease ids of the instances without a share, by service."""
        self._no_share_digest = 0
        """Updated with each change, because whole releases can be without a share for days."""
        self._revision = -1
        self._updating = asyncio.Lock()

    async def digest(self) -> str:
        """A digest of all marks. Empty if there are none."""
        await self._catch_up()
        return self._digest_of(self._health_marks())

    async def current(self) -> tuple[str, dict[int, HealthMark], set[int]]:
        """The digest, the health mark of each own instance that has one, and those without a share, by lease id."""
        await self._catch_up()
        health = self._health_marks()
        no_share = set(chain.from_iterable(map(dict.values, self._no_share.values())))
        return self._digest_of(health), health, no_share

    def _health_marks(self) -> dict[int, HealthMark]:
        marks: dict[int, HealthMark] = dict.fromkeys(self._warning.values(), "warning")
        marks.update(dict.fromkeys(self._node.registry.held_lease_ids(), "held"))
        return marks

    def _digest_of(self, health: dict[int, HealthMark]) -> str:
        if not health and not self._no_share:
            return ""
        # Encode each mark in the sign of its lease id, because the hash of a string differs between processes.
        signed_ids = frozenset([lease_id if mark == "held" else ~lease_id - 1 for lease_id, mark in health.items()])
        return f"{(hash(signed_ids) + self._no_share_digest) % 2**64:x}"

    async def _catch_up(self) -> None:
        async with self._updating:
            registry = self._node.registry
            revision = registry.revision
            changes = registry.changes_since(self._revision, hidden=True, sources=OWN)
            slicer = Slicer(MEDIUM_BATCH_SIZE)
            if isinstance(changes, Compacted):
                self._revision = -1
                self._warning = {}
                self._no_share = {}
                self._no_share_digest = 0
                for service in registry.frozen_services():
                    await self._read_service(service, slicer)
            else:
                await self._read_changes(changes, slicer)
            self._revision = revision

    async def _read_changes(self, changes: Sequence[Change], slicer: Slicer) -> None:
        """Update the marks that ``changes`` may have affected from the current state."""
        splits: dict[str, TrafficSplit] = {}
        reloaded: set[str] = set()
        for change in changes:
            service_id, registry = change.service_id, self._node.registry
            if isinstance(change, InstanceChange):
                if service_id not in splits:
                    service = registry.whole_service(service_id)
                    splits[service_id] = TrafficSplit(None if service is None else rule_of(service))
                self._update(change.key, registry.find(change.key), splits[service_id])
            else:
                reloaded.add(service_id)
            await slicer.spend()
        for service_id in reloaded:
            if (service := self._node.registry.frozen_service(service_id)) is not None:
                await self._read_service(service, slicer)

    async def _read_service(self, service: ServiceView, slicer: Slicer) -> None:
        """Update the marks of all instances of a frozen view."""
        split = TrafficSplit(rule_of(service))
        has_any_shares = bool(split.weights) or canonical(service.service_id) in self._no_share
        async for some in slices(service.all_records, MEDIUM_BATCH_SIZE):
            for record in some:
                if record.source == "own" and (has_any_shares or warns(record)):
                    self._update(record.key, record, split)
        await slicer.spend(1 + len(service))

    def _update(self, key: InstanceKey, record: Record | None, split: TrafficSplit) -> None:
        if record is not None and warns(record):
            self._warning[key] = record.lease_id
        else:
            self._warning.pop(key, None)

        no_share = self._no_share.pop(key.service_id, {})
        if key in no_share:
            self._no_share_digest -= _scrambled(no_share.pop(key))
        if record is not None and split.weights and not split.gives_weight(record.instance):
            no_share[key] = record.lease_id
            self._no_share_digest += _scrambled(record.lease_id)
        if no_share:
            self._no_share[key.service_id] = no_share


def _scrambled(lease_id: int) -> int:
    """A term of the digest. Plain ids would give equal sums for 1 and 4 as for 2 and 3."""
    return int.from_bytes(blake2b(lease_id.to_bytes(8), digest_size=8).digest())
