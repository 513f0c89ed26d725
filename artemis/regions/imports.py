"""Imports: this cluster's copies of the services of other regions, and the state of each link."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import chain, islice
from typing import Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from artemis.catalog import section
from artemis.catalog.part import Catalog, InstanceLedger
from artemis.catalog.services import ServiceIndex, ServiceView
from artemis.errors import DataDamaged
from artemis.model import ForeignRegistration, Instance, InstanceKey, Record, encode_instance, identity, key_of
from artemis.outcomes import Configured, Imported, Outcome, RefusalReason, Refused, Stored
from artemis.part import Ledger, Part, Plan, Section, SectionReader, State
from artemis.regions.commands import (
    BATCH_CHANGES_MAX,
    IMPORT_BYTES_MAX,
    IMPORTS_MAX,
    Confirmation,
    DeleteImport,
    ImportBatch,
    ImportLimitIs,
    LinkIs,
    LinkSettings,
    MarkImported,
    PutImport,
    RemoteChange,
    RemoteDelete,
    split_mark,
)
from artemis.regions.ids import imported_instance, imported_key, is_region_name
from artemis.traffic.part import Traffic

STALE_AFTER_MS = 15_000
"""A link becomes stale this long, on the lease clock, after its copy was last confirmed as up to date. Part of the log
format."""
REMOVALS_MAX = 250
"""Maximum number of records of deleted imports to remove per log entry. Part of the log format."""

LinkState = Literal["current", "stale", "syncing"]


class Import(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The state of the link to one region."""

    name: str
    link: LinkSettings
    step: int
    """A sequence number that changes with every command for this import, and never repeats. A batch must carry the
    current value, so it is applied at most once."""
    step_ms: int
    """Lease-clock time of the last change of ``step``."""
    member: str | None = None
    """The member that committed the last batch."""
    cursor: str | None = None
    """None until the first copy is complete, and during a resync."""
    revision: int = 0
    """The exporter's revision at the last cursor."""
    confirmed: Confirmation | None = None
    stale: bool = True
    """Whether the copy was not confirmed within ``STALE_AFTER_MS``, or not since a restore. Lookups then flag its
    instances as ``held`` (possibly dead)."""
    removing: bool = False
    skipped: int = 0
    """Number of puts that counted as deletes because the instance was too large."""

    def state(self, clock_ms: int) -> LinkState:
        """The state to report. A resync that makes no progress is ``stale``."""
        if self.cursor is None and not self.removing and clock_ms < self.step_ms + STALE_AFTER_MS:
            return "syncing"
        return "stale" if self.stale else "current"

    def is_overdue(self, clock_ms: int) -> bool:
        return self.confirmed is None or clock_ms >= self.confirmed.clock_ms + STALE_AFTER_MS


class _Write(NamedTuple):
    """A remote change in local terms. Without an instance, it is a delete."""

    key: InstanceKey
    instance: Instance | None = None
    encoded: bytes = b""
    foreign: ForeignRegistration | None = None

    @property
    def size(self) -> int:
        return len(self.encoded) + (0 if self.foreign is None else self.foreign.size)


class LinkLedger(Ledger):
    """Counts the steps of a transaction that change imports.

    A transaction may have only one such step, and then no instance writes: the step is validated against the imports
    and local instance ids from before the transaction.
    """

    count = 0

    def refusal(self, plan: Plan, state: State) -> RefusalReason | None:
        return "invalid" if self.count > 1 or plan.ledger(InstanceLedger).sizes else None


