"""An uninterrupted observation of one registry, and the conversion of its observations into rows of the database.

A session begins when a member starts or gets a snapshot, and after observations were dropped. It then compares the
state with the database's ``Mark``. If entries are missing in between, it imports what the state retains of them, and
records a gap.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from typing import NamedTuple

from artemis.api.service.events.actions import RouteNames, action_rows, route_names
from artemis.api.service.events.conversion import (
    Circumstances,
    instance_row,
    keys_row,
    primary_event,
    token_event,
)
from artemis.api.service.events.model import (
    ENTRY,
    PRIMARIES,
    TOKENS,
    DeletedToken,
    Event,
    Mark,
    OperatorEvent,
    Row,
)
from artemis.api.service.events.retained import Retained
from artemis.api.service.events.schema import HOUR_S, MINUTE_S
from artemis.api.service.events.store import Level, Registrant
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, Slicer, slices, weight
from artemis.auth.tokens import TokenObservation
from artemis.coordination.primaries import ElectionObservation
from artemis.keys.model import KeysChanged
from artemis.management.model import LinkChange, Target
from artemis.model import Record, decode_instance, is_available
from artemis.observations import (
    EntryEnd,
    InstanceObservation,
    OperationObservation,
)
from artemis.registry import Registry

OBSERVATION_BYTES = 400
"""The memory of an observation, without the instances or values that it refers to."""
DELETED_TOKENS_MAX = 1_000
"""How many of the latest deletions of tokens are remembered for the instances that expire after them."""
ENTRY_EVENTS_MAX = 100_000
"""More than the changes of tokens and elections that one log entry can have. Part of the numbers of their events."""


def mark_of(registry: Registry) -> Mark:
    operations = registry.management.log.written_count
    return Mark(registry.applied_index, registry.at_ms, registry.revision, operations, registry.tokens.digest)


class Batch(NamedTuple):
    """The observations up to ``mark``."""

    observations: Sequence[object]
    mark: Mark
    listed: Mapping[str, Sequence[Record]]
    """The listed records at ``mark`` of the changed services that have not been counted yet."""
    gone: Sequence[str]
    """The changed services that have no instance at ``mark``."""


class Session:
    """Observes a registry from its current state on."""

    def __init__(self, registry: Registry, offset_ms: int) -> None:
        """``offset_ms``: the wall clock minus the lease clock."""
        self.registry = registry
        self.start = mark_of(registry)
        self.retained: Retained | None = Retained.of(registry, offset_ms)
        """What the state had at the start. None once it is imported, or known to be in the database."""
        self.queued_bytes = 0
        self.deleted_tokens: dict[str, DeletedToken] = {}
        """By name, the oldest first."""
        self.registrants: dict[int, Registrant | None] = {}
        """The changes of the table ``registrants`` in the current batch. None: the lease has ended."""
        self.levels: dict[tuple[str, int, int], Level] = {}
        """The changes of the table ``levels`` in the current batch."""
        self._offset_ms = offset_ms
        self._observations = registry.observe()
        self._queue: list[object] = []
        self._changed_services: set[str] = set()
        self._serving: dict[str, int] = {}
        """The serving instances of each service that has changed, as far as the observations are converted."""
        self._actions: dict[tuple[Target, bool], tuple[int, int]] = {}
        """The time and number of the actions whose effects are not complete, by target and whether they bring back."""

    def __len__(self) -> int:
        return len(self._queue)

    def collect(self) -> None:
        """Queue the observations of the entries that were applied since the last call."""
        for each in self._observations:
            size = OBSERVATION_BYTES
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
        listed: dict[str, Sequence[Record]] = {}
        gone = []
        for service_id in self._changed_services:
            view = self.registry.whole_service(service_id)
            if view is None or not len(view):
                gone.append(service_id)
            if service_id not in self._serving:
                listed[service_id] = () if view is None else view.records
        batch = Batch(self._queue, mark_of(self.registry), listed, gone)
        self._queue, self._changed_services, self.queued_bytes = [], set(), 0
        return batch

    async def rows(self, batch: Batch, stored: Mapping[int, Registrant], after_index: int) -> AsyncIterator[Row]:
        """Yield the events of the batch's entries after ``after_index``. The database has those of earlier ones.

        ``stored``: the registrants in the database of the instances that expire in the batch.
        """
        steps = await self._steps(batch)
        names = RouteNames()
        if any(
            isinstance(each, OperationObservation) and isinstance(each.row.subject, LinkChange)
            for each in batch.observations
        ):
            names = await route_names(self.registry)
        slicer, start = Slicer(HEAVY_BATCH_SIZE), 0
        for position, end in enumerate(batch.observations):
            if not isinstance(end, EntryEnd):
                continue
            entry = _Entry(batch.observations[start:position], steps[start:position], end, end.index > after_index)
            for row, work in self._rows_of(entry, names, stored):
                if entry.is_new:
                    yield row
                await slicer.spend(work)
            start = position + 1
        for service_id in batch.gone:
            del self._serving[service_id]

    async def _steps(self, batch: Batch) -> list[int]:
        """By how much each observation changed the serving instances of its service.

        Also counts each service that changes for the first time. No later entry recounts it.
        """
        steps: list[int] = []
        sums = Counter[str]()
        slicer = Slicer()
        for each in batch.observations:
            if isinstance(each, InstanceObservation):
                steps.append(_step_of(each))
                sums[each.change.key.service_id] += steps[-1]
                await slicer.spend(2 * weight(each.change))
            else:
                steps.append(0)
        for service_id, records in batch.listed.items():
            count = 0
            async for chunk in slices(records):
                count += sum([is_available(record.instance) for record in chunk])
                await slicer.spend(sum(map(weight, chunk)))
            self._serving[service_id] = count - sums[service_id]
        return steps

    def _rows_of(self, entry: _Entry, names: RouteNames, stored: Mapping[int, Registrant]) -> Iterator[tuple[Row, int]]:
        """Yield the events of one entry, each with the work that it took."""
        operations = [(each.number, each.row) for each in entry.observations if isinstance(each, OperationObservation)]
        actions: dict[int, tuple[tuple[Target, bool], tuple[int, int]]] = {}
        for row, action in action_rows(operations, names):
            if isinstance(row.event, OperatorEvent):
                actions[row.number] = (row.event.target.canonical, row.event.event == "bring-back"), action
            yield row, 1

        outages = self._count(entry)
        unnumbered: list[tuple[int, Event | None]] = []
        elections: defaultdict[str, list[ElectionObservation]] = defaultdict(list)
        for position, each in enumerate(entry.observations):
            if isinstance(each, InstanceObservation):
                known = Circumstances(
                    former=each.former,
                    stored=each.stored,
                    serving=self._serving[each.change.key.service_id],
                    alters_availability=entry.steps[position] != 0,
                    begins_outage=position in outages,
                    action=self._action_of(each),
                    deleted_token=self._follow_registrant(each, stored) if entry.is_new else None,
                )
                yield instance_row(each.change, self._offset_ms, known), weight(each.change)
            elif isinstance(each, OperationObservation):
                if each.number in actions:
                    self._begin_action(*actions[each.number])
            elif isinstance(each, KeysChanged):
                yield keys_row(each), 1 + len(each.writes) // 50
            elif isinstance(each, TokenObservation):
                unnumbered.append((TOKENS, token_event(each)))
                if entry.is_new:
                    self._note_deletion(each, entry.end.at_ms)
            elif isinstance(each, ElectionObservation):
                elections[each.service_id].append(each)
        unnumbered += [(PRIMARIES, primary_event(each[0], each[-1])) for each in elections.values()]
        for number, (flags, event) in enumerate(unnumbered, entry.end.index * ENTRY_EVENTS_MAX):
            if event is not None:
                yield Row(entry.end.at_ms, ENTRY, number, flags, event), 1
        if not entry.end.is_sweeping:
            self._actions.clear()

    def _count(self, entry: _Entry) -> set[int]:
        """Update the serving instances to the end of an entry. Returns the positions of the changes that left none."""
        before: dict[str, int] = {}
        last_losses: dict[str, int] = {}
        for position, (each, step) in enumerate(zip(entry.observations, entry.steps, strict=True)):
            if step and isinstance(each, InstanceObservation):
                service_id = each.change.key.service_id
                before.setdefault(service_id, self._serving[service_id])
                self._serving[service_id] += step
                if step < 0:
                    last_losses[service_id] = position
        changed = [service_id for service_id, count in before.items() if count != self._serving[service_id]]
        if entry.is_new:
            for service_id in changed:
                self._note_level(service_id, entry.end.at_ms // 1000, before[service_id], self._serving[service_id])
        return {last_losses[service_id] for service_id in changed if not self._serving[service_id]}

    def _note_level(self, service_id: str, at_s: int, before: int, after: int) -> None:
        for width_s in (MINUTE_S, HOUR_S):
            key = service_id, width_s, at_s - at_s % width_s
            if (level := self.levels.get(key)) is None:
                self.levels[key] = Level(*key, before, after, after)
            else:
                self.levels[key] = Level(*key, level.first, min(level.minimum, after), after)

    def _begin_action(self, key: tuple[Target, bool], action: tuple[int, int]) -> None:
        target, brings_back = key
        self._actions.pop((target, not brings_back), None)
        if brings_back or key not in self._actions:
            self._actions[key] = action

    def _action_of(self, observed: InstanceObservation) -> tuple[int, int] | None:
        """The action whose effect a change is.

        Of several pending actions that cover the instance, the first pull-out hid it, and the last bring-back freed it.
        """
        if not observed.targets:
            return None
        brings_back = observed.change.because == "brought-back"
        found = [action for target in observed.targets if (action := self._actions.get((target, brings_back)))]
        found.sort(key=lambda action: action[1], reverse=brings_back)
        return found[0] if found else None

    def _follow_registrant(
        self, observed: InstanceObservation, stored: Mapping[int, Registrant]
    ) -> DeletedToken | None:
        """Track who registered the instance. For an expiry, returns the deletion of that token since then, if any."""
        change, former = observed.change, observed.former
        if change.source != "own" or not (change.removed or observed.stored is not None):
            return None
        registrant = None
        if former is not None:
            registrant = self.registrants.get(former.lease_id) or stored.get(former.lease_id)
            self.registrants[former.lease_id] = None
        if observed.stored is not None and change.actor is not None and not observed.stored.permanent:
            self.registrants[observed.stored.lease_id] = Registrant(change.actor.token, change.revision)
        if registrant is None or change.because != "expired":
            return None
        deletions = filter(None, map(self.deleted_tokens.get, registrant.tokens.split(",")))
        return next((each for each in deletions if each.revision >= registrant.revision), None)

    def _note_deletion(self, observed: TokenObservation, at_ms: int) -> None:
        if observed.token is None and observed.former is not None:
            name = observed.former.id
            others = [each for each in self.deleted_tokens.values() if each.name != name][1 - DELETED_TOKENS_MAX :]
            deleted = [*others, DeletedToken(name, at_ms, observed.revision, observed.actor)]
            self.deleted_tokens = {each.name: each for each in deleted}


class _Entry(NamedTuple):
    """The observations of one log entry."""

    observations: Sequence[object]
    steps: Sequence[int]
    end: EntryEnd
    is_new: bool
    """False if it is replayed after a restart, and the database has its events."""


def expired_leases(batch: Batch) -> list[int]:
    """The lease ids of the instances that expired in a batch."""
    return [
        each.former.lease_id
        for each in batch.observations
        if isinstance(each, InstanceObservation) and each.change.because == "expired" and each.former is not None
    ]


def _step_of(observed: InstanceObservation) -> int:
    """1 if the instance began to serve, -1 if it stopped, or else 0. Holding an instance does not stop it."""
    former, change = observed.former, observed.change
    served = former is not None and not observed.was_hidden and is_available(former.instance)
    serves = change.listed and is_available(decode_instance(change.encoded))
    if served == serves:
        return 0
    return 1 if serves else -1
