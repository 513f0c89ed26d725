"""Changes of services, and the ring buffers of recent changes from which watches and deltas are served.

Every event has its own revision. Each ``Source`` has its own ring, so that the changes of other regions, however many,
do not evict local changes. Other parts keep their events in rings of their own (``artemis.common.ring``).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import chain
from operator import attrgetter
from typing import ClassVar, Literal

import msgspec

from artemis import formats
from artemis.access.actor import Actor
from artemis.access.attribution import actor_size
from artemis.common.ring import Compacted as Compacted
from artemis.common.ring import Ring
from artemis.errors import DataDamaged
from artemis.model import (
    Cause,
    ChangeType,
    ForeignRegistration,
    Instance,
    InstanceHealth,
    InstanceKey,
    Record,
    Source,
    decode_instance,
    encode_instance,
)
from artemis.part import Part, Section, SectionReader, State

CHANGE_OVERHEAD_BYTES = 64
"""Fixed overhead that counts towards a ring's size limit, once per change and once per check status in the change."""

InstanceChangeType = Literal["new", "change", "delete"]

Sources = tuple[Source, ...]
OWN: Sources = ("own",)
"""The changes that a cluster exports."""
LOCAL: Sources = ("own", "failover")
"""The changes of local services, whose ids have no ``@region`` suffix."""
IMPORTED: Sources = ("import",)
ALL_SOURCES: Sources = ("own", "failover", "import")

_revision_of = attrgetter("revision")


class InstanceChange(msgspec.Struct, frozen=True, gc=False):
    """An instance appeared in lookups, changed, or disappeared from them."""

    revision: int
    type: InstanceChangeType
    key: InstanceKey
    encoded: bytes
    """The instance, as in ``Record.encoded``."""
    clock_ms: int
    """Time of the log entry on the replicated lease clock."""
    because: Cause | None = None
    """None for an ordinary registration, and for every change before log format 4."""
    address: str | None = None
    """IP address of the client that made the change."""
    hidden: bool = False
    """Watches do not get this change: the instance is hidden before and after it, or only its checks changed."""
    at_ms: int = 0
    """Wall clock of the log entry, in milliseconds since 1970. 0 before log format 4."""
    foreign: ForeignRegistration | None = None
    """The instance's registration in the format of the protocol that received it, such as Consul or Eureka."""
    health: InstanceHealth | None = None
    """The verdicts after the change, or before a removal. None if no check is involved."""
    source: Source = "own"
    actor: Actor | None = None
    crash: str | None = None
    """For an unregistration: the exit status or the signal with which the instance's program crashed, if it did."""

    @property
    def imported_from(self) -> str | None:
        """The region of an imported or failover record. None for an instance that is registered in this cluster."""
        return None if self.source == "own" else self.key.instance_id.rpartition("@")[2]

    @property
    def removed(self) -> bool:
        """Whether the instance is no longer registered.

        A ``delete`` caused by a drain or a failed check only hides it.
        """
        return self.type == "delete" and self.because not in ("pulled-out", "check-failed")

    @property
    def listed(self) -> bool:
        """Whether lookups list the instance after the change."""
        return self.type != "delete" and not (self.hidden if self.health is None else self.health.hidden)

    @property
    def service_id(self) -> str:
        """Canonical id of the instance's service."""
        return self.key.service_id

    @property
    def instance(self) -> Instance:
        """The instance, decoded on each access in about 1 µs."""
        return decode_instance(self.encoded)


class RoutesChange(msgspec.Struct, frozen=True, gc=False):
    """The routes or logical instances of a service changed. Fields are as in ``InstanceChange``."""

    type: ClassVar[Literal["reload"]] = "reload"
    because: ClassVar[str | None] = None
    hidden: ClassVar[bool] = False

    revision: int
    service_id: str
    clock_ms: int
    address: str | None = None
    at_ms: int = 0
    source: Source = "own"
    """``import`` for the routes of an imported service."""


class ZonesChange(RoutesChange, frozen=True, gc=False):
    """A change of an instance may have changed the zone weights that lookups derive for a rule by name.

    It is not stored. It follows that change in a watch, and has the same revision.
    """

    because = "zones"


Change = InstanceChange | RoutesChange


def reload_of(service_id: str) -> Instance:
    """The placeholder that stands for a whole service in a ``reload`` message of the Java and Rust servers."""
    return Instance(service_id=service_id, instance_id="reload", ip="0.0.0.0", url="http://serviceId/reload")


def wire_instance(change: Change) -> Instance:
    """The instance of a change, or the placeholder, for formats in which every change must have an instance."""
    return change.instance if isinstance(change, InstanceChange) else reload_of(change.service_id)


def encoded_wire_instance(change: Change) -> bytes:
    """``wire_instance`` as msgpack. Snapshots store it, and its size counts towards the bound of the ring."""
    return change.encoded if isinstance(change, InstanceChange) else encode_instance(reload_of(change.service_id))


