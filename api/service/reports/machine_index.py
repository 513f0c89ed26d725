"""The instances by address, in the order of addresses, for a client that pages through the machines.

The registry's own index of machines is no help, because it has hashes, which have no order.
"""

from __future__ import annotations

from artemis.api.service.reports.list_indexes import ListIndex, current_record, record_chunks
from artemis.catalog.machines import machine_of
from artemis.changes import Change
from artemis.common.sorted_names import SortedNames
from artemis.model import InstanceKey, Record
from artemis.registry import Registry


class MachineIndex(ListIndex):
    """Has every own instance at its address. It may also have instances that have gone, or moved to another address."""

    def __init__(self, registry: Registry) -> None:
        super().__init__(registry)
        self.addresses = SortedNames()
        self.keys_at: dict[str, list[InstanceKey]] = {}
        """In the order of registration within each service. A key may appear several times."""

    async def build(self, registry: Registry) -> None:
        async for chunk in record_chunks(registry.frozen_services()):
            for record in chunk:
                self._add(record)

    def _follow(self, change: Change, registry: Registry) -> None:
        if (record := current_record(change, registry)) is not None:
            self._add(record)

    def _add(self, record: Record) -> None:
        if record.source != "own" or not (address := machine_of(record.instance)):
            return
        if address not in self.keys_at:
            self.addresses.add(address)
        self.keys_at.setdefault(address, []).append(record.key)
