"""The JSON of ``GET /api/export``, for both sides. Unknown fields are ignored, because regions upgrade separately.

A response to a cursor is one ``Head``. A whole export is JSON lines: a ``Head`` without changes, then ``Chunk`` lines,
of which the last has ``end``. A response to ``marks`` is one ``MarksPage``. A whole export without its
last line is discarded.

The cursor holds the cluster id, a checksum of the prefixes and the revision; ``now`` starts at the current revision. If
the cluster id differs, the exported prefixes have changed, or the revision is no longer retained, the response is 409
with ``resync`` set to ``history``, ``scope`` or ``compacted``, respectively. A node whose state may be older than 5 s
responds with 503.

The importer treats its copy as current at the time it sent the request plus ``current_ms``, so the clocks of the
regions need not agree. When the digest in ``marks`` changes, the importer reads the marks, at most once a second.

A *mark* flags an instance as ``held`` (its lease is overdue, but protected from eviction) or ``warning``, and as
``no_share`` (the exporter's canary rule gives its group no weight).
"""

from __future__ import annotations

from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import asdict, astuple, replace

from artemis.api.common.foreign.eureka import EurekaFields, Int32, data_center
from artemis.api.service.regions.export import PAGE_CHANGES_MAX, PAGE_MARKS_MAX, Exported
from artemis.model import Instance, InstanceKey, decode_instance, identity
from artemis.regions.commands import RemotePut

VERSION = 1
PATH = "/api/export"
LINE_BYTES_MAX = 2 * 1024 * 1024
"""Large enough for a page of changes even if JSON expands every byte to a six-byte escape."""

_INT64_MAX = 2**63 - 1
_Id = Annotated[str, Meta(min_length=1)]
_Count = Annotated[int, Meta(ge=0, le=_INT64_MAX)]
_Digest = Annotated[str, Meta(max_length=64)]
_Signed = Annotated[int, Meta(ge=-(2**62), le=2**62)]


class ExportedInstance(Struct, omit_defaults=True, gc=False):
    """An instance as it was registered. A ``delete`` has only its region, service and instance id, in lower case."""

    # All fields but the last are those of ``Instance``, in its order.
    service_id: _Id
    instance_id: _Id
    region_id: str | None = None
    zone_id: str | None = None
    group_id: str | None = None
    machine_name: str | None = None
    ip: str | None = None
    port: Int32 = 0
    protocol: str | None = None
    url: str | None = None
    health_check_url: str | None = None
    status: str | None = None
    metadata: dict[str, str | None] | None = None
    eureka: dict[str, Any] | None = None
    """The rest of a registration through Eureka, as in ``EurekaFields``."""


class ExportChange(Struct, omit_defaults=True, gc=False):
    """An instance appeared or changed (``put``), or is no longer exported (``delete``)."""

    type: Literal["put", "delete"]
    instance: ExportedInstance
    skipped: bool = False
    """The instance is still registered, but too large to export."""


class Versioned(Struct):
    """The part of a ``Head`` that every version has."""

    version: int


class Head(Versioned, omit_defaults=True):
    """The changes up to ``revision``, in order."""

    region: str
    cursor: Annotated[str, Meta(pattern=r"^[!-~]{1,256}\Z")]
    revision: _Count
    more: bool
    current_ms: _Signed
    """A time in milliseconds, relative to the arrival of the request at the exporter.

    Unless ``more`` is set, the page covers all writes that were acknowledged before that time.
    """
    urls: Annotated[list[str], Meta(max_length=100)]
    changes: Annotated[list[ExportChange], Meta(max_length=PAGE_CHANGES_MAX)]
    marks: _Digest = ""
    """The digest of the exporter's marks. Left out if it has none."""


class MarksPage(Struct):
    """Some of the instances that have a mark, each as in a ``delete``."""

    digest: _Digest
    held: Annotated[list[ExportedInstance], Meta(max_length=PAGE_MARKS_MAX)]
    warning: Annotated[list[ExportedInstance], Meta(max_length=PAGE_MARKS_MAX)]
    next: _Count | None
    """The value of the query parameter ``marks`` for the next page. None on the last page."""
    no_share: Annotated[list[ExportedInstance], Meta(max_length=PAGE_MARKS_MAX)] = []
    """These may also be in one of the other lists."""


class Chunk(Struct, omit_defaults=True):
    """A line of a whole export. The last one has ``end``, and the number of instances in place of a list."""

    instances: Annotated[list[ExportedInstance], Meta(min_length=1, max_length=PAGE_CHANGES_MAX)] | _Count
    end: bool = False
    skipped: _Count = 0


class Resync(Struct):
    """The body of HTTP 409: the cursor is no longer valid, so the importer has to read the whole export."""

    resync: str


def exported(stored: Exported) -> ExportedInstance:
    instance = ExportedInstance(*astuple(decode_instance(stored.encoded)))
    if stored.eureka is not None:
        instance.eureka = msgspec.json.decode(stored.eureka)
    return instance


def exported_key(key: InstanceKey) -> ExportedInstance:
    """An ``ExportedInstance`` with only the key fields, as sent in a ``delete``."""
    return ExportedInstance(key.service_id, key.instance_id, key.region_id or None)


def key_of(instance: ExportedInstance) -> InstanceKey:
    return identity(instance.region_id, instance.service_id, instance.instance_id)


def to_put(received: ExportedInstance) -> RemotePut:
    """Raises ``msgspec.ValidationError`` for a Eureka registration that the views could not read."""
    fields = asdict(received)
    eureka = fields.pop("eureka")
    if eureka is None:
        return RemotePut(Instance(**fields))
    known = msgspec.convert(eureka, EurekaFields)
    center = data_center(known.data_center_info.name, known.data_center_info.metadata)
    # ``sent_id="given"`` makes Eureka responses include ``instanceId``. Without it, clients identify an instance by its
    # host name, which may occur in both regions.
    foreign = replace(known, data_center_info=center, sent_id="given").to_foreign()
    return RemotePut(Instance(**fields), replace(foreign, drained=False))
