"""Outages: the periods in which no instance served a service, and the transitions from which they are made.

Revisions order a service's transitions and periods. Times are only shown and filtered by, because clocks may err.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final, NamedTuple

from msgspec import Struct, json

from artemis.api.service.history.model import InstanceEvent, Row
from artemis.api.service.history.schema import stored_name
from artemis.outages.dismissals import Dismissal

PROGRESS_NAME: Final = "outage_progress"
"""The row of ``meta`` that says how far the outages follow the log. Version 0.8.0 advances only ``progress``."""
ROW_OVERHEAD_BYTES: Final = 100
"""The numbers of a period in its table and its index, and the unused part of their pages."""


class Kind(IntEnum):
    """Each kind has its own share of the database, so that jobs and other regions cannot evict local failures."""

    FAILURE = 0
    """Also drains, which ``Notes`` marks. A rollback would take a further kind for damage."""
    ORDERLY = 1
    """It began with an unregistration without a crash, and has had no failing, down or lost instance."""
    IMPORTED_FAILURE = 2
    IMPORTED_ORDERLY = 3

    @classmethod
    def of(cls, *, is_imported: bool, is_orderly: bool) -> Kind:
        if is_imported:
            return cls.IMPORTED_ORDERLY if is_orderly else cls.IMPORTED_FAILURE
        return cls.ORDERLY if is_orderly else cls.FAILURE

    @property
    def is_orderly(self) -> bool:
        return self in (Kind.ORDERLY, Kind.IMPORTED_ORDERLY)


class Notes(Struct, frozen=True, array_like=True, gc=False):
    """What only drained and dismissed periods have. It is stored beside them, in the table ``outage_notes``."""

    dismissal: Dismissal | None = None
    is_drain: bool = False
    """Whether the period began with a drain, and has had no failing, down or lost instance."""
    by: str | None = None
    """With ``reason``: of the pull-out that began the period."""
    reason: str | None = None


NO_NOTES: Final = Notes()


class Transition(NamedTuple):
    """What a log entry, or the state after a gap, says about the outages of one service."""

    service: str
    """As from ``schema.stored_name``."""
    revision: int
    at: int
    kind: Kind | None
    """None if the service serves again. Otherwise a period begins, or the open one turns out to be of this kind."""
    body: str = "null"
    """The ``Row`` of the event that begins the period, as JSON."""
    ordinal: int = 0
    """As in ``Outage``."""
    notes: Notes = NO_NOTES
    is_dismissal: bool = False
    """Whether it only sets the dismissal of the open period to that of ``notes``."""

    @classmethod
    def of_dismissal(cls, service_id: str, revision: int, dismissal: Dismissal | None) -> Transition:
        return cls(stored_name(service_id), revision, 0, None, notes=Notes(dismissal), is_dismissal=True)

    @property
    def size_bytes(self) -> int:
        """The approximate size of the period that it begins."""
        notes_bytes = 0 if self.notes == NO_NOTES else len(json.encode(self.notes)) + len(self.service)
        return len(self.body.encode()) + 2 * len(self.service) + notes_bytes + ROW_OVERHEAD_BYTES


class Outage(Struct, frozen=True, array_like=True, gc=False):
    """A period in which nothing served a service. Times are in milliseconds since 1970."""

    service: str
    """As from ``schema.stored_name``."""
    since_ms: int
    revision: int
    ordinal: int
    """0 if the member saw the period begin. Those that it finds after a gap share a revision, and count from 1."""
    kind: Kind
    until_ms: int | None
    """None while the period is open."""
    is_end_unknown: bool
    """Whether the period was open when a gap began. ``until_ms`` is then the end of that gap."""
    event: Row | None
    notes: Notes

    @property
    def service_id(self) -> str:
        """The canonical id."""
        return service_id_of(self.service)

    @property
    def position(self) -> tuple[int, int, int]:
        """Orders the list. It is the same on all members that saw the period begin."""
        return self.since_ms, self.revision, self.ordinal

    @property
    def is_start_unknown(self) -> bool:
        """Whether the period may have begun before ``since_ms``, in a gap."""
        return self.ordinal > 0


def service_id_of(name: str) -> str:
    """The inverse of ``stored_name``."""
    return name.encode("ascii").decode("unicode_escape")


def is_loss(event: InstanceEvent) -> bool:
    """Whether an instance expired, was removed by a check, or crashed. A crash is an unregistration with a detail."""
    return event.event in ("expired", "check-removed") or (event.event == "unregistered" and bool(event.detail))