class Imports(Part):
    """The part that holds the imports. Their records are in ``Catalog.copies``."""

    name = "imports"
    since_format = 6
    commands = (PutImport, DeleteImport, ImportBatch, MarkImported)
    steps = (PutImport, DeleteImport)
    conditions = (ImportLimitIs, LinkIs)

    def __init__(self, state: State) -> None:
        self._catalog = state.part(Catalog)
        self._copies = self._catalog.copies
        self.by_name: dict[str, Import] = {}
        """The oldest first. Read only."""
        self._last_step = 0

    # Queries

    def instance_count(self, name: str) -> int:
        return self._copies.indexes[name].instance_count

    def size_bytes(self, name: str) -> int:
        return self._copies.indexes[name].size_bytes

    def service_ids(self, name: str) -> list[str]:
        """The canonical ids of the services of an import, with ``@name``."""
        return self._copies.indexes[name].ids()

    def frozen_services(self, name: str) -> list[ServiceView]:
        """Frozen views of the services of an import, even if nothing is listed. ``held`` is not filled in."""
        return self._copies.indexes[name].freeze()

    def marked(self, name: str) -> list[Record]:
        """The records of an import that have a mark, in an order that differs between nodes."""
        return list(self._copies.marked.get(name, {}).values())

    def would_change(self, name: str, change: RemoteChange) -> bool:
        """Whether a batch with this change would alter the copy now."""
        write = self._write_of(change, name)
        record = self._copies.indexes[name].find(write.key)
        if record is None:
            return write.instance is not None
        return (record.encoded, record.foreign) != (write.encoded, write.foreign)

    @property
    def records_digest(self) -> int:
        """A digest of all imported records."""
        return sum(index.digest for index in self._copies.indexes.values()) % 2**64

    # Applying the log

    def execute(self, command: PutImport | DeleteImport | ImportBatch | MarkImported, state: State) -> Outcome:
        match command:
            case ImportBatch():
                return self._apply_batch(command, state)
            case MarkImported():
                return self._mark(command, state)
            case PutImport() | DeleteImport():
                if reason := self._refusal(command, state):
                    return Refused(state.revision, reason)
                return self._put(command, state) if isinstance(command, PutImport) else self._delete(command, state)

    def _refusal(self, command: PutImport | DeleteImport, state: State) -> RefusalReason | None:
        name, former = command.name, self.by_name.get(command.name)
        if isinstance(command, DeleteImport):
            is_needed = former is not None and any(part.needs_import(name) for part in state.mirroring_parts)
            return "in-use" if is_needed else None
        if former is not None:
            return "conflict" if former.removing else None
        if not is_region_name(name):
            return "invalid"
        if len(self.by_name) >= IMPORTS_MAX:
            return "quota"
        logical = state.part(Traffic).routing.logical
        ids = chain.from_iterable((key.service_id, key.name) for key in logical)
        in_use = self._catalog.uses_suffix(name) or any(each.endswith(f"@{name}") for each in ids)
        return "reserved" if in_use else None

    def _put(self, command: PutImport, state: State) -> Imported:
        former = self.by_name.get(command.name)
        if former is None:
            self._copies.add_region(command.name)
            former = Import(command.name, command.link, 0, 0)
        return Imported(state.revision, self._step(replace(former, link=command.link), state))

    def _delete(self, command: DeleteImport, state: State) -> Configured:
        if (former := self.by_name.get(command.name)) is not None:
            self._step(replace(former, removing=True, stale=True), state)
        return Configured(state.revision)

    def holds(self, condition: ImportLimitIs | LinkIs, state: State) -> bool:
        found = self.by_name.get(condition.name)
        if isinstance(condition, LinkIs):
            return found is not None and found.link == condition.link
        return condition.instances_max == (None if found is None else found.link.instances_max)

    def plan(self, step: PutImport | DeleteImport, plan: Plan, state: State) -> RefusalReason | None:
        plan.ledger(LinkLedger).count += 1
        return self._refusal(step, state)

    def perform(self, step: PutImport | DeleteImport, state: State) -> Stored:
        existed = step.name in self.by_name
        return Stored(self.execute(step, state).revision, existed)

    def _apply_batch(self, batch: ImportBatch, state: State) -> Imported | Refused:
        former = self.by_name.get(batch.name)
        if former is None or former.removing or former.step != batch.step:
            return Refused(state.revision, "conflict")
        if len(batch.changes) > BATCH_CHANGES_MAX:
            return Refused(state.revision, "quota")
        index = self._copies.indexes[batch.name]
        writes = [self._write_of(change, batch.name) for change in batch.changes]
        if _exceeds_bounds(writes, index, former.link.instances_max):
            return Refused(state.revision, "quota")
        for write in writes:
            if write.instance is not None:
                self._copies.put_import(write.instance, write.encoded, write.foreign, state)
            elif (record := index.find(write.key)) is not None:
                self._copies.remove_import(record, None, state)
        deletes = sum(isinstance(change, RemoteDelete) for change in batch.changes)
        skipped = sum(write.instance is None for write in writes) - deletes
        updated = replace(_after_batch(former, batch, state.clock_ms), skipped=former.skipped + skipped)
        return Imported(state.revision, self._step(updated, state))

    def _mark(self, command: MarkImported, state: State) -> Imported | Refused:
        former = self.by_name.get(command.name)
        if former is None or former.removing or former.step != command.step:
            return Refused(state.revision, "conflict")
        if len(command.marks) > BATCH_CHANGES_MAX:
            return Refused(state.revision, "quota")
        index = self._copies.indexes[command.name]
        for each in command.marks:
            if (record := index.find(self._write_of(RemoteDelete(each.key), command.name).key)) is not None:
                verdict, no_share = split_mark(each.mark)
                self._copies.mark_import(record, verdict, state, no_share=no_share)
        return Imported(state.revision, self._step(former, state))

    def _write_of(self, change: RemoteChange, region: str) -> _Write:
        if isinstance(change, RemoteDelete):
            key = change.key
            return _Write(imported_key(identity(key.region_id, key.service_id, key.instance_id), region))
        instance = imported_instance(change.instance, region)
        # The exporter sends only instances that it lists, so the copy is never drained.
        foreign = None if change.foreign is None else replace(change.foreign, drained=False)
        write = _Write(key_of(instance), instance, encode_instance(instance), foreign)
        # The ``@region`` suffixes do not count, so that regions with the same quota accept the same instances.
        most = self._catalog.quota.instance_bytes
        too_large = write.size > most and write._replace(encoded=encode_instance(change.instance)).size > most
        return _Write(write.key) if too_large else write

    def _step(self, updated: Import, state: State) -> int:
        """Store an import with a new ``step``, and return that step."""
        self._last_step += 1
        self._store(replace(updated, step=self._last_step, step_ms=state.clock_ms))
        return self._last_step

    def _store(self, updated: Import) -> None:
        self.by_name[updated.name] = updated
        self._publish_staleness()

    def _publish_staleness(self) -> None:
        self._copies.stale_regions = frozenset([each.name for each in self.by_name.values() if each.stale])

    def needs_clock(self) -> bool:
        return bool(self.by_name)

    def has_work(self, clock_ms: int) -> bool:
        for each in self.by_name.values():  # noqa: SIM110 (the leader asks in every iteration of its event loop)
            if each.removing or (not each.stale and each.is_overdue(clock_ms)):
                return True
        return False

    def advance(self, state: State) -> None:
        if not self.by_name or not self.has_work(state.clock_ms):
            return
        room = REMOVALS_MAX
        for each in list(self.by_name.values()):
            if each.removing:
                room -= self._remove_records(each.name, room, state)
            elif not each.stale and each.is_overdue(state.clock_ms):
                self._store(replace(each, stale=True))

    def _remove_records(self, name: str, most: int, state: State) -> int:
        """Remove up to ``most`` records of an import, and return their number. Drop the import once it is empty."""
        index = self._copies.indexes[name]
        records: list[Record] = list(islice(chain.from_iterable(index), most))
        for record in records:
            self._copies.remove_import(record, "unlinked", state)
        state.work += len(records)
        if not index.instance_count:
            self._copies.drop_region(name)
            del self.by_name[name]
            self._publish_staleness()
        return len(records)

    # Digests, snapshots and backups

    def digest(self, state: State) -> Mapping[str, object]:
        indexes = [(index.digest, index.hidden_count) for index in self._copies.indexes.values()]
        # Left out while there are no marks, as before log format 7.
        marks = [self._copies.marks_digest] if self._copies.marks_digest else []
        return {"imports": [self._last_step, list(self.by_name.values()), indexes, *marks]}

    def freeze(self, state: State) -> Section:
        """The section has a row with the last step and the number of imports, then each import's row and services."""
        rows: list[Iterable[object]] = [[(self._last_step, len(self.by_name))]]
        for each in self.by_name.values():
            index = self._copies.indexes[each.name]
            rows.append([(each, len(index), index.digest)])
            rows.append(section.rows(index.freeze(), index.deadlines_ms(), {}, state.log_format))
        return Section(chain.from_iterable(rows))

    def restore(self, reader: SectionReader, state: State) -> None:
        self._last_step, count = reader.row(tuple[int, int])
        for _ in range(count):
            restored, service_count, digest = reader.row(tuple[Import, int, int])
            index = self._copies.add_region(restored.name)
            for record, _, _ in section.read(reader, service_count, index):
                if record.source != "import" or state.reserved.region_of(record.service_id) != restored.name:
                    raise DataDamaged(f"snapshot: the import {restored.name!r} holds a record of another source")
            if index.digest != digest:
                raise DataDamaged(f"snapshot: the digest of the import {restored.name!r} does not match")
            self._copies.count_restored(restored.name)
            self._store(restored)

    def on_new_cluster(self, saved_at_ms: int, state: State) -> None:
        """Mark every link as stale: the lease clock does not show the age of the backup. Cursors stay valid."""
        for each in list(self.by_name.values()):
            self._store(replace(each, stale=True, member=None))


