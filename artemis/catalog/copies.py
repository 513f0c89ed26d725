"""Records that are copies of instances in other regions: imports, and the failover records that mirror them.

Each imported region has its own ``ServiceIndex``, so whatever lists or counts the catalog's index leaves imports out.
Failover records are in the catalog's index, among the instances of their service. Neither kind has a lease, checks,
a tombstone or an entry in the index of machines. ``artemis.regions`` decides which copies exist.

The exporting region may *mark* an instance as ``held`` (unresponsive, but kept listed by self-preservation) or
``warning``. The copies carry the mark as the verdict of one check of the type ``MARK_TYPE``, so that views show it as
they show a local verdict.

The exporter also marks the instances to which its canary rule gives no share. Their copies get the metadata entry
``weight=0``, because watches do not show marks, but every view and client knows that this weight is only a last resort.
The note of the mark's check records that, with the weight to restore.
"""

from __future__ import annotations

from collections import Counter
from zlib import crc32

from msgspec.structs import replace

from artemis import formats
from artemis.catalog.roles import Roles, without_election, without_marks
from artemis.catalog.services import ServiceIndex, ServiceView
from artemis.changes import ChangeHistory, InstanceChangeType
from artemis.leases.part import Leases
from artemis.model import (
    DEADLINE_MS_MAX,
    Cause,
    CheckStatus,
    FailoverRecord,
    ForeignRegistration,
    ImportedRecord,
    Instance,
    InstanceHealth,
    InstanceKey,
    Record,
    Verdict,
    canonical,
    encode_instance,
    is_serving,
    key_of,
)
from artemis.part import State

MARK_TYPE = "exporter"
# These texts are part of the log format.
_NO_SHARE = "no share in its region"
_OWN_WEIGHT = "; own weight: "


def mark_of(record: Record) -> Verdict | None:
    """The verdict in the mark of an imported or failover record. ``passing`` if it only lacks a share."""
    return None if record.health is None else record.health.checks[0].verdict


def is_without_share(record: Record) -> bool:
    """Whether a record is a copy of an instance to which its own region gives no traffic share."""
    return record.source != "own" and bool(_note_of(record))


