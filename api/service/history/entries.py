"""Converts the observations of a batch into the rows of the database, one log entry at a time."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Iterator

from msgspec import Struct

from artemis.access.tokens import TokenObservation
from artemis.api.service.history.actions import ActionRow, RouteNames, action_rows, route_names
from artemis.api.service.history.causes import Action, Registrants
from artemis.api.service.history.conversion import (
    ChangeContext,
    action_event,
    crash_row,
    instance_row,
    keys_row,
    primary_event,
    token_event,
)
from artemis.api.service.history.model import ENTRY, Event, Flag, OperatorEvent, Row
from artemis.api.service.history.outages.model import Transition
from artemis.api.service.history.outages.transitions import EntryTransitions
from artemis.api.service.history.serving import Buckets, Step, step_of
from artemis.api.service.history.session import Batch, Session
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, INSTANCE_BYTES, MEDIUM_BATCH_SIZE
from artemis.api.service.work import pause
from artemis.coordination.primaries import ElectionObservation
from artemis.history.observations import EntryEnd, InstanceObservation, OperationObservation
from artemis.keys.model import KeysChanged
from artemis.outages.dismissals import DismissalObservation
from artemis.outages.losses import CrashObservation
from artemis.traffic.model import LinkChange

ENTRY_EVENTS_MAX = 100_000
"""More than the events without a revision that one log entry can have. Part of the numbers of their events."""


class _Entry(Struct):
    """The observations of one log entry."""

    observations: list[object] = []
    """In their order, with a ``Step`` in place of each change of an instance."""
    steps: list[Step] = []
    end: EntryEnd = EntryEnd(0, 0, is_sweeping=False)

    def others(self) -> list[object]:
        """The observations that are not about instances. Most entries have none."""
        if len(self.steps) == len(self.observations):
            return []
        return [each for each in self.observations if not isinstance(each, Step)]


def expired_leases(batch: Batch) -> list[int]:
    """The lease ids of the instances that expired in a batch."""
    return [
        each.former.lease_id
        for each in batch.observations
        if isinstance(each, InstanceObservation) and each.change.because == "expired" and each.former is not None
    ]


class BatchConversion:
    """Converts one batch. Afterwards, ``buckets``, ``registrants`` and ``transitions`` have the changes of tables."""

    def __init__(self, session: Session, batch: Batch, registrants: Registrants, recorded_index: int) -> None:
        """``recorded_index``: the database has the events of the log entries up to this one."""
        self._session = session
        self._batch = batch
        self._recorded_index = recorded_index
        self._names = RouteNames()
        self._work = 0
        """Since the last pause, in the units of ``slicing``."""
        self.registrants = registrants
        self.buckets = Buckets()
        self.transitions: list[Transition] = []
        """Also of the entries that the database has, because its outages may be further behind than its events."""

    async def slices(self) -> AsyncIterator[list[Row]]:
        """Yield the events, and let other tasks run after each list."""
        entries = await self._entries()
        if any(_is_about_weights(each) for entry in entries for each in entry.others()):
            self._names = await route_names(self._session.registry)
        rows: list[Row] = []
        for entry in entries:
            for row in self._rows_of(entry):
                rows.append(row)
                self._work += 1
                if self._work >= HEAVY_BATCH_SIZE:
                    yield rows
                    rows = []
                    await self._pause()
        yield rows
        for service_id in self._batch.gone:
            del self._session.serving[service_id]

    async def _pause(self) -> None:
        self._work = 0
        await pause()

    async def _entries(self) -> list[_Entry]:
        """Split the batch into its entries, and count the services that change for the first time."""
        entries = [_Entry()]
        of_uncounted: list[Step] = []
        for each in self._batch.observations:
            if isinstance(each, InstanceObservation):
                step = step_of(each)
                entries[-1].observations.append(step)
                entries[-1].steps.append(step)
                if step.service_id in self._batch.uncounted:
                    of_uncounted.append(step)
                self._work += 1 + len(each.change.encoded) // INSTANCE_BYTES
                if self._work >= MEDIUM_BATCH_SIZE:
                    await self._pause()
            elif isinstance(each, EntryEnd):
                entries[-1].end = each
                entries.append(_Entry())
            else:
                entries[-1].observations.append(each)
        await self._session.serving.count(self._batch.uncounted, of_uncounted)
        return entries[:-1]

    def _rows_of(self, entry: _Entry) -> Iterator[Row]:
        operations = [(each.number, each.row) for each in entry.others() if isinstance(each, OperationObservation)]
        actions = {each.row.number: each for each in action_rows(operations, self._names)} if operations else {}
        if entry.end.index > self._recorded_index:
            unserved = self._session.serving.advance(entry.steps, entry.end.at_ms, self.buckets)
            yield from [each.row for each in actions.values()]
            yield from self._changes(entry, actions, unserved)
            yield from _unnumbered_rows(entry)
        else:  # it is replayed, and only later entries need to know about it
            unserved = self._session.serving.advance(entry.steps, entry.end.at_ms, None)
            self._note_replayed(entry, actions, unserved)
        if not entry.end.is_sweeping:
            self._session.actions.clear()

    def _note_replayed(self, entry: _Entry, actions: dict[int, ActionRow], unserved: set[str]) -> None:
        transitions, session = EntryTransitions(self._session.serving), self._session
        for each in entry.observations:
            if isinstance(each, CrashObservation):
                transitions.note_crash(crash_row(each, entry.end.at_ms))
            elif not isinstance(each, Step):
                self._note_operator(each, entry, actions, transitions)
            elif each.service_id in unserved:
                observed = each.observed
                context = ChangeContext(observed.former, observed.stored, session.serving[each.service_id])
                row = instance_row(observed.change, session.offset_ms, context)
                transitions.note(each, row, session.actions.cause_of(observed))
        self.transitions += transitions

    def _changes(self, entry: _Entry, actions: dict[int, ActionRow], unserved: set[str]) -> Iterator[Row]:
        """Yield the events of instances and keys. Their causes depend on the order within the entry."""
        transitions = EntryTransitions(self._session.serving)
        for each in entry.observations:
            if isinstance(each, Step):
                action = self._session.actions.cause_of(each.observed) if each.observed.targets else None
                row = self._instance_row(each, action)
                if each.service_id in unserved:
                    transitions.note(each, row, action)
                yield row
            elif isinstance(each, KeysChanged):
                self._work += len(each.writes) // 50
                yield keys_row(each)
            elif isinstance(each, TokenObservation):
                self.registrants.note_token(each, entry.end.at_ms)
            elif isinstance(each, CrashObservation):
                transitions.note_crash(row := crash_row(each, entry.end.at_ms))
                yield row
            else:
                self._note_operator(each, entry, actions, transitions)
        self.transitions += transitions

    def _note_operator(
        self, observation: object, entry: _Entry, actions: dict[int, ActionRow], transitions: EntryTransitions
    ) -> None:
        """Note a dismissal, a pull-out or a bring-back."""
        if isinstance(observation, DismissalObservation):
            transitions.note_dismissal(observation)
        elif isinstance(observation, OperationObservation):
            action = actions.get(observation.number)
            if action is not None and isinstance(action.row.event, OperatorEvent):
                self._session.actions.begin(action.row.event, action.id, entry.end.index)

    def _instance_row(self, step: Step, action: Action | None) -> Row:
        observed, session = step.observed, self._session
        self._work += len(observed.change.encoded) // INSTANCE_BYTES
        context = ChangeContext(
            former=observed.former,
            stored=observed.stored,
            serving=session.serving[step.service_id],
            alters_serving=step.delta != 0,
            begins_outage=step.begins_outage,
            action=None if action is None else action.id,
            deleted_token=self.registrants.follow(observed),
        )
        return instance_row(observed.change, session.offset_ms, context)


def _is_about_weights(observation: object) -> bool:
    return isinstance(observation, OperationObservation) and isinstance(observation.row.subject, LinkChange)


def _unnumbered_rows(entry: _Entry) -> list[Row]:
    """The events of tokens, elections, dismissals and forced locks, which have no revision of their own."""
    if not (others := entry.others()):
        return []
    elections: defaultdict[str, list[ElectionObservation]] = defaultdict(list)
    for each in others:
        if isinstance(each, ElectionObservation):
            elections[each.service_id].append(each)
    events: list[tuple[Flag, Event | None]] = [
        *[(Flag.TOKENS, token_event(each)) for each in others if isinstance(each, TokenObservation)],
        *[(Flag.PRIMARIES, primary_event(each[0], each[-1])) for each in elections.values()],
        *[(Flag.ACTIONS, event) for event in map(action_event, others) if event],
    ]
    numbered = enumerate(events, entry.end.index * ENTRY_EVENTS_MAX)
    return [Row(entry.end.at_ms, ENTRY, number, flag, event) for number, (flag, event) in numbered if event]