def _exceeds_bounds(writes: list[_Write], index: ServiceIndex, instances_max: int) -> bool:
    """Whether ``writes`` would grow the import's instance count or size to above its limit."""
    added = growth = 0
    for write in {write.key: write for write in writes}.values():
        record = index.find(write.key)
        added += (write.instance is not None) - (record is not None)
        growth += write.size - (0 if record is None else record.size)
    too_many = added > 0 and index.instance_count + added > instances_max
    return too_many or (growth > 0 and index.size_bytes + growth > IMPORT_BYTES_MAX)


def _after_batch(former: Import, batch: ImportBatch, clock_ms: int) -> Import:
    updated = replace(former, member=batch.member, cursor=batch.cursor)
    if batch.urls and not former.link.pinned:
        updated = replace(updated, link=replace(former.link, urls=batch.urls))
    if batch.cursor is None:
        return updated
    updated = replace(updated, revision=batch.revision)
    if batch.confirmed is None:
        return updated
    # Clamp to the present: a confirmation in the future would keep a disconnected link from becoming stale.
    confirmed = replace(batch.confirmed, clock_ms=min(batch.confirmed.clock_ms, clock_ms))
    updated = replace(updated, confirmed=confirmed)
    return replace(updated, stale=updated.is_overdue(clock_ms))
