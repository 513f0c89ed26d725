"""Finds instances that were registered through the Consul API by their id alone.

A Consul agent needs no service name to find its own instances, so requests carry none. Here, any node may get them.
"""

from __future__ import annotations

import asyncio

from artemis.api.protocols.common.targets import CONSUL_FIELDS
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import Slicer, slices, weight
from artemis.changes import Compacted
from artemis.model import Instance, InstanceKey, Record, canonical, key_of


class InstanceIndex:
    """An index by instance id that catches up with the change log on each use."""

    def __init__(self, node: ReplicatedRegistry) -> None:
        self._node = node
        self._keys: dict[str, InstanceKey] = {}
        self._revision = -1
        """The revision that the index reflects; -1 before its first use."""
        self._updating = asyncio.Lock()

    async def find(self, instance_id: str) -> Record | None:
        """The instance with this id in the applied state of this node."""
        async with self._updating:
            await self._catch_up()
        key = self._keys.get(canonical(instance_id))
        return None if key is None else self._node.registry.find(key)

    async def _catch_up(self) -> None:
        changes = self._node.registry.changes_since(self._revision, hidden=True) if self._revision >= 0 else None
        if changes is None or isinstance(changes, Compacted):
            await self._rebuild()
            return
        async for chunk in slices(changes):
            for change in chunk:
                if change.type != "reload":
                    self._update(change.instance, is_gone=change.removed)
                self._revision = change.revision

    async def _rebuild(self) -> None:
        revision, services = self._node.registry.revision, self._node.registry.frozen_services()
        self._keys.clear()
        slicer = Slicer()
        for service in services:
            for record in service.all_records:
                self._update(record.instance)
                await slicer.spend(weight(record))
        self._revision = revision

    def _update(self, instance: Instance, *, is_gone: bool = False) -> None:
        name = canonical(instance.instance_id)
        if not is_gone and instance.metadata and CONSUL_FIELDS in instance.metadata:
            self._keys[name] = key_of(instance)
        elif name in self._keys and self._keys[name] == key_of(instance):
            del self._keys[name]
