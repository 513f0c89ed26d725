"""How long each service has existed, and when it last served.

A lifetime spans rolling deployments. It also spans a restart that leaves the service without instances, if that takes
at most ``GAP_MS_MAX``. All times are on the lease clock. The bounds here are part of the log format.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import chain

import msgspec

from artemis import formats
from artemis.catalog.part import Catalog
from artemis.checks.part import HealthChecks
from artemis.leases.table import renewed_ms
from artemis.model import Cause, Instance, Record
from artemis.outages.retention import Deadlines
from artemis.part import Part, Section, SectionReader, State

GAP_MS_MAX = 3_600_000
ROW_BYTES_MIN = 200
"""A service without instances counts as the size of its id, but at least as this."""
BYTES_MAX = 10_000 * ROW_BYTES_MIN
"""Beyond this, the shortest-lived services without instances are forgotten early."""


class Lifetime(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A service's first registration, last sign of life and peak size.

    Updated when one of the service's instances is replaced, is removed or fails a check, and when a loss begins.
    """

    since_ms: int
    seen_ms: int
    peak_instances: int

    @property
    def duration_s(self) -> int:
        return (self.seen_ms - self.since_ms + 999) // 1000


class Lifetimes(Part):
    """The part that holds the lifetimes. ``Losses`` tells it when the last instance of a service has left."""

    name = "lifetimes"
    since_format = formats.SERVICE_AGES

    def __init__(self, state: State) -> None:
        self._catalog = state.part(Catalog)
        self._health = state.part(HealthChecks)
        self.by_service: dict[str, Lifetime] = {}
        """Older than this part, so the snapshot section and the digest of ``Losses`` have it."""
        self._served_ms: dict[str, int] = {}
        """When an own instance of a service last stopped serving."""
        self._absent = Deadlines()
        """When to forget the services that have no own instance."""
        self._absent_bytes = 0

    def has_served_recently(self, service_id: str, state: State) -> bool:
        """Whether an own instance of a service (canonical id) has stopped serving within ``GAP_MS_MAX``."""
        served_ms = self._served_ms.get(service_id)
        # Within the first entry of this format, a service may still lack its lifetime.
        return served_ms is not None and state.clock_ms - served_ms <= GAP_MS_MAX and service_id in self.by_service

    # Following the instances

    def on_stored(self, former: Record | None, record: Record, instance: Instance | None, state: State) -> None:
        if former is None:
            if state.log_format >= self.since_format:
                self._begin_or_continue(record.service_id, state.clock_ms)
        elif state.log_format < formats.LOSSES:
            return
        elif instance is not None:
            self.note_alive(former, state.clock_ms)
        elif former.health is not None and former.health.verdict in ("passing", "warning"):
            # Record the last sign of life as soon as a check stops passing, so that the time for which the failed
            # instance stays registered does not count as lifetime.
            for check in self._health.checks_of(record):
                if check.verdict in ("held", "failing") and (check.reported or check.definition.is_probed):
                    silent_ms = check.definition.ttl_ms if check.status.reason == "expired" else None
                    self.note_alive(record, state.clock_ms - max(0, silent_ms or 0))

    def _begin_or_continue(self, service_id: str, clock_ms: int) -> None:
        if (forget_ms := self._absent.by_service.get(service_id)) is not None:
            if forget_ms <= clock_ms:
                self._forget(service_id)
            else:
                self._end_absence(service_id)
        # Stored at once, because a restore from a backup resets the registration times of instances.
        if service_id not in self.by_service:
            self.by_service[service_id] = Lifetime(clock_ms, clock_ms, 1)

    def on_stopped_serving(self, service_id: str, state: State) -> None:
        if state.log_format >= self.since_format:
            self._served_ms[service_id] = state.clock_ms

    def on_remove(self, record: Record, cause: Cause, state: State) -> None:
        if state.log_format >= self.since_format and cause == "unregistered" and not record.failing:
            self.note_alive(record, state.clock_ms)
        elif state.log_format >= formats.LOSSES:
            self.note_alive(record, record.granted_ms if record.permanent else renewed_ms(record))

    def note_alive(self, record: Record, seen_ms: int) -> Lifetime:
        """Merge an instance's lifetime into that of its service."""
        service_id = record.service_id
        known = self.by_service.get(service_id) or Lifetime(record.granted_ms, record.granted_ms, 1)
        count = len(self._catalog.index.service(service_id) or ())
        lifetime = Lifetime(
            min(known.since_ms, record.granted_ms), max(known.seen_ms, seen_ms), max(known.peak_instances, count)
        )
        self.by_service[service_id] = lifetime
        return lifetime

    def note_absent(self, service_id: str, state: State) -> None:
        """Note that the last own instance of a service has left."""
        if state.log_format < self.since_format:
            self._forget(service_id)
            return
        self._end_absence(service_id)
        self._begin_absence(service_id, state.clock_ms + GAP_MS_MAX + 1)

    # Retention

    def needs_clock(self) -> bool:
        return bool(self._absent.by_service)

    def advance(self, state: State) -> None:
        if state.enters_format(self.since_format):
            self._store_registration_times()
        if self._absent.by_service:
            for service_id in self._absent.due(state.clock_ms):
                self._forget(service_id)

    def _store_registration_times(self) -> None:
        """Give the services from earlier formats the lifetimes that ``on_stored`` would have begun."""
        for service_id in sorted(self._catalog.index.ids()):
            records = [each for each in self._catalog.index.service(service_id) or () if each.source == "own"]
            if records:
                first = min(records, key=lambda record: record.granted_ms)
                self.note_alive(first, first.granted_ms)

    def make_room(self) -> None:
        """Enforce ``BYTES_MAX``, after calls of ``note_absent``. Frees a tenth of the room, because sorting is slow."""
        if self._absent_bytes <= BYTES_MAX:
            return
        ranked = sorted(self._absent.by_service, key=lambda each: (-self.by_service[each].duration_s, each))
        while self._absent_bytes > BYTES_MAX * 9 // 10:
            self._forget(ranked.pop())

    def _forget(self, service_id: str) -> None:
        self._end_absence(service_id)
        self.by_service.pop(service_id, None)
        self._served_ms.pop(service_id, None)

    def _begin_absence(self, service_id: str, forget_ms: int) -> None:
        self._absent.put(service_id, forget_ms)
        self._absent_bytes += _size(service_id)

    def _end_absence(self, service_id: str) -> None:
        if service_id in self._absent.by_service:
            self._absent.discard(service_id)
            self._absent_bytes -= _size(service_id)

    # Digests, snapshots and backups

    def digest(self, state: State) -> Mapping[str, object]:
        return {"lifetimes": (len(self._served_ms), self._absent_bytes)}

    def freeze(self, state: State) -> Section:
        served, absent = list(self._served_ms.items()), list(self._absent.by_service.items())
        return Section(chain([(len(served), len(absent))], served, absent))

    def restore(self, reader: SectionReader, state: State) -> None:
        served_count, absent_count = reader.row(tuple[int, int])
        self._served_ms = dict(reader.row(tuple[str, int]) for _ in range(served_count))
        for _ in range(absent_count):
            self._begin_absence(*reader.row(tuple[str, int]))

    def on_new_cluster(self, saved_at_ms: int, state: State) -> None:
        self._served_ms.clear()  # the lease clock stands still in a backup, so these times may be long past


def _size(service_id: str) -> int:
    return max(ROW_BYTES_MIN, len(service_id.encode()))
