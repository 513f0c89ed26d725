"""Snapshots: the whole state as bytes.

A snapshot is a magic with the format number, rows, and 16 bytes of BLAKE2b over everything before. A row is a 4-byte
big-endian length and that many bytes of msgpack. The first row is the head, which has the number of the other rows::

    head | rules | management, its rows ... | ended, its rows ... | tokens | sweep | (service, its records ...) ...
        | changes ... | requests ...

Rows are in the order of the state, so equal states give equal bytes.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from hashlib import blake2b
from typing import NamedTuple, TypeVar

import msgspec

from artemis.auth.tokens import Token, Tokens
from artemis.catalog.services import ServiceView
from artemis.catalog.tombstones import Tombstone
from artemis.commands import LOG_FORMAT_0_1, Quota
from artemis.errors import DataDamaged
from artemis.leases.protection import ProtectionState
from artemis.leases.queues import LeaseLists
from artemis.leases.table import list_of_machine
from artemis.management.model import Group, LogicalInstance, LogRow, Operations, RouteRule
from artemis.management.operation_log import LogState
from artemis.management.plane import FrozenManagement
from artemis.management.sweep import Sweep
from artemis.model import (
    Cause,
    Change,
    ChangeType,
    InstanceKey,
    Member,
    Record,
    canonical,
    decode_instance,
)
from artemis.outcomes import Outcome
from artemis.registry import Registry
from artemis.sessions import Remembered, Session
from artemis.state import FrozenState, StateLimits

MAGIC = b"artemis"
"""Followed by one byte with the format."""

SNAPSHOT_FORMAT = 6
"""Newest format of a snapshot. Format 3 added the row of rules, 4 the management plane and tokens, 5 the sweep.

While the state has an older log format, a member of the version before may need the snapshot, so it is in the format of
that version.
"""

OLDEST_SNAPSHOT_FORMAT = 2

CHUNK_BYTES = 64 * 1024
"""Size of a chunk in bytes. A chunk ends with the row that reaches it."""

_CHECKSUM_BYTES = 16
_LENGTH = struct.Struct(">I")

T = TypeVar("T")


class Head(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    limits: StateLimits
    applied_index: int
    revision: int
    clock_ms: int
    next_lease_id: int
    digest: int
    changes_oldest: int
    service_count: int
    change_count: int
    request_count: int
    sessions: dict[str, Session]
    members: list[Member]
    protection: ProtectionState


class Rules(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Second row, since format 3."""

    log_format: int = LOG_FORMAT_0_1
    quota: Quota = Quota()
    restored: bool = False
    """Since format 6. Left out if false."""


