"""Derives the transitions of outages: from the changes of a log entry, and from the state at the end of a gap."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from artemis.api.service.events.conversion import removal_row, time_of
from artemis.api.service.events.model import InstanceEvent, Mark, Row
from artemis.api.service.events.outage_model import Kind, Transition, body_of, is_loss, is_orderly_stop
from artemis.api.service.events.retained import Retained
from artemis.api.service.events.schema import stored_name
from artemis.api.service.events.serving import ServingCounts, Step, census_of
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, Slicer, slices
from artemis.catalog.services import ServiceView
from artemis.catalog.tombstones import Tombstone
from artemis.model import canonical
from artemis.registry import Registry

REMOVED_MS_MAX = 24 * 3_600_000
"""After a gap, a service without instances gets a period only if its last one left this recently. The state keeps
tombstones for months, mostly of services that were retired."""


class EntryTransitions:
    """Collects at most one transition for each service that nothing served before or after one log entry."""

    def __init__(self, serving: ServingCounts) -> None:
        """``serving`` must have advanced to the end of the entry."""
        self._serving = serving
        self._by_service: dict[str, Transition] = {}

    def __iter__(self) -> Iterator[Transition]:
        return iter(self._by_service.values())

    def note(self, step: Step, row: Row) -> None:
        """Consider a change of such a service, with its event."""
        service_id, event = step.service_id, row.event
        assert isinstance(event, InstanceEvent)
        known = self._by_service.get(service_id)
        if self._serving[service_id]:
            if known is None and step.delta > 0:
                self._by_service[service_id] = Transition(stored_name(service_id), row.number, row.at, None)
            return

        has_faulty = service_id in self._serving.faulty
        if step.begins_outage:
            # An earlier change of this entry is known only if it was a failure.
            is_orderly = is_orderly_stop(event) and not has_faulty and known is None
        elif is_loss(event) or (has_faulty and step.faulty_delta > 0):
            is_orderly = False
        else:
            return
        kind = Kind.of(is_imported=step.observed.change.source == "import", is_orderly=is_orderly)
        if known is None or step.begins_outage:
            self._by_service[service_id] = Transition(stored_name(service_id), row.number, row.at, kind, body_of(row))
        else:
            self._by_service[service_id] = known._replace(kind=kind)


class Services(NamedTuple):
    """All services at the start of a session. The views are frozen, because the state changes during the import."""

    local: list[ServiceView]
    imported: list[ServiceView]
    oldest_failover_revision: int
    """The state retains all changes of failover instances after this revision."""

    @classmethod
    def of(cls, registry: Registry) -> Services:
        imported_ids = [each for region in registry.imports.by_name for each in registry.service_ids(region)]
        imported = [view for view in map(registry.frozen_service, imported_ids) if view is not None]
        return cls(registry.frozen_services(), imported, registry.oldest_revision(("failover",)))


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
        """They begin the periods of the other unserved services."""

    async def run(self) -> None:
        await self._read_retained()
        for views, is_imported in (self._services.local, False), (self._services.imported, True):
            for view in views:
                if len(view):
                    await self._survey_registered(view, is_imported=is_imported)
                await self._slicer.spend()
        for service_id, tombstone in self._removals.items():  # those of registered services have been taken out
            self._survey_removed(service_id, tombstone)
            await self._slicer.spend()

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

    async def _survey_registered(self, view: ServiceView, *, is_imported: bool) -> None:
        service_id = canonical(view.service_id)
        removal = self._removals.pop(service_id, None)
        census = await census_of(view, self._slicer, stops_if_served=True)
        if census.serving:
            return
        if view.revision <= self._before.revision:
            self.unchanged.append(stored_name(service_id))
            return
        has_lost = removal is not None and removal.revision > self._before.revision and _is_loss(removal)
        kind = Kind.of(is_imported=is_imported, is_orderly=not census.faulty and not has_lost)
        self._begin(service_id, kind, None)

    def _survey_removed(self, service_id: str, removal: Tombstone) -> None:
        failover_revision = self._failover_revisions.get(service_id, self._services.oldest_failover_revision)
        # Before log format 9, a tombstone has no revision.
        if removal.revision and max(removal.revision, failover_revision) <= self._before.revision:
            self.unchanged.append(stored_name(service_id))
        elif removal.at_ms >= self._after.at_ms - REMOVED_MS_MAX:
            kind = Kind.FAILURE if _is_loss(removal) else Kind.ORDERLY
            self._begin(service_id, kind, removal_row(removal) if failover_revision <= removal.revision else None)

    def _begin(self, service_id: str, kind: Kind, row: Row | None) -> None:
        place = len(self.transitions) + 1
        transition = Transition(stored_name(service_id), self._after.revision, self._last_change_ms, kind, place=place)
        self.transitions.append(transition if row is None else transition._replace(at=row.at, body=body_of(row)))


def _is_loss(removal: Tombstone) -> bool:
    event = removal_row(removal).event
    return isinstance(event, InstanceEvent) and is_loss(event)
