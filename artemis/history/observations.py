"""What ``Registry.apply`` has changed, with the values before each change, for a history outside the replicated state.

Observations are write-only for the state machine: it never reads them, so they affect no outcome, digest or snapshot.
It only appends to a list. The owner of that list empties it between entries.

Besides the classes here, the list has ``KeysChanged``, ``TokenObservation``, ``ElectionObservation``,
``ForcedReleaseObservation``, and the observations of ``artemis.outages``.
"""

from __future__ import annotations

import msgspec

from artemis.catalog.copies import Copies
from artemis.changes import InstanceChange
from artemis.model import Instance, InstanceKey, Record
from artemis.traffic.model import LogRow, Target
from artemis.traffic.part import Traffic


class InstanceObservation(msgspec.Struct, gc=False):
    """A published change of an instance, with what the change itself lacks."""

    change: InstanceChange
    former: Record | None
    was_hidden: bool
    stored: Record | None = None
    """The new record, if the change is a registration. A change that hides an instance has only the old one."""
    targets: tuple[Target, ...] = ()
    """If a pull-out or a bring-back caused the change, the canonical targets that cover the instance."""


class OperationObservation(msgspec.Struct, frozen=True, gc=False):
    """A row of the operation log."""

    number: int
    """How many rows were written before it."""
    row: LogRow


class EntryEnd(msgspec.Struct, frozen=True, gc=False):
    """Follows the observations of one log entry, if it had any."""

    index: int
    at_ms: int
    is_sweeping: bool
    """Whether a pull-out or a bring-back has work left for later entries."""


class Observations:
    """The ``Observer`` of one registry."""

    def __init__(self, copies: Copies, traffic: Traffic) -> None:
        self._copies = copies
        self._traffic = traffic
        self.noted: list[object] = []
        """In the order of the changes."""

    def note(self, observation: object) -> None:
        if isinstance(observation, InstanceChange):
            index = self._copies.index_of(observation.key.service_id)
            former = index.find(observation.key)
            observation = InstanceObservation(observation, former, former is not None and index.hides(former))
        self.noted.append(observation)

    def registered(self, record: Record) -> None:
        if isinstance(last := self.noted[-1], InstanceObservation):
            last.stored = record

    def swept(self, revision: int, instance: Instance, key: InstanceKey) -> None:
        for each in reversed(self.noted):
            if isinstance(each, InstanceObservation) and each.change.revision == revision:
                each.targets = tuple(self._traffic.targets(instance, key))
                return

    def end_entry(self, index: int, at_ms: int, *, is_sweeping: bool) -> None:
        if self.noted and not isinstance(self.noted[-1], EntryEnd):
            self.noted.append(EntryEnd(index, at_ms, is_sweeping))
