"""An uninterrupted observation of one registry, and the queue of what it has observed.

A session begins when a member starts or gets a snapshot, and after observations were dropped. The writer then compares
the state with the database's ``Mark``. If entries are missing in between, it imports what the state retains of them,
and records a gap.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from artemis.api.service.history.causes import PendingActions
from artemis.api.service.history.model import Mark
from artemis.api.service.history.outages.transitions import Services
from artemis.api.service.history.retained import Retained
from artemis.api.service.history.serving import ServingCounts, Uncounted
from artemis.history.observations import InstanceObservation
from artemis.keys.model import KeysChanged
from artemis.registry import Registry

OBSERVATION_BYTES = 400
"""The memory of an observation, without the instances or values that it refers to."""


def mark_of(registry: Registry) -> Mark:
    operations = registry.traffic.log.written_count
    return Mark(
        registry.applied_index, registry.at_ms, registry.revision, operations, registry.tokens.digest, registry.clock_ms
    )


class Batch(NamedTuple):
    """The observations up to ``mark``."""

    observations: Sequence[object]
    mark: Mark
    uncounted: Mapping[str, Uncounted]
    """The changed services that have not been counted yet."""
    gone: Sequence[str]
    """The changed services that have no instance at ``mark``."""


class Session:
    """Observes a registry from its current state on."""

    def __init__(self, registry: Registry, offset_ms: int) -> None:
        """``offset_ms``: the wall clock minus the lease clock."""
        self.registry = registry
        self.offset_ms = offset_ms
        self.start = mark_of(registry)
        self.retained: Retained | None = Retained.of(registry, offset_ms)
        """What the state had at the start. None once it is imported, or known to be in the database."""
        self.services: Services | None = Services.of(registry)
        """The services at the start, for the list of outages. None once ``retained`` is."""
        self.queued_bytes = 0
        self.has_ended = False
        # Both follow the observations as they are converted, so they hold only while none is missed.
        self.serving = ServingCounts()
        self.actions = PendingActions()
        self._observations = registry.observe()
        self._queue: list[object] = []
        self._changed_services: set[str] = set()

    def __len__(self) -> int:
        return len(self._queue)

    def end(self) -> None:
        """Stop observing, and drop the queue."""
        self.has_ended, self._queue = True, []
        self.registry.stop_observing()

    def collect(self) -> None:
        """Queue the observations of the entries that were applied since the last call."""
        size = OBSERVATION_BYTES * len(self._observations)
        for each in self._observations:
            if isinstance(each, InstanceObservation):
                self._changed_services.add(each.change.key.service_id)
                size += len(each.change.encoded) + (0 if each.former is None else each.former.size)
            elif isinstance(each, KeysChanged):
                size += each.size
        self.queued_bytes += size
        self._queue += self._observations
        self._observations.clear()

    def take_batch(self) -> Batch:
        """Take all queued observations."""
        self.collect()
        uncounted: dict[str, Uncounted] = {}
        gone = []
        for service_id in self._changed_services:
            view = self.registry.whole_service(service_id)
            if view is None or not len(view):
                gone.append(service_id)
            if service_id not in self.serving:
                serving = self.registry.serving_count(service_id)
                uncounted[service_id] = Uncounted(serving, view.frozen() if view and len(view) > serving else None)
        batch = Batch(self._queue, mark_of(self.registry), uncounted, gone)
        self._queue, self._changed_services, self.queued_bytes = [], set(), 0
        return batch
