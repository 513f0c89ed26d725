"""The catalog's snapshot section: for each service, a row with its id, revision and size, then a row per record."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import msgspec

from artemis import formats
from artemis.catalog.services import ServiceIndex, ServiceView
from artemis.errors import DataDamaged
from artemis.model import (
    FailoverRecord,
    ForeignRegistration,
    ImportedRecord,
    Instance,
    InstanceHealth,
    InstanceKey,
    Record,
    Source,
    canonical,
    decode_instance,
    key_of,
)
from artemis.part import SectionReader

_RECORD_CLASSES = {kind.source: kind for kind in (Record, ImportedRecord, FailoverRecord)}


class _RecordRow(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    instance: msgspec.Raw
    lease_id: int
    revision: int
    ttl_ms: int
    granted_ms: int
    deadline_ms: int
    held_until_ms: int | None
    hidden: bool = False
    """Stored since format 5: a large drain takes several log entries to reach all records, so the flag cannot be
    derived from the stored drains. Omitted if false."""
    foreign: ForeignRegistration | None = None
    health: InstanceHealth | None = None
    """Since format 6, like ``foreign``. The two fields are omitted if both are None and no later field is written."""
    source: Source = "own"
    """Since format 6. Left out if ``own`` and there is no ``origin``."""
    origin: int | None = None
    """Since format 9. Left out if None."""


def rows(
    services: list[ServiceView], deadlines_ms: list[int], held_until_ms: Mapping[int, int], log_format: int
) -> Iterator[object]:
    """The rows of frozen services. Empties the lists as it goes, to free records one by one (``snapshot.encode``)."""
    services.reverse()
    deadlines_ms.reverse()
    while services:
        service = services.pop()
        yield service.service_id, service.revision, len(service)
        records = list(service.all_records)
        hidden = service.hidden if log_format >= formats.HIDDEN_IN_SNAPSHOT else ()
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
            health = None if record.health is None else record.health.stored()
            if record.origin is not None:
                yield *fields, record.lease_id in hidden, record.foreign, health, record.source, record.origin
            elif record.source != "own":
                yield *fields, record.lease_id in hidden, record.foreign, health, record.source
            elif record.foreign is not None or health is not None:
                yield *fields, record.lease_id in hidden, record.foreign, health
            else:
                yield (*fields, True) if record.lease_id in hidden else fields


def read(reader: SectionReader, count: int, index: ServiceIndex) -> Iterator[tuple[Record, Instance, int | None]]:
    """Read ``count`` services into ``index``.

    Yields each record, its instance, and the time until which its overdue lease is kept from expiring, or None.
    """
    # Equal values share one object, as they did before the snapshot.
    service_key_of, shared = dict[InstanceKey, InstanceKey]().setdefault, dict[int, int]().setdefault
    for _ in range(count):
        service_id, revision, record_count = reader.row(tuple[str, int, int])
        canonical_id, hidden = canonical(service_id), set[int]()
        service = ServiceView(service_id, revision, hidden=hidden)
        for _ in range(record_count):
            row = reader.row(_RecordRow)
            encoded = bytes(row.instance)
            instance = decode_instance(encoded)
            key = key_of(instance)
            if key.service_id != canonical_id:
                raise DataDamaged(f"snapshot: service {service_id!r} holds an instance of {key.service_id!r}")
            service_key = InstanceKey(key.region_id, canonical_id, "")
            record = _RECORD_CLASSES[row.source](
                encoded,
                service_key_of(service_key, service_key),
                key.instance_id,
                row.lease_id,
                row.revision,
                shared(row.ttl_ms, row.ttl_ms),
                shared(row.granted_ms, row.granted_ms),
                shared(row.deadline_ms, row.deadline_ms),
                row.foreign,
                row.health,
                None if row.origin is None else shared(row.origin, row.origin),
            )
            service.add(record)
            if row.hidden:
                hidden.add(row.lease_id)
            yield record, instance, row.held_until_ms
        if len(service) != record_count:
            raise DataDamaged("snapshot: holds an instance twice")
        index.add_service(service)
