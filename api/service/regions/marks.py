"""The status marks that are exported to other regions along with instances.

``held``: protection (Eureka's self-preservation) keeps the instance listed although it may be dead. ``warning``: one of
its health checks warns.

Becoming held creates no revision, so marks cannot be sent in the change stream. Instead, every page of changes carries
a digest of all marks, and an importer whose digest differs reads the marks again.
"""

from __future__ import annotations

import asyncio

from artemis.api.service.discovery.routing import warns
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import LIGHT_BATCH_SIZE, Slicer, slices
from artemis.changes import OWN, Compacted, InstanceChange
from artemis.model import InstanceKey, Record
from artemis.regions.commands import Mark


class Marks:
    """Finds the marked instances of this cluster without reading all of them."""

    def __init__(self, node: ReplicatedRegistry) -> None:
        self._node = node
        self._warning: dict[InstanceKey, int] = {}
        """The lease ids of the instances with a check that warns, at ``_revision``."""
        self._revision = -1
        self._updating = asyncio.Lock()

    async def current(self) -> dict[int, Mark]:
        """The mark of each own instance that has one, by lease id."""
        async with self._updating:
            await self._catch_up()
        marks: dict[int, Mark] = dict.fromkeys(self._warning.values(), "warning")
        marks.update(dict.fromkeys(self._node.registry.held_lease_ids(), "held"))
        return marks

    async def _catch_up(self) -> None:
        registry = self._node.registry
        revision = registry.revision
        changes = registry.changes_since(self._revision, hidden=True, sources=OWN)
        if isinstance(changes, Compacted):
            self._warning, self._revision, slicer = {}, -1, Slicer(LIGHT_BATCH_SIZE)
            for service in registry.frozen_services():
                async for some in slices(service.all_records):
                    for record in some:
                        if record.source == "own" and warns(record):
                            self._warning[record.key] = record.lease_id
                await slicer.spend(len(service))
        else:
            async for chunk in slices(changes):
                for change in chunk:
                    if isinstance(change, InstanceChange):
                        self._update(change.key, self._node.registry.find(change.key))
        self._revision = revision

    def _update(self, key: InstanceKey, record: Record | None) -> None:
        if record is not None and warns(record):
            self._warning[key] = record.lease_id
        else:
            self._warning.pop(key, None)


def digest_of(marks: dict[int, Mark]) -> str:
    """A digest of ``marks``. Empty if there are none."""
    if not marks:
        return ""
    # Encode each mark in the sign of its lease id, because the hash of a string differs between processes.
    signed_ids = frozenset([lease_id if mark == "held" else ~lease_id - 1 for lease_id, mark in marks.items()])
    return f"{hash(signed_ids) % 2**64:x}"
