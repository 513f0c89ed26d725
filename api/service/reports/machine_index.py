"""The instances by address, in the order of addresses, for a client that pages through the machines.

Without it, each page would have to search the whole registry. The registry's own index of machines is no help, because
it has hashes, which have no order. This one is derived, local to a process, and exists only for a while.
"""

from __future__ import annotations

import asyncio
from contextvars import Context
from weakref import ref

from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, Slicer, chunks, total_weight
from artemis.catalog.machines import machine_of
from artemis.changes import Compacted, InstanceChange
from artemis.common.sorted_names import SortedNames
from artemis.model import InstanceKey, Record
from artemis.registry import Registry

LIFETIME_S = 60.0
"""How long an index is kept. It only grows, so it is not kept for longer even if it is in use."""


class MachineIndex:
    """Has every own instance at its address. It may also have instances that have gone, or moved to another address."""

    def __init__(self, registry: Registry) -> None:
        self.addresses = SortedNames()
        self.keys_at: dict[str, list[InstanceKey]] = {}
        """In the order of registration within each service. A key may appear several times."""
        self._registry = ref(registry)  # weak, so that a registry is freed when a snapshot replaces it
        self._revision = registry.revision

    @classmethod
    async def build(cls, registry: Registry) -> MachineIndex:
        """Index the registry as it is when the call begins."""
        index, slicer = cls(registry), Slicer(MEDIUM_BATCH_SIZE)
        for view in registry.frozen_services():
            for chunk in chunks(view.all_records, MEDIUM_BATCH_SIZE):
                for record in chunk:
                    index._add(record)
                await slicer.spend(total_weight(chunk))
        return index

    async def catch_up(self, registry: Registry) -> bool:
        """Add what has been registered since the last call. False if the registry no longer has those changes."""
        revision = registry.revision
        changes = registry.changes_since(self._revision, hidden=True)
        if self._registry() is not registry or isinstance(changes, Compacted):
            return False
        slicer = Slicer(MEDIUM_BATCH_SIZE)
        for change in list(changes):
            # Not the instance of the change, which is the former one if a registration has hidden it.
            record = registry.find(change.key) if isinstance(change, InstanceChange) else None
            if record is not None:
                self._add(record)
            await slicer.spend(1 if record is None else total_weight([record]))
        self._revision = max(self._revision, revision)  # another request may have been faster
        return True

    def _add(self, record: Record) -> None:
        if record.source != "own" or not (address := machine_of(record.instance)):
            return
        if address not in self.keys_at:
            self.addresses.add(address)
        self.keys_at.setdefault(address, []).append(record.key)


class MachineIndexCache:
    """Keeps the index of one process."""

    def __init__(self, node: ReplicatedRegistry) -> None:
        self._node = node
        self._index: MachineIndex | None = None
        self._expiry: asyncio.TimerHandle | None = None

    async def current(self) -> MachineIndex:
        """An index that has all instances that are registered when the call begins."""
        index = self._index
        if index is not None and await index.catch_up(self._node.registry):
            return index
        index = self._index = await MachineIndex.build(self._node.registry)
        if self._expiry is not None:
            self._expiry.cancel()
        # In an empty context, so that the timer does not keep the request in memory.
        self._expiry = asyncio.get_running_loop().call_later(LIFETIME_S, self._drop, context=Context())
        return index

    def _drop(self) -> None:
        self._index = None