def _size_of(change: Change) -> int:
    if not isinstance(change, InstanceChange):
        return len(encoded_wire_instance(change)) + CHANGE_OVERHEAD_BYTES
    size = len(change.encoded) + CHANGE_OVERHEAD_BYTES + actor_size(change.actor)
    if change.foreign is not None:
        size += change.foreign.size
    if change.health is not None:
        for check in change.health.checks:
            size += CHANGE_OVERHEAD_BYTES + len(check.name or "") + len(check.note)
    return size


class ChangeRing(Ring[Change]):
    """The changes of services from one source."""

    __slots__ = ("hidden_count",)

    def __init__(self, count_max: int, bytes_max: int, oldest: int = 0, changes: Iterable[Change] = ()) -> None:
        """``changes``: all changes of this ring after revision ``oldest``."""
        super().__init__(count_max, bytes_max, oldest)
        self.hidden_count = 0
        for change in changes:
            self.append(change)

    def append(self, change: Change) -> None:
        """Add a change with a later revision than all others.

        Inlines ``add``, because this runs for every registration.
        """
        if isinstance(change, InstanceChange) and change.foreign is None and change.health is None:
            size = len(change.encoded) + CHANGE_OVERHEAD_BYTES + actor_size(change.actor)
        else:
            size = _size_of(change)
        self._events.append(change)
        self._sizes.append(size)
        self.size_bytes += size
        self.hidden_count += change.hidden
        while self.size_bytes > self._bytes_max or len(self._events) > self._count_max:
            self.hidden_count -= self._drop_oldest().hidden


