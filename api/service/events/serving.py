"""Follows how many instances of each service serve, from the values before and after each change.

A service is counted once, when it first changes. No later entry recounts it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence

from msgspec import Struct

from artemis.api.service.events.schema import HOUR_S, MINUTE_S, Level
from artemis.api.service.slicing import Slicer, slices, weight
from artemis.model import Record, decode_instance, is_available
from artemis.observations import InstanceObservation


class Step(Struct, gc=False):
    """A change of an instance, and what it did to the serving instances of its service."""

    observed: InstanceObservation
    service_id: str
    delta: int
    """1 if the instance began to serve, -1 if it stopped, or else 0. Holding an instance does not stop it."""
    begins_outage: bool = False
    """Whether it is the last loss in a log entry after which nothing serves. Set by ``ServingCounts.advance``."""


def step_of(observed: InstanceObservation) -> Step:
    former, change = observed.former, observed.change
    served = former is not None and not observed.was_hidden and is_available(decode_instance(former.encoded))
    serves = change.listed and is_available(decode_instance(change.encoded))
    return Step(observed, change.key.service_id, serves - served)


class _Counts(Struct, gc=False):
    """The serving instances of a service in one interval, as in ``Level``."""

    first: int
    minimum: int
    last: int


class Levels:
    """The changes of the table ``levels`` in one batch."""

    def __init__(self) -> None:
        self._minutes: dict[tuple[str, int], _Counts] = {}
        """By service id and start."""
        self._hours: dict[tuple[str, int], _Counts] = {}

    def note(self, service_id: str, at_s: int, before: int, after: int) -> None:
        for width_s, intervals in (MINUTE_S, self._minutes), (HOUR_S, self._hours):
            key = service_id, at_s - at_s % width_s
            if (counts := intervals.get(key)) is None:
                intervals[key] = _Counts(before, after, after)
            else:
                counts.last = after
                if after < counts.minimum:
                    counts.minimum = after

    def __iter__(self) -> Iterator[Level]:
        for width_s, intervals in (MINUTE_S, self._minutes), (HOUR_S, self._hours):
            for (service_id, start_s), counts in intervals.items():
                yield Level(service_id, width_s, start_s, counts.first, counts.minimum, counts.last)


class ServingCounts(dict[str, int]):
    """The serving instances of each service that has changed, as far as the log entries are converted."""

    async def count(self, listed: Mapping[str, Sequence[Record]], deltas: Mapping[str, int]) -> None:
        """Start to follow services. ``listed``: their records after steps that add up to ``deltas``."""
        slicer = Slicer()
        for service_id, records in listed.items():
            count = 0
            async for chunk in slices(records):
                count += sum([is_available(record.instance) for record in chunk])
                await slicer.spend(sum(map(weight, chunk)))
            self[service_id] = count - deltas[service_id]

    def advance(self, steps: Iterable[Step], at_ms: int, levels: Levels | None) -> None:
        """Update the counts to the end of a log entry, and note those that it changed in ``levels``."""
        before: dict[str, int] = {}
        last_losses: dict[str, Step] = {}
        for step in steps:
            if step.delta:
                count = self[step.service_id]
                before.setdefault(step.service_id, count)
                self[step.service_id] = count + step.delta
                if step.delta < 0:
                    last_losses[step.service_id] = step
        for service_id, count in before.items():
            after = self[service_id]
            if after != count and levels is not None:
                levels.note(service_id, at_ms // 1000, count, after)
            if count and not after:
                last_losses[service_id].begins_outage = True
