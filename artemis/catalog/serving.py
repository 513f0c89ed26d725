"""How many instances serve each service, without visiting them.

An instance *serves* if lookups list it and its own status is ``up``, as in the routing table. So held instances and
failover records serve. The index counts a service's records and its hidden ones. This module adds the third term: the
listed records with another status. It is derived from the records, so snapshots and digests leave it out.
"""

from __future__ import annotations

from collections.abc import Set

from artemis import formats
from artemis.catalog.copies import Copies
from artemis.catalog.services import ServiceIndex
from artemis.model import Instance, Record, is_serving
from artemis.part import State


class Serving:
    """The serving instances of all services. The catalog reports the own records that it lists or unlists."""

    def __init__(self, index: ServiceIndex, copies: Copies) -> None:
        self._index = index
        self._copies = copies
        self._listed_down: dict[str, set[int]] = {}
        """By service id: the lease ids of the listed records whose status is not ``up``. No set is empty."""

    def count(self, service_id: str) -> int:
        """The number of instances that serve a local or imported service (canonical id)."""
        view = self._index.service(service_id)
        if view is None:
            return self._copies.up[service_id]
        return len(view) - len(view.hidden) - len(self._listed_down.get(service_id, ()))

    def count_among(self, service_id: str, lease_ids: Set[int]) -> int:
        """How many of these records of a local service (canonical id) serve."""
        view = self._index.service(service_id)
        if view is None:
            return 0
        return len(lease_ids - view.hidden - self._listed_down.get(service_id, set()))

    def own_count(self, service_id: str) -> int:
        """The number of own instances that serve a local service (canonical id)."""
        return self.count(service_id) - self._copies.failover_counts[service_id]

    def is_last(self, record: Record, state: State) -> bool:
        """Whether a stored record serves, and no other own record of its service does."""
        if self._index.hides(record) or record.lease_id in self._listed_down.get(record.service_id, ()):
            return False
        count = self.own_count if state.log_format >= formats.OUTAGES else self.count
        return count(record.service_id) == 1

    def on_listed(self, record: Record, instance: Instance, state: State) -> None:
        """Note that a record has entered lookups. ``instance`` is ``record.instance``."""
        if is_serving(instance):
            for part in state.serving_parts:
                part.on_serving(record.service_id)
        else:
            self._listed_down.setdefault(record.service_id, set()).add(record.lease_id)

    def on_unlisted(self, record: Record, state: State) -> None:
        """Note that a listed record was hidden, replaced or removed."""
        lease_ids = self._listed_down.get(record.service_id)
        if lease_ids is not None and record.lease_id in lease_ids:
            lease_ids.remove(record.lease_id)
            if not lease_ids:
                del self._listed_down[record.service_id]
        else:
            for part in state.unserving_parts:
                part.on_stopped_serving(record.service_id, state)

    def restore(self, down: list[Record]) -> None:
        """Count the own records of a snapshot whose status is not ``up``. The index must know which ones are hidden."""
        for record in down:
            if not self._index.hides(record):
                self._listed_down.setdefault(record.service_id, set()).add(record.lease_id)