class ManagementRow(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Third row, since format 4. The rows of the management plane follow in the order of the counts."""

    next_ids: dict[str, int]
    log: LogState
    operation_count: int
    group_count: int
    rule_count: int
    logical_count: int
    log_count: int


class EndedRow(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Since format 4. Ended registrations follow."""

    complete_since_ms: int
    count: int


class ServiceRow(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    service_id: str
    revision: int
    record_count: int


class RecordRow(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    instance: msgspec.Raw
    lease_id: int
    revision: int
    ttl_ms: int
    granted_ms: int
    deadline_ms: int
    held_until_ms: int | None
    hidden: bool = False
    """Since format 5: during a sweep the operations do not tell."""


class ChangeRow(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """``artemis.model.Change``. The fields after ``clock_ms`` exist since format 4."""

    revision: int
    type: ChangeType
    instance: msgspec.Raw
    clock_ms: int
    because: Cause | None = None
    address: str | None = None
    hidden: bool = False
    at_ms: int = 0


class RequestRow(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    id: str
    fingerprint: bytes
    clock_ms: int
    outcome: Outcome


_encoder = msgspec.msgpack.Encoder()


def encode(frozen: FrozenState) -> Iterator[bytes]:
    """The snapshot in chunks of about ``CHUNK_BYTES``. Any thread may run it.

    Consumes ``frozen``, which must not be used again. It may hold the last reference to 100,000 replaced records;
    freeing them one by one avoids a pause of 100 ms at the end.
    """
    checksum = blake2b(digest_size=_CHECKSUM_BYTES)
    chunk = bytearray(MAGIC + bytes((max(OLDEST_SNAPSHOT_FORMAT, frozen.log_format),)))
    for row in _rows(frozen):
        data = _encoder.encode(row)
        chunk += _LENGTH.pack(len(data))
        chunk += data
        if len(chunk) >= CHUNK_BYTES:
            checksum.update(chunk)
            yield bytes(chunk)
            chunk.clear()
    checksum.update(chunk)
    yield bytes(chunk) + checksum.digest()


def take_apart(registry: Registry) -> Iterator[object]:
    """Free a replaced registry, one record with each ``next``. Freeing 100,000 records at once takes 100 ms.

    The first ``next`` costs a ``freeze``. The caller must drop all other references to the registry before it.
    """
    frozen = registry.freeze()
    del registry
    yield from _rows(frozen)


def decode(data: bytes) -> Registry:
    """The registry in a snapshot. Raises ``DataDamaged`` if the snapshot is incomplete or corrupt."""
    if len(data) <= len(MAGIC) + _CHECKSUM_BYTES:
        raise DataDamaged(f"snapshot: {len(data)} bytes are too few")
    if data[: len(MAGIC)] != MAGIC:
        raise DataDamaged("snapshot: does not begin like one")
    snapshot_format = data[len(MAGIC)]
    if not OLDEST_SNAPSHOT_FORMAT <= snapshot_format <= SNAPSHOT_FORMAT:
        readable = f"{OLDEST_SNAPSHOT_FORMAT} to {SNAPSHOT_FORMAT}"
        raise DataDamaged(f"snapshot: its format is {snapshot_format}, this version reads {readable}")
    body = memoryview(data)[:-_CHECKSUM_BYTES]
    if blake2b(body, digest_size=_CHECKSUM_BYTES).digest() != data[-_CHECKSUM_BYTES:]:
        raise DataDamaged("snapshot: checksum does not match")
    try:
        return _read(_RowReader(body, len(MAGIC) + 1), snapshot_format)
    except (msgspec.DecodeError, ValueError) as exc:
        raise DataDamaged(f"snapshot: {exc}") from exc


def _rows(frozen: FrozenState) -> Iterator[object]:
    yield Head(
        limits=frozen.limits,
        applied_index=frozen.applied_index,
        revision=frozen.revision,
        clock_ms=frozen.clock_ms,
        next_lease_id=frozen.next_lease_id,
        digest=frozen.digest,
        changes_oldest=frozen.changes_oldest,
        service_count=len(frozen.services),
        change_count=len(frozen.changes),
        request_count=len(frozen.requests),
        # Sorted, so that the bytes do not depend on the order in which nodes appeared.
        sessions=dict(sorted(frozen.sessions.items())),
        members=list(frozen.members.values()),
        protection=frozen.protection,
    )
    if frozen.log_format >= 3:
        yield Rules(frozen.log_format, frozen.quota, True) if frozen.restored else (frozen.log_format, frozen.quota)
    if frozen.log_format >= 4 and frozen.management is not None:
        yield from _management_rows(frozen.management)
        yield EndedRow(frozen.ended_since_ms, len(frozen.ended))
        yield from frozen.ended
        yield list(frozen.tokens)
    if frozen.log_format >= 5:
        yield frozen.sweep
    services, deadlines_ms, held_until_ms = frozen.services, frozen.deadlines_ms, frozen.held_until_ms
    services.reverse()
    deadlines_ms.reverse()
    while services:
        service = services.pop()
        yield ServiceRow(service.service_id, service.revision, len(service))
        records, hidden = list(service.all_records), service.hidden if frozen.log_format >= 5 else ()
        del service
        records.reverse()
        while records:
            record = records.pop()
            fields = (
                msgspec.Raw(record.encoded),
                record.lease_id,
                record.revision,
                record.ttl_ms,
                record.granted_ms,
                deadlines_ms.pop(),
                held_until_ms.get(record.lease_id),
            )
            yield (*fields, True) if record.lease_id in hidden else fields
    frozen.changes.reverse()
    while frozen.changes:
        change = frozen.changes.pop()
        row = change.revision, change.type, msgspec.Raw(change.encoded), change.clock_ms
        yield (*row, change.because, change.address, change.hidden, change.at_ms) if frozen.log_format >= 4 else row
    request_ids = list(frozen.requests)
    request_ids.reverse()
    while request_ids:
        request_id = request_ids.pop()
        remembered = frozen.requests.pop(request_id)
        yield RequestRow(request_id, remembered.fingerprint, remembered.clock_ms, remembered.outcome)


def _management_rows(management: FrozenManagement) -> Iterator[object]:
    next_ids, log_state, operations, groups, rules, logical, log = management
    yield ManagementRow(dict(next_ids), log_state, len(operations), len(groups), len(rules), len(logical), len(log))
    for rows in (operations, groups, rules, logical, log):
        yield from rows


class _RowReader:
    """Reads the rows of a snapshot whose checksum is correct."""

    def __init__(self, body: memoryview, offset: int) -> None:
        self._body = body
        self._offset = offset

    def next(self, kind: type[T]) -> T:
        start = self._offset + _LENGTH.size
        if start > len(self._body):
            raise DataDamaged("snapshot: ends before its last row")
        end = start + _LENGTH.unpack_from(self._body, self._offset)[0]
        if end > len(self._body):
            raise DataDamaged("snapshot: ends inside a row")
        self._offset = end
        return msgspec.msgpack.decode(self._body[start:end], type=kind)

    def finish(self) -> None:
        if self._offset != len(self._body):
            raise DataDamaged(f"snapshot: {len(self._body) - self._offset} bytes after its last row")


def _read(rows: _RowReader, snapshot_format: int) -> Registry:
    head = rows.next(Head)
    rules = rows.next(Rules) if snapshot_format >= 3 else Rules()
    management = _read_management(rows) if snapshot_format >= 4 else None
    ended = rows.next(EndedRow) if snapshot_format >= 4 else EndedRow(0, 0)
    ended_rows = [rows.next(Tombstone) for _ in range(ended.count)]
    tokens = rows.next(list[Token]) if snapshot_format >= 4 else []
    sweep = rows.next(Sweep) if snapshot_format >= 5 else Sweep()
    held_until_ms: dict[int, int] = {}
    machines = LeaseLists()
    known = _Known({}, {})
    services = [_read_service(rows, held_until_ms, machines, known) for _ in range(head.service_count)]
    changes = [_read_change(rows) for _ in range(head.change_count)]
    requests: dict[str, Remembered] = {}
    for _ in range(head.request_count):
        row = rows.next(RequestRow)
        requests[row.id] = Remembered(row.fingerprint, row.clock_ms, row.outcome)
    rows.finish()
    lease_ids = (record.lease_id for service in services for record in service.all_records)
    if max(lease_ids, default=0) >= head.next_lease_id:
        raise DataDamaged("snapshot: would give a lease id a second time")
    if len(requests) != head.request_count:
        raise DataDamaged("snapshot: holds a request id twice")
    state = FrozenState(
        limits=head.limits,
        applied_index=head.applied_index,
        revision=head.revision,
        clock_ms=head.clock_ms,
        next_lease_id=head.next_lease_id,
        digest=head.digest,
        services=services,
        deadlines_ms=[],
        held_until_ms=held_until_ms,
        protection=head.protection,
        changes_oldest=head.changes_oldest,
        changes=changes,
        sessions=head.sessions,
        members={member.node_id: member for member in head.members},
        requests=requests,
        log_format=rules.log_format,
        quota=rules.quota,
        management=management,
        ended=ended_rows,
        ended_since_ms=ended.complete_since_ms,
        tokens=Tokens(tokens),
        sweep=sweep,
        restored=rules.restored,
    )
    registry = Registry.thaw(state, machines)
    _check_consistency(head, registry)
    return registry


def _read_management(rows: _RowReader) -> FrozenManagement:
    head = rows.next(ManagementRow)
    return FrozenManagement(
        head.next_ids,
        head.log,
        [rows.next(Operations) for _ in range(head.operation_count)],
        [rows.next(Group) for _ in range(head.group_count)],
        [rows.next(RouteRule) for _ in range(head.rule_count)],
        [rows.next(LogicalInstance) for _ in range(head.logical_count)],
        [rows.next(LogRow) for _ in range(head.log_count)],
    )


def _read_change(rows: _RowReader) -> Change:
    row = rows.next(ChangeRow)
    encoded = bytes(row.instance)
    key = decode_instance(encoded).key
    return Change(row.revision, row.type, key, encoded, row.clock_ms, row.because, row.address, row.hidden, row.at_ms)


class _Known(NamedTuple):
    """Values in the records so far, so that equal ones are kept once. Gone after the decoding."""

    places: dict[InstanceKey, InstanceKey]
    times_ms: dict[int, int]


def _read_service(rows: _RowReader, held_until_ms: dict[int, int], machines: LeaseLists, known: _Known) -> ServiceView:
    service = rows.next(ServiceRow)
    service_key = canonical(service.service_id)
    hidden = set[int]()
    view, time_ms = ServiceView(service.service_id, service.revision, hidden=hidden), known.times_ms.setdefault
    for _ in range(service.record_count):
        row = rows.next(RecordRow)
        encoded = bytes(row.instance)
        instance = decode_instance(encoded)
        key = instance.key
        if key.service_id != service_key:
            raise DataDamaged(f"snapshot: service {service.service_id!r} holds an instance of {key.service_id!r}")
        place = InstanceKey(key.region_id, service_key, "")
        view.add(
            Record(
                encoded,
                known.places.setdefault(place, place),
                key.instance_id,
                row.lease_id,
                row.revision,
                time_ms(row.ttl_ms, row.ttl_ms),
                time_ms(row.granted_ms, row.granted_ms),
                time_ms(row.deadline_ms, row.deadline_ms),
            )
        )
        machines.add(list_of_machine(instance.ip), row.lease_id)
        if row.hidden:
            hidden.add(row.lease_id)
        if row.held_until_ms is not None:
            held_until_ms[row.lease_id] = row.held_until_ms
    if len(view) != service.record_count:
        raise DataDamaged("snapshot: holds an instance twice")
    return view


def _check_consistency(head: Head, registry: Registry) -> None:
    """Find inconsistent content here instead of by a later ``KeyError`` in ``apply``."""
    if registry.digest != head.digest:
        raise DataDamaged(
            f"snapshot: digest of its records is {registry.digest:016x}, its head says {head.digest:016x}"
        )
    if registry.lease_count != registry.instance_count:
        raise DataDamaged("snapshot: two records share a lease")
    if registry.service_count != head.service_count:
        raise DataDamaged("snapshot: holds a service twice")
    if head.changes_oldest + head.change_count != head.revision:
        raise DataDamaged("snapshot: its changes do not end at its revision")
