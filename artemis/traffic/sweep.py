"""The sweep hides and shows the instances that pull-outs affect, over several log entries if they are many.

A pull-out (an operator's drain) is stored at once and applies to all later registrations. So when the sweep reaches a
service or machine, it only has to check the records that exist then. It compares each record with the current
pull-outs, and a later command simply queues the same records again.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from msgspec import Struct
from msgspec.structs import astuple

from artemis import formats
from artemis.access.actor import Actor
from artemis.access.attribution import stored_fields
from artemis.catalog.part import Catalog, machine_bucket
from artemis.catalog.worker_ids import worker_prefix
from artemis.model import Cause, Instance, InstanceKey, Record, canonical
from artemis.part import Part, Section, SectionReader, State
from artemis.traffic.model import Target

SEARCHED_MAX = 2_000
"""Total ``weight`` of the records that the commands of one log entry may check immediately. The deferred sweep checks
half as much per entry. Part of the log format."""
IDS_PER_WEIGHT = 100
"""The search for worker processes counts one unit of ``weight`` for this many instances of the service. Part of the log
format."""

SweepUnit = str | int
"""A unit of queued work: a canonical service id or a ``machine_bucket``. Each is queued at most once, which bounds the
queue."""

_SEARCHING_SERVICE = ("zone", "group", "whole-group")
"""The kinds of targets for which all records of their service are searched."""
_CAUSES: tuple[Cause, Cause] = ("pulled-out", "brought-back")


def weight(record: Record | None) -> int:
    """The work of decoding a record, in instances of typical size."""
    return 1 if record is None else 1 + len(record.encoded) // 512


class _Row(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The sweep in a snapshot."""

    units: dict[SweepUnit, None]
    lease_ids: list[int]
    queued: int
    actor: Actor | None = None


class Sweep(Part):
    """The part that queues services and machines whose records are still to be checked. Truthy while work is queued."""

    name = "sweep"
    since_format = 5

    def __init__(self, state: State) -> None:
        self._units: dict[SweepUnit, None] = {}
        """Units that have not been started, the oldest first."""
        self._lease_ids: list[int] = []
        """The lease ids still to check in the current unit, in reverse order."""
        self.queued = 0
        """Number of units that were ever queued."""
        self._actor: Actor | None = None
        """The actor of the commands that queued the pending units. None if there were several actors."""

    def __len__(self) -> int:
        return len(self._units) + bool(self._lease_ids)

    @property
    def finished(self) -> int:
        """Number of finished units.

        A command has taken full effect once this reaches the value that ``queued`` had right after the command.
        """
        return self.queued - len(self)

    def start(self, targets: Collection[Target], state: State, *, later: bool = False) -> None:
        """Hide or show the instances of canonical targets. Queues the work if it is too large or ``later`` is set."""
        if not targets:
            return
        # Each record is checked against all pull-outs. While another actor's work is queued, a change could be due to
        # either actor, so it is attributed to nobody. The operation log still names both.
        actor = state.actor if not self or self._actor == state.actor else None
        catalog = state.part(Catalog)
        if any(target.is_whole_zone for target in targets) and state.log_format >= formats.WIDE_TARGETS:
            # There is no index by zone, so queue every local service. Only targets in imported services then remain.
            waiting = len(self._units)
            self._units.update(dict.fromkeys(catalog.index.ids()))
            self.queued += len(self._units) - waiting
            self._actor = actor
            targets = [target for target in targets if state.reserved.region_of(target.service_id)]
        if state.log_format < self.since_format or (not later and _fits(targets, catalog, state)):
            with state.acting_as(actor):
                for record, instance in _matching(targets, catalog, workers=state.log_format >= formats.TARGET_ALIASES):
                    _refresh(record, instance, catalog, state)
            return
        for target in targets:
            if target.kind == "server" or catalog.copies.service(target.service_id) is not None:
                unit = machine_bucket(target.name) if target.kind == "server" else target.service_id
                self.queued += unit not in self._units
                self._units[unit] = None
                self._actor = actor

    def has_work(self, clock_ms: int) -> bool:
        return bool(self._units or self._lease_ids)

    def advance(self, state: State) -> None:
        if self._units or self._lease_ids:
            with state.acting_as(self._actor):
                self._check_next_records(state)

    def _check_next_records(self, state: State) -> None:
        room = SEARCHED_MAX // 2
        while room > 0 and (self._units or self._lease_ids):
            catalog = state.part(Catalog)
            if not self._lease_ids:
                unit = next(iter(self._units))
                del self._units[unit]
                self._lease_ids = _lease_ids_of(unit, catalog, state)[::-1]
            record = catalog.with_epoch(self._lease_ids.pop()) if self._lease_ids else None
            room -= weight(record)
            if record is not None:
                state.work += weight(record)
                _refresh(record, record.instance, catalog, state)

    def digest(self, state: State) -> Mapping[str, object]:
        return {"sweep_queued": self.queued, "sweep_units": len(self), "sweep_leases": len(self._lease_ids)}

    def freeze(self, state: State) -> Section:
        row = _Row(self._units.copy(), self._lease_ids.copy(), self.queued, self._actor)
        return Section([stored_fields(row)])

    def restore(self, reader: SectionReader, state: State) -> None:
        self._units, self._lease_ids, self.queued, self._actor = astuple(reader.row(_Row))


