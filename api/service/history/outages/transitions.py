"""Derives the transitions of outages: from the changes of a log entry, and from the state at the end of a gap.

The kind of an outage that began in a gap is inferred from the state, so such a drain has no author. A link between
regions does not carry the cause of a removal, so the removal of an imported instance counts as a failure.
"""

from __future__ import annotations

from collections.abc import Iterator
from operator import attrgetter
from typing import NamedTuple

from msgspec.structs import replace

from artemis.api.service.clock import time_of
from artemis.api.service.history.causes import Action
from artemis.api.service.history.conversion import removal_row
from artemis.api.service.history.model import InstanceEvent, Mark, Row
from artemis.api.service.history.outages.model import Kind, Notes, Transition, is_loss
from artemis.api.service.history.retained import Retained
from artemis.api.service.history.schema import stored_name, to_json
from artemis.api.service.history.serving import ServingCounts, Step, faulty_count
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, Slicer, slices
from artemis.catalog.services import ServiceView
from artemis.catalog.tombstones import Tombstone
from artemis.changes import InstanceChange
from artemis.model import Record, canonical
from artemis.outages.dismissals import Dismissal, DismissalObservation
from artemis.registry import Registry

REMOVED_MS_MAX = 24 * 3_600_000
"""After a gap, a service without instances gets a period only if it is interrupted, or its last one left this
recently. The state keeps tombstones for months, mostly of services that were retired."""


class EntryTransitions:
    """Collects the transitions of one log entry: its dismissals and crashes, and at most one other for each service."""

    def __init__(self, serving: ServingCounts) -> None:
        """``serving`` must have advanced to the end of the entry."""
        self._serving = serving
        self._by_service: dict[str, Transition] = {}
        self._reports: list[Transition] = []

    def __iter__(self) -> Iterator[Transition]:
        return iter(sorted([*self._by_service.values(), *self._reports], key=attrgetter("revision")))

    def note_dismissal(self, observed: DismissalObservation) -> None:
        self._reports.append(Transition.of_dismissal(observed.service_id, observed.revision, observed.dismissal))

    def note_crash(self, row: Row) -> None:
        """Consider the event of a crash that has removed no instance. It makes the open period a failure."""
        event = row.event
        assert isinstance(event, InstanceEvent)
        # Only services with changes are counted. The number of the others is the same as at the crash.
        if not self._serving.get(event.service_id, event.serving):
            name = stored_name(event.service_id)
            self._reports.append(Transition(name, row.number, row.at, Kind.FAILURE, to_json(row)))

    def note(self, step: Step, row: Row, action: Action | None) -> None:
        """Consider a change of a service that nothing served before or after the entry, with its event and cause."""
        service_id, event = step.service_id, row.event
        assert isinstance(event, InstanceEvent)
        known = self._by_service.get(service_id)
        if self._serving[service_id]:
            if known is None and step.delta > 0:
                self._by_service[service_id] = Transition(stored_name(service_id), row.number, row.at, None)
            return

        has_faulty = service_id in self._serving.faulty
        is_lost = is_loss(event) or _has_check_expired(step.observed.change)
        if not (step.begins_outage or is_lost or (has_faulty and step.faulty_delta > 0)):
            return
        # An earlier change of this entry is known only if it was a failure.
        has_failed = not step.begins_outage or is_lost or has_faulty or known is not None
        is_orderly = event.event == "unregistered" and not has_failed
        kind = Kind.of(is_imported=step.observed.change.source == "import", is_orderly=is_orderly)
        if known is None or step.begins_outage:
            notes = Notes(is_drain=event.event == "pulled-out" and not has_failed)
            if action is not None and event.event == "pulled-out":
                notes = replace(notes, by=action.event.by, reason=action.event.reason)
            name = stored_name(service_id)
            self._by_service[service_id] = Transition(name, row.number, row.at, kind, to_json(row), notes=notes)
        else:
            self._by_service[service_id] = known._replace(kind=kind, notes=replace(known.notes, is_drain=False))


class Services(NamedTuple):
    """The services at the start of a session. The views are frozen, because the state changes during the import."""

    unserved: list[ServiceView]
    """Those that have instances, of which none serves."""
    served: set[str]
    imported: set[str]
    interrupted: set[str]
    """Their outage is a failure, even if it began with an orderly stop."""
    dismissals: dict[str, Dismissal]
    oldest_failover_revision: int
    """The state retains all changes of failover instances after this revision."""

    @classmethod
    def of(cls, registry: Registry) -> Services:
        imported = [each for region in registry.imports.by_name for each in registry.service_ids(region)]
        service_ids = [*registry.service_ids(), *imported]
        served = set(filter(registry.serving_count, service_ids))
        views = [registry.frozen_service(each) for each in service_ids if each not in served]
        dismissals = registry.losses.dismissals.by_service.copy()
        interrupted = registry.interruptions.service_ids()
        oldest_revision = registry.oldest_revision(("failover",))
        return cls(list(filter(None, views)), served, set(imported), interrupted, dismissals, oldest_revision)