class _Row(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A change in a snapshot. The fields after ``clock_ms`` exist since format 4."""

    revision: int
    type: ChangeType
    instance: msgspec.Raw
    clock_ms: int
    because: Cause | None = None
    address: str | None = None
    hidden: bool = False
    at_ms: int = 0
    foreign: ForeignRegistration | None = None
    health: InstanceHealth | None = None
    """Since format 6, like ``foreign``. The two fields are left out if they and ``actor`` are all None."""
    actor: Actor | None = None
    """Since format 9. Left out if it is None."""
    crash: str | None = None
    """Since format 12. Left out if it is None."""


class ChangeHistory(Part):
    """The part that publishes the changes of services, and retains the most recent ones."""

    name = "changes"

    def __init__(self, state: State) -> None:
        self.clear(state)

    def clear(self, state: State) -> None:
        """Drop all changes, so that every revision before the current one is compacted."""
        self.rings = {source: _new_ring(state, state.revision) for source in ALL_SOURCES}
        self.ring = self.rings["own"]

    def oldest(self, sources: Sources) -> int:
        """The smallest revision whose later changes of ``sources`` are all retained."""
        return max([self.rings[source].oldest for source in sources])

    def first(self, sources: Sources) -> Change | None:
        """The first change of ``sources`` after the revision ``oldest(sources)``."""
        oldest = self.oldest(sources)
        found = [change for source in sources if (change := self.rings[source].first_after(oldest)) is not None]
        return min(found, key=_revision_of, default=None)

    def since(self, revision: int, sources: Sources, *, hidden: bool = True) -> Sequence[Change] | Compacted:
        """The changes of ``sources`` after ``revision``, in order.

        Hidden changes are included only if ``hidden`` is true.
        """
        merged: Sequence[Change] = ()
        for source in sources:
            ring = self.rings[source]
            found = ring.since(revision)
            if isinstance(found, Compacted):
                return Compacted(self.oldest(sources))
            if ring.hidden_count and not hidden:
                found = [change for change in found if not change.hidden]
            if found:
                merged = sorted(chain(merged, found), key=_revision_of) if merged else found
        return merged

    def changed_in_entry(self, service_ids: Collection[str], state: State) -> list[str]:
        """The sorted subset of ``service_ids`` whose local instances may have changed so far in this log entry."""
        if not service_ids:
            return []
        changes = self.ring.since(state.revision_before_entry)
        if isinstance(changes, Compacted):
            return sorted(service_ids)
        return sorted({change.service_id for change in changes if change.service_id in service_ids})

    def instance_changed(
        self,
        kind: InstanceChangeType,
        key: InstanceKey,
        encoded: bytes,
        cause: Cause | None,
        hidden: bool,
        state: State,
        foreign: ForeignRegistration | None = None,
        health: InstanceHealth | None = None,
    ) -> int:
        """Publish an ``InstanceChange`` and return its revision. Call this before changing the index."""
        revision = state.revision = state.revision + 1
        because = cause if state.log_format >= formats.CHANGE_DETAILS else None
        clock_ms, address, at_ms, actor, crash = state.clock_ms, state.address, state.at_ms, state.actor, state.crash
        change = InstanceChange(
            revision,
            kind,
            key,
            encoded,
            clock_ms,
            because,
            address,
            hidden,
            at_ms,
            foreign,
            health,
            "own",
            actor,
            crash,
        )
        self.ring.append(change)
        if state.observer is not None:
            state.observer.note(change)
        return revision

    def copy_changed(
        self,
        kind: InstanceChangeType,
        record: Record,
        cause: Cause | None,
        hidden: bool,
        state: State,
        health: InstanceHealth | None = None,
    ) -> int:
        """Publish the ``InstanceChange`` of an imported or failover record, and return its revision."""
        state.revision += 1
        details = cause, state.address, hidden, state.at_ms, record.foreign, health, record.source, state.actor
        change = InstanceChange(state.revision, kind, record.key, record.encoded, state.clock_ms, *details)
        self.rings[record.source].append(change)
        if state.observer is not None:
            state.observer.note(change)
        return state.revision

    def routes_changed(self, service_id: str, state: State) -> int:
        """Publish a ``RoutesChange`` and return its revision."""
        state.revision += 1
        source: Source = "import" if state.reserved.region_of(service_id) else "own"
        change = RoutesChange(state.revision, service_id, state.clock_ms, state.address, state.at_ms, source)
        self.rings[source].append(change)
        return state.revision

    def freeze(self, state: State) -> Section:
        header = {"changes_oldest": self.ring.oldest, "change_count": len(self.ring)}
        rows: list[Iterable[object]] = [_rows(deque(self.ring.copy()), state.log_format)]
        for source in _later_sources(state):
            ring = self.rings[source]
            rows += [(ring.oldest, len(ring))], _rows(deque(ring.copy()), state.log_format)
        return Section(chain.from_iterable(rows), header)

    def restore(self, reader: SectionReader, state: State) -> None:
        oldest, count = reader.header("changes_oldest", int), reader.header("change_count", int)
        self.ring = self.rings["own"] = _read_ring(reader, "own", oldest, count, state)
        for source in _later_sources(state):
            self.rings[source] = _read_ring(reader, source, *reader.row(tuple[int, int]), state)
        complete_since = self.oldest(ALL_SOURCES)
        retained = sum(change.revision > complete_since for ring in self.rings.values() for change in ring.copy())
        unexplained = state.revision - complete_since - retained
        is_complete = unexplained == 0 or (unexplained > 0 and state.log_format >= formats.REVISIONS_WITHOUT_CHANGES)
        if not is_complete or not all(ring.is_ordered() for ring in self.rings.values()):
            raise DataDamaged("snapshot: its changes do not end at its revision")

    def on_new_cluster(self, saved_at_ms: int, state: State) -> None:
        self.clear(state)


def _new_ring(state: State, oldest: int, changes: Iterable[Change] = ()) -> ChangeRing:
    return ChangeRing(state.limits.changes_max, state.limits.change_bytes_max, oldest, changes)


def _later_sources(state: State) -> Sources:
    """The sources whose rings follow the ``own`` ring in a snapshot.

    Each of these rings starts with a row that holds its ``oldest`` and its length.
    """
    return ("failover", "import") if state.log_format >= formats.RING_PER_SOURCE else ()


def _read_ring(reader: SectionReader, source: Source, oldest: int, count: int, state: State) -> ChangeRing:
    return _new_ring(state, oldest, (_change_of(reader.row(_Row), source) for _ in range(count)))


def _rows(changes: deque[Change], log_format: int) -> Iterator[object]:
    while changes:
        change = changes.popleft()
        row = change.revision, change.type, msgspec.Raw(encoded_wire_instance(change)), change.clock_ms
        if log_format < formats.CHANGE_DETAILS:
            yield row
        else:
            yield *row, change.because, change.address, change.hidden, change.at_ms, *_optional_fields(change)


def _optional_fields(change: Change) -> tuple[object, ...]:
    """The fields of ``_Row`` from ``foreign`` on, without the last ones that are not set."""
    if not isinstance(change, InstanceChange):
        return ()
    health = None if change.health is None else change.health.stored()
    if change.crash is not None:
        return change.foreign, health, change.actor, change.crash
    if change.actor is not None:
        return change.foreign, health, change.actor
    return () if change.foreign is None and health is None else (change.foreign, health)


def _change_of(row: _Row, source: Source) -> Change:
    encoded = bytes(row.instance)
    key = decode_instance(encoded).key
    if row.type == "reload":
        return RoutesChange(row.revision, key.service_id, row.clock_ms, row.address, row.at_ms, source)
    details = row.because, row.address, row.hidden, row.at_ms, row.foreign, row.health, source, row.actor, row.crash
    return InstanceChange(row.revision, row.type, key, encoded, row.clock_ms, *details)