def _refresh(record: Record, instance: Instance, catalog: Catalog, state: State) -> None:
    """Hide or show a record according to the pull-outs."""
    revision = state.revision
    catalog.refresh(record, instance, _CAUSES, state)
    if state.observer is not None and state.revision > revision:
        state.observer.swept(revision + 1, instance, record.key)


def candidates(target: Target, catalog: Catalog, *, derived: bool = True, workers: bool = True) -> Sequence[Record]:
    """The records of a canonical target, and possibly others. Decodes no instance. Not for a whole zone.

    ``derived``: a server target also matches the host of an instance's URL. ``workers``: an instance target also
    matches the instance's worker processes. Older log formats pass False.
    """
    if target.kind == "server":
        return list(catalog.in_bucket(machine_bucket(target.name), derived=derived))
    if target.kind == "instance" and workers:
        index = catalog.copies.index_of(target.service_id)
        found = index.with_id_or_prefix(target.service_id, target.name, worker_prefix(target.name))
        return [each for each in found if each.service_key.region_id == target.region_id and each.source != "failover"]
    if target.kind == "instance":
        key = InstanceKey(target.region_id, target.service_id, target.name)
        record = catalog.copies.index_of(key.service_id).find(key)
        return () if record is None or record.source == "failover" else (record,)
    service = catalog.copies.service(target.service_id)
    if service is not None and target.service_id in catalog.copies.failover_counts:
        return [record for record in service if record.source != "failover"]
    return () if service is None else service.all_records


def _fits(targets: Iterable[Target], catalog: Catalog, state: State) -> bool:
    """Whether the current entry has room to search ``targets``. Adds that work to ``state.work``."""
    searched = {each.service_id if each.kind in _SEARCHING_SERVICE else each: each for each in targets}
    derived = state.log_format >= formats.WIDE_TARGETS
    workers = state.log_format >= formats.TARGET_ALIASES
    if workers:
        for target in searched.values():
            if target.kind == "instance":
                state.work += len(catalog.copies.service(target.service_id) or ()) // IDS_PER_WEIGHT
    records = (
        record for each in searched.values() for record in candidates(each, catalog, derived=derived, workers=workers)
    )
    while state.work <= SEARCHED_MAX and (record := next(records, None)) is not None:
        state.work += weight(record)
    return state.work <= SEARCHED_MAX


def _matching(targets: Iterable[Target], catalog: Catalog, *, workers: bool) -> Iterator[tuple[Record, Instance]]:
    """Each record that a pull-out of ``targets`` may affect, once, with its instance. Searches each service once."""
    seen = set[int]()
    zones: dict[str, set[str | None]] = {}  # None stands for all zones
    for target in targets:
        if target.kind in _SEARCHING_SERVICE:
            zones.setdefault(target.service_id, set()).add(None if target.kind == "whole-group" else target.zone_id)
            continue
        found: Sequence[Record]
        if target.kind == "server":
            found = _by_key(catalog.at_machine(target.name))
        else:
            found = candidates(target, catalog, workers=workers)
        for record in found:
            if record.lease_id not in seen:
                seen.add(record.lease_id)
                yield record, record.instance
    for service_id, zone_ids in zones.items():
        service = catalog.copies.service(service_id)
        if service is None:
            continue
        for record in service.all_records:
            instance = record.instance
            if (None in zone_ids or canonical(instance.zone_id) in zone_ids) and record.lease_id not in seen:
                yield record, instance


def _by_key(records: Iterable[Record]) -> list[Record]:
    """Sort a machine's records by key, so that all nodes assign revisions to them in the same order."""
    return sorted(records, key=lambda record: astuple(record.key))


def _lease_ids_of(unit: SweepUnit, catalog: Catalog, state: State) -> list[int]:
    """The lease ids of a unit, in the same order on all nodes."""
    if isinstance(unit, int):
        records = catalog.in_bucket(unit, derived=state.log_format >= formats.WIDE_TARGETS)
        return sorted(record.lease_id for record in records)
    service = catalog.copies.service(unit)
    return [] if service is None else [record.lease_id for record in service.all_records]
