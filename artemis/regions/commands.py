"""Commands that link regions, apply their changes, and set failover policies.

An *import* is this cluster's copy of another region's services. The *exporter* is that region's cluster.
"""

from __future__ import annotations

from typing import Literal

import msgspec

from artemis import formats
from artemis.model import ForeignRegistration, Instance, InstanceKey
from artemis.part import Command, Precondition
from artemis.traffic.model import Author

IMPORTS_MAX = 16
IMPORT_INSTANCES_DEFAULT = 100_000
IMPORT_BYTES_MAX = 64 * 1024 * 1024
"""Limit for the encoded instances of one import."""
BATCH_CHANGES_MAX = 1_000

POLICIES_MAX = 10_000
POLICY_REGIONS_MAX = 8
ALL_SERVICES = "*"
"""The service id of the default failover policy, which applies to services without their own policy."""


class LinkSettings(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """How to reach the exporter of a region, and how much to accept from it."""

    urls: tuple[str, ...]
    secret: str
    """Secret of the export token."""
    ca: str | None = None
    """PEM certificates that are trusted for this link only."""
    pinned: bool = False
    """An operator chose ``urls``, so those that the exporter announces are ignored."""
    instances_max: int = IMPORT_INSTANCES_DEFAULT

    def __repr__(self) -> str:
        """Leaves out the secret."""
        return f"LinkSettings({self.urls!r}, pinned={self.pinned}, instances_max={self.instances_max})"


class PutImport(Command, frozen=True, tag=12):
    """Import a region, or replace the settings of its link and keep the copy. The outcome is ``Imported``.

    Refusals: ``invalid`` name; ``quota`` of imports; ``reserved`` if a local id ends in ``@name``; ``conflict`` while
    the import is being removed.
    """

    since_format = 6
    name: str
    link: LinkSettings


class DeleteImport(Command, frozen=True, tag=13):
    """Start to remove an import, if it exists. Refused as ``in-use`` while a failover policy names it."""

    since_format = 6
    name: str


class ImportLimitIs(Precondition, frozen=True, tag=61):
    """The condition that the link of an import has this ``instances_max``. None: that the import does not exist."""

    name: str
    instances_max: int | None


class LinkIs(Precondition, frozen=True, tag=80):
    """The condition that an import exists, and that its link has exactly these settings."""

    name: str
    link: LinkSettings


class RemotePut(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=1):
    """The exporter lists this instance. Its ids are the exporter's, without ``@region``."""

    instance: Instance
    foreign: ForeignRegistration | None = None


class RemoteDelete(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=2):
    """The exporter does not list the instance with this key, which has no ``@region``."""

    key: InstanceKey


RemoteChange = RemotePut | RemoteDelete


class Confirmation(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A time, on the importer's clocks, up to which the copy has every write that the exporter acknowledged."""

    clock_ms: int
    """Lease time."""
    at_ms: int
    """Wall clock in milliseconds since 1970."""


class ImportBatch(Command, frozen=True, tag=14):
    """Apply changes of a region in order, all or none. The outcome is ``Imported``.

    Refusals: ``conflict`` unless the import exists and ``step`` is its current sequence number; ``quota`` if the batch
    or its result exceeds the bounds. A put of an instance above ``quota_instance_bytes`` counts as a delete.
    """

    since_format = 6
    name: str
    step: int
    member: str
    """The member that polled the exporter."""
    changes: tuple[RemoteChange, ...]
    cursor: str | None
    """The exporter's cursor after these changes. None in all batches of a resync but the last."""
    revision: int
    """The exporter's revision at ``cursor``. Ignored without a cursor, as is ``confirmed``."""
    confirmed: Confirmation | None = None
    urls: tuple[str, ...] = ()
    """The URLs that the exporter announces. Ignored if empty, or if those of the link are pinned."""


HealthMark = Literal["held", "warning"]
"""The exporter's flag on a listed instance. ``held``: it timed out, and only self-preservation keeps it listed.
``warning``: one of its checks warns."""
Mark = Literal["held", "warning", "no-share", "held no-share", "warning no-share"]
"""All flags of an instance. ``no-share``: the exporter's canary rule gives its group no weight, so its
copy gets the weight 0."""

_MARKS: dict[tuple[HealthMark | None, bool], Mark | None] = {
    (None, False): None,
    ("held", False): "held",
    ("warning", False): "warning",
    (None, True): "no-share",
    ("held", True): "held no-share",
    ("warning", True): "warning no-share",
}
_FLAGS = {mark: flags for flags, mark in _MARKS.items()}


def join_mark(health: HealthMark | None, no_share: bool) -> Mark | None:
    """The mark with these flags. None if there is no flag."""
    return _MARKS[health, no_share]


def split_mark(mark: Mark | None) -> tuple[HealthMark | None, bool]:
    """The arguments of ``join_mark`` for a mark."""
    return _FLAGS[mark]


class RemoteMark(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The mark of the instance with this key, which has no ``@region``. None removes its mark."""

    key: InstanceKey
    mark: Mark | None


class MarkImported(Command, frozen=True, tag=75):
    """Set the marks of imported instances. Unknown keys are skipped. The outcome and refusals are ``ImportBatch``'s.

    A mark lasts until it is set again, or a put replaces the instance. ``no-share`` also outlasts a put that keeps the
    instance's group.
    """

    since_format = 7
    name: str
    step: int
    marks: tuple[RemoteMark, ...]

    def required_format(self) -> int:
        has_no_share = any(split_mark(each.mark)[1] for each in self.marks)
        return formats.WEIGHTED_FAILOVER if has_no_share else self.since_format


class SetFailover(Command, frozen=True, tag=15):
    """Store the failover policy of a service or of ``ALL_SERVICES``. Without regions, delete it.

    The outcome is ``Configured``. Refusals: ``unknown-region``; ``reserved`` service id; ``quota`` of policies;
    ``invalid`` for repeated or too many regions, or ``min_up`` below 1.
    """

    since_format = 6
    service_id: str
    regions: tuple[str, ...]
    """Imported regions, the preferred one first."""
    min_up: int | None
    """Regions are added while fewer than this many instances are up. None: always use all regions that are not
    stale."""
    by: Author