class Copies:
    """The imported and failover records of the catalog."""

    def __init__(self, local: ServiceIndex, roles: Roles, state: State) -> None:
        self._local = local
        self._roles = roles
        self._leases: Leases[Record] = state.part(Leases)
        self._reserved = state.reserved
        self.indexes: dict[str, ServiceIndex] = {}
        """The services of each imported region. Read only."""
        self.by_epoch: dict[int, Record] = {}
        """Imported records by ``lease_id``. Read only."""
        self.up = Counter[str]()
        """Number of serving instances of each imported service. Read only."""
        self.up_but_held = Counter[str]()
        """Per service, how many of the instances counted in ``up`` are marked as held. Read only."""
        self.marked: dict[str, dict[int, Record]] = {}
        """The imported records that have a mark, by region and ``lease_id``. Read only."""
        self.marks_digest = 0
        self.held_counts = Counter[str]()
        """Number of imported records that are marked as held, listed or not, by service. Read only."""
        self.failover_counts = Counter[str]()
        """Number of failover records by service. Read only."""
        self.failover_sizes = Counter[str]()
        """Size of the failover records by service. Read only."""
        self.failover_count = 0
        self.failover_bytes = 0
        self._stale: frozenset[str] = frozenset()
        self._held: dict[str, frozenset[int]] = {}
        """Cached results of ``held_ids``, for services that have copies."""

    def index_of(self, service_id: str) -> ServiceIndex:
        """The index to which a service (canonical id) belongs, whether or not the service exists."""
        region = self._reserved.region_of(service_id) if self.indexes else None
        return self._local if region is None else self.indexes[region]

    # Regions

    def add_region(self, region: str) -> ServiceIndex:
        """Reserve the ids that end in ``@region``, and create the region's index.

        A local service with such an id must have no instances. It moves to the new index with its routes.
        """
        index = self.indexes[region] = ServiceIndex()
        self._reserved.regions.add(region)
        for service_id in self._local.ids():
            if service_id.endswith(f"@{region}"):
                self._local.move_routes(service_id, index)
        return index

    def drop_region(self, region: str) -> None:
        """Release the ids of a region that has no records left."""
        index = self.indexes.pop(region)
        self._reserved.regions.remove(region)
        self.marked.pop(region, None)
        for service_id in index.ids():
            index.move_routes(service_id, self._local)

    @property
    def stale_regions(self) -> frozenset[str]:
        """The regions whose imported data is stale. Lookups mark all their records as held."""
        return self._stale

    @stale_regions.setter
    def stale_regions(self, regions: frozenset[str]) -> None:
        if regions != self._stale:
            self._stale = regions
            self._held.clear()

    def held_ids(self, service_id: str, view: ServiceView) -> frozenset[int]:
        """Lease ids of the held copies in the current view of a service (canonical id)."""
        may_have_any = service_id in self.failover_counts or service_id in self.held_counts
        if not may_have_any and self._reserved.region_of(service_id) not in self._stale:
            return frozenset()
        ids = self._held.get(service_id)
        if ids is None:
            ids = frozenset([record.lease_id for record in view if is_held_copy(record, self._stale)])
            if ids or service_id in self.failover_counts:
                self._held[service_id] = ids
        return ids

    # Changing records

    def put_import(self, instance: Instance, encoded: bytes, foreign: ForeignRegistration | None, state: State) -> None:
        """Store an instance whose ids name its region, unless an equal one is stored."""
        key = key_of(instance)
        replaced = self.index_of(key.service_id).find(key)
        note = ""
        if replaced is not None:
            if is_without_share(replaced) and replaced.instance.group_id == instance.group_id:
                # The importer would set this mark again, but the instance would get requests until then.
                instance, note = _without_share(instance)
                encoded = encode_instance(instance)
            if replaced.encoded == encoded and replaced.foreign == foreign and _note_of(replaced) == note:
                return
        self._store_import(instance, encoded, foreign, replaced, _mark_checks(None, note, state), state)

    def _store_import(
        self,
        instance: Instance,
        encoded: bytes,
        foreign: ForeignRegistration | None,
        replaced: Record | None,
        checks: tuple[CheckStatus, ...],
        state: State,
    ) -> None:
        key = key_of(instance)
        index = self.index_of(key.service_id)
        if replaced is not None:
            self._count_import(replaced, index, -1)
        hidden = state.hides(instance, key)
        record = self._store(ImportedRecord, key, encoded, foreign, replaced, None, state, hidden=hidden)
        if checks:
            record.health = InstanceHealth(checks, hidden)
        index.put(key, record, instance.service_id, replaced, hidden=hidden)
        self._count_import(record, index, 1)
        _notify(key, state)

    def remove_import(self, record: Record, cause: Cause | None, state: State) -> None:
        key, index = record.key, self.index_of(record.service_id)
        self._count_import(record, index, -1)
        index.remove(key, record, _publish("delete", record, cause, state, hidden=index.hides(record)))
        _notify(key, state)

    def refresh_import(self, record: Record, instance: Instance, causes: tuple[Cause, Cause], state: State) -> None:
        """Hide or show an imported record according to ``State.hides``.

        ``causes``: the cause to publish if the record becomes hidden, and the cause if it becomes visible.
        """
        key, index = record.key, self.index_of(record.service_id)
        hidden = state.hides(instance, key)
        if hidden == index.hides(record):
            return
        self._count_import(record, index, -1)
        revision = _publish("delete" if hidden else "new", record, causes[0] if hidden else causes[1], state)
        refreshed = record
        if record.health is not None:
            refreshed = replace(record, health=InstanceHealth(record.health.checks, hidden))
        index.replace(record, refreshed, revision, hidden=hidden)
        self._count_import(refreshed, index, 1)
        _notify(key, state)

    def mark_import(self, record: Record, mark: Verdict | None, state: State, *, no_share: bool) -> None:
        """Set or remove the mark of an imported record."""
        if no_share != is_without_share(record):
            instance, note = _without_share(record.instance) if no_share else (_as_exported(record), "")
            checks = _mark_checks(mark, note, state)
            self._store_import(instance, encode_instance(instance), record.foreign, record, checks, state)
            return
        checks = _mark_checks(mark, _note_of(record), state)
        if mark_of(record) == (checks[0].verdict if checks else None):
            return
        index = self.index_of(record.service_id)
        self._count_import(record, index, -1)
        self._count_import(_set_checks(record, checks, index, state), index, 1)
        _notify(record.key, state)

    def put_failover(self, source: Record, instance: Instance, state: State) -> None:
        """Store ``instance`` as the failover record of the import ``source``, unless an equal one is stored."""
        key, foreign = key_of(instance), source.foreign
        if state.log_format >= formats.WEIGHTED_FAILOVER:
            # Also remove a tag that the instance has set itself, as Patroni does.
            instance = instance.replace(metadata=without_marks(instance.metadata))
        if state.log_format >= formats.FAILOVER_WITHOUT_ROLE:
            # The primary of another region is not the primary of this service.
            instance = self._roles.present(key, without_election(instance))
        encoded = encode_instance(instance)
        replaced = self._local.find(key)
        if replaced is not None:
            if replaced.encoded == encoded and replaced.foreign == foreign:
                if replaced.health != source.health:
                    self._held.pop(key.service_id, None)
                    _set_checks(replaced, () if source.health is None else source.health.checks, self._local, state)
                return
            self.count_failover(replaced, -1)
        cause: Cause | None = "failover" if replaced is None else None
        record = self._store(FailoverRecord, key, encoded, foreign, replaced, cause, state, hidden=False)
        record.health = source.health
        # Keep the letter case of the local service's id, whatever case the other region uses.
        service = self._local.service(key.service_id)
        self._local.put(key, record, (instance if service is None else service).service_id, replaced, hidden=False)
        self.count_failover(record, 1)
        for part in state.serving_parts:
            part.on_failover(key.service_id, state)

    def remove_failover(self, record: Record, cause: Cause | None, state: State) -> None:
        self.count_failover(record, -1)
        self._roles.registered.pop(record.key, None)
        self._local.remove(record.key, record, _publish("delete", record, cause, state))
        for part in state.serving_parts:
            part.on_failover(record.service_id, state)

    def _store(
        self,
        kind: type[Record],
        key: InstanceKey,
        encoded: bytes,
        foreign: ForeignRegistration | None,
        replaced: Record | None,
        cause: Cause | None,
        state: State,
        *,
        hidden: bool,
    ) -> Record:
        """Make a record with a new lease id and revision, and publish its change. The caller adds it to its index."""
        index, epoch = self.index_of(key.service_id), self._leases.next_id
        self._leases.next_id += 1
        service_key, revision = index.service_key_of(key), state.revision + 1
        record = kind(
            encoded, service_key, key.instance_id, epoch, revision, 0, state.clock_ms, DEADLINE_MS_MAX, foreign
        )
        if replaced is None or hidden == index.hides(replaced):
            _publish("new" if replaced is None else "change", record, cause, state, hidden=hidden)
        elif hidden:  # the instance moved into a zone or group that an operator has drained
            _publish("delete", replaced, "pulled-out", state)
        else:
            _publish("new", record, "brought-back", state)
        if state.observer is not None:
            state.observer.registered(record)
        return record

    # Derived counts

    def count_restored(self, region: str) -> None:
        """Count the records that a snapshot has put into the index of a region."""
        index = self.indexes[region]
        for service in index:
            for record in service:
                self._count_import(record, index, 1)

    def _count_import(self, record: Record, index: ServiceIndex, sign: int) -> None:
        """Count a record that is in ``index`` (``sign`` 1), or stop counting it (-1)."""
        self._held.pop(record.service_id, None)
        if sign > 0:
            self.by_epoch[record.lease_id] = record
        else:
            del self.by_epoch[record.lease_id]
        mark = mark_of(record)
        if is_serving(record.instance, pulled_out=index.hides(record)):
            add_count(self.up, record.service_id, sign)
            if mark == "held":
                add_count(self.up_but_held, record.service_id, sign)
        if mark is not None:
            self._count_mark(record, mark, sign)

    def _count_mark(self, record: Record, mark: Verdict, sign: int) -> None:
        marked = self.marked.setdefault(record.imported_from or "", {})
        if sign > 0:
            marked[record.lease_id] = record
        else:
            del marked[record.lease_id]
        self.marks_digest += sign * crc32(f"{record.lease_id} {mark}{_note_of(record)}".encode())
        if mark == "held":
            add_count(self.held_counts, record.service_id, sign)

    def count_failover(self, record: Record, sign: int) -> None:
        """Count a failover record (``sign`` 1), or stop counting it (-1)."""
        self._held.pop(record.service_id, None)
        add_count(self.failover_counts, record.service_id, sign)
        add_count(self.failover_sizes, record.service_id, sign * record.size)
        self.failover_count += sign
        self.failover_bytes += sign * record.size

    def service(self, service_id: str) -> ServiceView | None:
        """The local or imported service with this id in any case."""
        service_id = canonical(service_id)
        return self.index_of(service_id).service(service_id)


