"""Follows how many instances of each service serve or are faulty, from the values before and after each change.

The counts of a service are taken from the state once, when it first changes. An instance is *faulty* if the routing
table has it as ``failing`` or ``down``, and so neither if it is pulled out nor while its checks are starting. The
status ``starting`` is no fault either: Eureka's clients register with it at every start.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from msgspec import Struct

from artemis.api.service.history.schema import HOUR_S, MINUTE_S, Bucket
from artemis.api.service.slicing import Slicer, slices, weight
from artemis.catalog.services import ServiceView
from artemis.changes import InstanceChange
from artemis.history.observations import InstanceObservation
from artemis.model import Record, canonical, decode_instance, is_serving


class Step(Struct, gc=False):
    """A change of an instance, and what it did to the serving instances of its service."""

    observed: InstanceObservation
    service_id: str
    delta: int
    """1 if the instance began to serve, -1 if it stopped, or else 0. Holding an instance does not stop it."""
    faulty_delta: int
    """Likewise, whether the instance became or ceased to be faulty."""
    begins_outage: bool = False
    """Whether it is the last loss in a log entry after which nothing serves. Set by ``ServingCounts.advance``."""


def step_of(observed: InstanceObservation) -> Step:
    former, change = observed.former, observed.change
    served = former is not None and not observed.was_hidden and is_serving(decode_instance(former.encoded))
    serves = change.listed and is_serving(decode_instance(change.encoded))
    was_faulty = not served and former is not None and _is_faulty(former, is_hidden=observed.was_hidden)
    is_faulty = not serves and not change.removed and _is_faulty(change, is_hidden=not change.listed)
    return Step(observed, change.key.service_id, serves - served, is_faulty - was_faulty)


def _is_faulty(source: Record | InstanceChange, *, is_hidden: bool) -> bool:
    """Whether an instance that does not serve is faulty. If it is not hidden, its status is the reason."""
    if not is_hidden:
        return canonical(source.instance.status) != "starting"
    health = source.health
    return health is not None and not health.pulled_out and health.verdict == "failing"


async def faulty_count(view: ServiceView, slicer: Slicer) -> int:
    """The number of faulty instances of a frozen view."""
    faulty = 0
    for record in view:
        is_hidden = record.lease_id in view.hidden
        if is_hidden or not is_serving(record.instance):
            faulty += _is_faulty(record, is_hidden=is_hidden)
        await slicer.spend(weight(record))
    return faulty


class Uncounted(NamedTuple):
    """A service at the end of the batch in which it first changes."""

    serving: int
    view: ServiceView | None
    """Frozen. None if all its instances serve, so that none is faulty."""


class Buckets(dict[tuple[str, int, int], Bucket]):
    """The changes of the table ``levels`` in one batch, by service id, width and start."""

    def note(self, service_id: str, at_s: int, before: int, after: int) -> None:
        for width_s in MINUTE_S, HOUR_S:
            key = service_id, width_s, at_s - at_s % width_s
            if (bucket := self.get(key)) is None:
                self[key] = Bucket(*key, before, after, after)
            else:
                bucket.last = after
                if after < bucket.minimum:
                    bucket.minimum = after


class ServingCounts(dict[str, int]):
    """The serving instances of each service that has changed, as far as the log entries are converted."""

    def __init__(self) -> None:
        super().__init__()
        self.faulty = Counter[str]()
        """By service id, the number of faulty instances, if there are any."""

    async def count(self, services: Mapping[str, Uncounted], steps: Sequence[Step]) -> None:
        """Start to follow services. They are as after ``steps``, which are all about them."""
        slicer = Slicer()
        for service_id, (serving, view) in services.items():
            self[service_id] = serving
            if view is not None:
                self._add_faulty(service_id, await faulty_count(view, slicer))
        async for chunk in slices(steps):
            for step in chunk:
                self[step.service_id] -= step.delta
                if step.faulty_delta:
                    self._add_faulty(step.service_id, -step.faulty_delta)

    def _add_faulty(self, service_id: str, delta: int) -> None:
        self.faulty[service_id] += delta
        if not self.faulty[service_id]:
            del self.faulty[service_id]

    def advance(self, steps: Iterable[Step], at_ms: int, buckets: Buckets | None) -> set[str]:
        """Update the counts to the end of a log entry, and note those that it changed in ``buckets``.

        Returns the services of ``steps`` that nothing served before or after the entry.
        """
        before: dict[str, int] = {}
        last_losses: dict[str, Step] = {}
        for step in steps:
            count = self[step.service_id]
            before.setdefault(step.service_id, count)
            if step.delta:
                self[step.service_id] = count + step.delta
                if step.delta < 0:
                    last_losses[step.service_id] = step
            if step.faulty_delta:
                self._add_faulty(step.service_id, step.faulty_delta)
        unserved = set()
        for service_id, count in before.items():
            after = self[service_id]
            if after != count and buckets is not None:
                buckets.note(service_id, at_ms // 1000, count, after)
            if not (count and after):
                unserved.add(service_id)
                if count:
                    last_losses[service_id].begins_outage = True
        return unserved
