"""The services whose outage an operator has declared to be expected.

A dismissal lasts until an instance of the service serves, a new one registers, or the service is lost again. The list
of outages marks its periods from the observations. The table here serves ``status``, and the members whose history has
missed an observation. Its bound is part of the log format.
"""

from __future__ import annotations

from collections import OrderedDict
from zlib import crc32

import msgspec

from artemis.access.actor import Actor
from artemis.catalog.part import Catalog
from artemis.part import State

ROW_BYTES_MIN = 200
BYTES_MAX = 10_000 * ROW_BYTES_MIN
"""Beyond this, the oldest dismissals are forgotten."""

_encoder = msgspec.msgpack.Encoder()


class Dismissal(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Who has dismissed an outage, and when. The history stores it too."""

    revision: int
    at_ms: int
    """Wall clock in milliseconds since 1970."""
    address: str | None
    actor: Actor | None


class DismissalObservation(msgspec.Struct, frozen=True, gc=False):
    """The outage of a service was dismissed, or its dismissal has ended although nothing serves yet."""

    service_id: str
    revision: int
    dismissal: Dismissal | None


class DismissalEventObservation(msgspec.Struct, frozen=True, gc=False):
    """An operator has dismissed the outage of a service. From log format 14 on, because 0.10.0 knows no such event."""

    service_id: str
    address: str | None
    actor: Actor | None


class Dismissals:
    """The table of dismissals. ``Losses`` owns it, and stores it in snapshots."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self.by_service = OrderedDict[str, Dismissal]()
        """By canonical id, the oldest first. Read only."""
        self._withdrawn: list[str] = []
        """Empty between log entries."""
        self._size_bytes = 0
        self.checksum = 0

    def dismiss(self, service_id: str, state: State) -> None:
        """Record a dismissal at the current revision. Nothing may serve the service."""
        dismissal = Dismissal(state.revision, state.at_ms, state.address, state.actor)
        if state.observer is not None:
            state.observer.note(DismissalObservation(service_id, state.revision, dismissal))
        # An imported service has no findings, and nothing would withdraw its dismissal.
        if service_id not in self.by_service and state.reserved.region_of(service_id) is None:
            self.add(service_id, dismissal)
            while self._size_bytes > BYTES_MAX:
                self._count(*self.by_service.popitem(last=False), -1)

    def add(self, service_id: str, dismissal: Dismissal) -> None:
        self.by_service[service_id] = dismissal
        self._count(service_id, dismissal, 1)

    def withdraw(self, service_id: str) -> None:
        if (dismissal := self.by_service.pop(service_id, None)) is not None:
            self._count(service_id, dismissal, -1)
            self._withdrawn.append(service_id)

    def end_entry(self, state: State) -> None:
        """Publish the withdrawals that leave an outage open. Earlier, a revision could split another change."""
        for service_id in self._withdrawn:
            if service_id not in self.by_service and not self._catalog.serving.count(service_id):
                revision = state.next_revision()
                if state.observer is not None:
                    state.observer.note(DismissalObservation(service_id, revision, None))
        self._withdrawn.clear()

    def _count(self, service_id: str, dismissal: Dismissal, sign: int) -> None:
        encoded = _encoder.encode((service_id, dismissal))
        self._size_bytes += sign * max(ROW_BYTES_MIN, len(encoded))
        self.checksum += sign * crc32(encoded)