class GapSurvey:
    """Finds the services that nothing serves at the end of a gap."""

    def __init__(self, services: Services, retained: Retained, before: Mark, after: Mark) -> None:
        """``before``, ``after``: the ends of the gap. ``after.at_ms`` must be set."""
        self._services = services
        self._retained = retained
        self._before = before
        self._after = after
        self._slicer = Slicer(HEAVY_BATCH_SIZE)
        self._removals: dict[str, Tombstone] = {}
        """The last one of each service."""
        self._failover_revisions: dict[str, int] = {}
        """The last change of each service's failover instances, which leave no tombstones."""
        self._last_change_ms = after.at_ms
        self.unchanged: list[str] = []
        """The stored names of the services that provably did not change in the gap, so that their periods go on."""
        self.transitions: list[Transition] = []
        """They begin the periods of the other unserved services, and mark those that were dismissed in the gap."""

    async def run(self) -> None:
        await self._read_retained()
        for view in self._services.unserved:
            await self._survey_registered(view)
        for service_id, tombstone in self._removals.items():  # those of registered services have been taken out
            if service_id not in self._services.served:
                self._survey_removed(service_id, tombstone)
            await self._slicer.spend()
        # A period that the survey has begun has its dismissal already, and ignores these.
        for service_id, dismissal in self._services.dismissals.items():
            if dismissal.revision > self._before.revision:
                self.transitions.append(Transition.of_dismissal(service_id, dismissal.revision, dismissal))

    async def _read_retained(self) -> None:
        async for tombstones in slices(self._retained.tombstones):
            self._removals |= {each.key.service_id: each for each in tombstones}
        last_revision = 0
        async for changes in slices(self._retained.changes):
            for change in changes:
                if change.source == "failover":
                    self._failover_revisions[change.service_id] = change.revision
                # A member that replays its log imports long after the state was like this.
                if change.revision > last_revision:
                    last_revision, self._last_change_ms = change.revision, time_of(change, self._retained.offset_ms)

    async def _survey_registered(self, view: ServiceView) -> None:
        service_id = canonical(view.service_id)
        removal = self._removals.pop(service_id, None)
        await self._slicer.spend()
        if view.revision <= self._before.revision:
            self._continue(service_id)
            return
        has_lost = removal is not None and removal.revision > self._before.revision and _is_loss(removal)
        has_lost |= service_id in self._services.interrupted
        has_failed = has_lost or bool(await faulty_count(view, self._slicer))
        is_drain = not has_failed and any(_is_pulled_out(record, view) for record in view)
        kind = Kind.of(is_imported=service_id in self._services.imported, is_orderly=not (has_failed or is_drain))
        self._begin(service_id, kind, None, is_drain=is_drain)

    def _survey_removed(self, service_id: str, removal: Tombstone) -> None:
        failover_revision = self._failover_revisions.get(service_id, self._services.oldest_failover_revision)
        is_interrupted = service_id in self._services.interrupted
        # Before log format 9, a tombstone has no revision.
        if removal.revision and max(removal.revision, failover_revision) <= self._before.revision:
            self._continue(service_id)
        elif is_interrupted or removal.at_ms >= self._after.at_ms - REMOVED_MS_MAX:
            kind = Kind.FAILURE if is_interrupted or _is_loss(removal) else Kind.ORDERLY
            self._begin(service_id, kind, removal_row(removal) if failover_revision <= removal.revision else None)

    def _continue(self, service_id: str) -> None:
        """Keep the period of a service without changes in the gap. A crash may still have made it a failure."""
        self.unchanged.append(stored_name(service_id))
        if service_id in self._services.interrupted:
            self._begin(service_id, Kind.FAILURE, None)

    def _begin(self, service_id: str, kind: Kind, row: Row | None, *, is_drain: bool = False) -> None:
        ordinal, notes = len(self.transitions) + 1, Notes(self._services.dismissals.get(service_id), is_drain)
        name, revision = stored_name(service_id), self._after.revision
        transition = Transition(name, revision, self._last_change_ms, kind, ordinal=ordinal, notes=notes)
        self.transitions.append(transition if row is None else transition._replace(at=row.at, body=to_json(row)))


def _has_check_expired(change: InstanceChange) -> bool:
    """Whether a change is the expiry of a TTL check. Like that of a lease, it is a loss even for a drained instance."""
    checks = change.health.checks if change.health is not None and change.because == "check-failed" else ()
    return any(check.reason == "expired" for check in checks)


def _is_pulled_out(record: Record, view: ServiceView) -> bool:
    return record.lease_id in view.hidden and (record.health is None or record.health.pulled_out)


def _is_loss(removal: Tombstone) -> bool:
    event = removal_row(removal).event
    return isinstance(event, InstanceEvent) and is_loss(event)