def is_held_copy(record: Record, stale_regions: frozenset[str]) -> bool:
    """Whether lookups mark this imported or failover record as held: it has that mark, or its region is stale."""
    return record.source != "own" and (record.imported_from in stale_regions or mark_of(record) == "held")


def _mark_checks(mark: Verdict | None, note: str, state: State) -> tuple[CheckStatus, ...]:
    """The checks of a copy with this mark."""
    if mark is None and not note:
        return ()
    return (CheckStatus(0, MARK_TYPE, None, mark or "passing", state.at_ms, note=note),)


def _note_of(record: Record) -> str:
    """The note in the mark of a copy. Empty unless it is without a share."""
    return "" if record.health is None else record.health.checks[0].note


def _without_share(instance: Instance) -> tuple[Instance, str]:
    """An exported instance with the weight 0, and the note for its mark."""
    metadata = instance.metadata or {}
    weight = metadata.get("weight")
    note = _NO_SHARE if weight is None else f"{_NO_SHARE}{_OWN_WEIGHT}{weight}"
    return instance.replace(metadata={**metadata, "weight": "0"}), note


def _as_exported(record: Record) -> Instance:
    """The instance of a copy without a share, with its own weight again."""
    instance = record.instance
    metadata = dict(instance.metadata or {})
    _, has_weight, weight = _note_of(record).partition(_OWN_WEIGHT)
    if has_weight:
        metadata["weight"] = weight
    else:
        del metadata["weight"]
    return instance.replace(metadata=metadata or None)


def _set_checks(record: Record, checks: tuple[CheckStatus, ...], index: ServiceIndex, state: State) -> Record:
    """Replace a copy with one whose mark is ``checks``. The copy's visibility is unchanged, so watchers do not wake."""
    health = InstanceHealth(checks, index.hides(record))
    revision = state.part(ChangeHistory).copy_changed("change", record, "check-changed", True, state, health)
    marked = replace(record, health=health if checks else None)
    index.replace(record, marked, revision, hidden=health.pulled_out)
    return marked


def add_count(counts: Counter[str], name: str, amount: int) -> None:
    """Add to a count, and drop it at 0."""
    counts[name] += amount
    if not counts[name]:
        del counts[name]


def _publish(
    kind: InstanceChangeType, record: Record, cause: Cause | None, state: State, *, hidden: bool = False
) -> int:
    return state.part(ChangeHistory).copy_changed(kind, record, cause, hidden, state)


def _notify(key: InstanceKey, state: State) -> None:
    for part in state.mirroring_parts:
        part.on_import_changed(key, state)
